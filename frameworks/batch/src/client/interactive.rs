//! What the commands for interactive jobs share.

use allotment_proto::internal::allot::{JobActionRequest, JobSelection};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::Connect;
use crate::internal::client::QueueCalls as _;

/// SIGHUP, SIGINT and SIGTERM. While they are listened for, they no longer end the process.
#[derive(Debug)]
pub struct InterruptSignals([Signal; 3]);

impl InterruptSignals {
    /// Starts to listen.
    pub fn listen() -> std::io::Result<Self> {
        Ok(Self([
            signal(SignalKind::hangup())?,
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
        ]))
    }

    /// Waits for one of them, and returns its number.
    pub async fn next(&mut self) -> u8 {
        let [hangup, interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = hangup.recv() => 1,
            _ = interrupt.recv() => 2,
            _ = terminate.recv() => 15,
        }
    }
}

/// The caller's shell.
pub fn user_shell() -> String {
    let shell = std::env::var("SHELL").ok().filter(|it| !it.is_empty());
    shell.unwrap_or_else(|| "/bin/sh".to_owned())
}

/// Removes a cluster whose client is leaving, unless it has ended.
pub async fn remove_cluster(queue: &dyn Connect, cluster: u32) -> anyhow::Result<()> {
    let request = JobActionRequest {
        selection: JobSelection {
            clusters: vec![cluster],
            ..JobSelection::default()
        },
        reason: Some("its interactive client has left".to_owned()),
        ..JobActionRequest::default()
    };
    let batch = queue.connect().await?;
    match batch.queue().remove_jobs(request).await {
        Err(status) if status.code() != tonic::Code::NotFound => Err(batch.call_error(&status)),
        _ => Ok(()),
    }
}
