//! Forwards the output of tasks to a collector.
//!
//! The forwarder reads the files that the inits write anyway. So no task waits for the collector,
//! and an outage takes no more disk or memory: the files are the buffer.
//!
//! - this file: the loop. `backlog`: the streams and their positions.
//! - `encode`: the formats. `collector`: the connection.

mod backlog;
mod collector;
mod encode;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use allotment_images::web::DownloadClient;
use allotment_types::ExponentialBackoff;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use super::query::AgentQuery;
use crate::config::LogDestination;
use crate::internal::core::LogSource;
use backlog::LogBacklog;
use collector::{CollectorConnection, DeliveryError};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY: ExponentialBackoff = ExponentialBackoff::new(POLL_INTERVAL, Duration::from_secs(10));
/// After a crash of the agent, the lines of this long are sent again.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a stopping agent keeps sending.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const STATE_FILE: &str = "meta/log-forwarding.json";

#[derive(Debug, Clone, Default)]
pub(super) struct ForwardingCounters {
    forwarded: Counter,
    dropped: Counter,
    gaps: Counter,
    is_failing: Gauge,
}

impl ForwardingCounters {
    pub(super) fn register(&self, registry: &mut Registry) {
        for (name, help, counter) in [
            (
                "slave_log_lines_forwarded",
                "Lines of task output that the log collector accepted",
                &self.forwarded,
            ),
            (
                "slave_log_lines_dropped",
                "Lines of task output that were rejected by the log collector, or deleted before it took them",
                &self.dropped,
            ),
            (
                "slave_log_gaps",
                "Times that an unknown number of lines was deleted before the log collector took them",
                &self.gaps,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        let help = "1 while the log collector is unreachable or busy";
        registry.register("slave_log_collector_failing", help, self.is_failing.clone());
    }
}

/// The handle of the forwarding task.
#[derive(Debug)]
pub(super) struct LogForwarder {
    /// Unbounded, because the task empties it at least once for each timeout of a delivery.
    sources: mpsc::UnboundedSender<LogSource>,
    task: JoinHandle<()>,
}

struct ForwardingLoop {
    work_dir: Arc<Path>,
    collector: CollectorConnection,
    queries: mpsc::Sender<AgentQuery>,
    counters: ForwardingCounters,
    backlog: LogBacklog,
}

impl LogForwarder {
    pub(super) fn start(
        (destination, web): (LogDestination, DownloadClient),
        (work_dir, hostname): (PathBuf, String),
        queries: mpsc::Sender<AgentQuery>,
        counters: ForwardingCounters,
    ) -> Self {
        let (sources, arrivals) = mpsc::unbounded_channel();
        let forwarding = ForwardingLoop {
            work_dir: work_dir.into(),
            collector: CollectorConnection::new(destination, web, hostname),
            queries,
            counters,
            backlog: LogBacklog::default(),
        };
        let task = tokio::spawn(forwarding.run(arrivals));
        Self { sources, task }
    }

    pub(super) fn add(&self, source: LogSource) {
        let _ = self.sources.send(source);
    }

    /// Sends what remains, as far as the collector takes it soon.
    pub(super) async fn finish(self) {
        let Self { sources, mut task } = self;
        drop(sources);
        if tokio::time::timeout(FLUSH_TIMEOUT, &mut task)
            .await
            .is_err()
        {
            task.abort();
        }
    }
}

impl ForwardingLoop {
    async fn run(mut self, mut arrivals: mpsc::UnboundedReceiver<LogSource>) {
        self.with_backlog(|backlog, work_dir, _| backlog.load(&work_dir.join(STATE_FILE)))
            .await;
        let (mut wait, mut save_at) = (POLL_INTERVAL, Instant::now());
        loop {
            let is_stopping = arrivals.is_closed();
            let mut has_arrivals = false;
            while let Ok(source) = arrivals.try_recv() {
                self.backlog.add(source);
                has_arrivals = true;
            }
            self.note_ended_tasks().await;
            let has_more = self.with_backlog(LogBacklog::fill_batch).await;
            let is_delivered = self.deliver().await;
            let is_last = is_stopping && !(is_delivered && has_more);
            if has_arrivals || is_last || save_at <= Instant::now() {
                save_at = Instant::now() + SAVE_INTERVAL;
                self.with_backlog(|backlog, work_dir, _| backlog.save(&work_dir.join(STATE_FILE)))
                    .await;
            }
            if is_last {
                return;
            }
            wait = if is_delivered {
                POLL_INTERVAL
            } else {
                RETRY.after(wait)
            };
            let until = Instant::now() + wait;
            let is_behind = is_delivered && has_more;
            while !is_behind && !arrivals.is_closed() && Instant::now() < until {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Runs blocking work on the backlog.
    async fn with_backlog<T: Default + Send + 'static>(
        &mut self,
        work: fn(&mut LogBacklog, &Path, &ForwardingCounters) -> T,
    ) -> T {
        let mut backlog = std::mem::take(&mut self.backlog);
        let (work_dir, counters) = (Arc::clone(&self.work_dir), self.counters.clone());
        let done = spawn_blocking(move || (work(&mut backlog, &work_dir, &counters), backlog));
        let result;
        (result, self.backlog) = done.await.unwrap_or_default();
        result
    }

    /// A stopping agent does not answer, and its tasks may outlive it.
    async fn note_ended_tasks(&mut self) {
        let (reply, answer) = oneshot::channel();
        let _ = self.queries.send(AgentQuery::LiveSandboxes(reply)).await;
        if let Ok(live) = answer.await {
            self.backlog.keep_live(&live);
        }
    }

    /// Returns whether the batch is gone.
    async fn deliver(&mut self) -> bool {
        let n_lines = self.backlog.n_batched();
        if n_lines == 0 {
            return true;
        }
        let n_rejected = match self.collector.send(self.backlog.batch()).await {
            Ok(n_rejected) => n_rejected.min(n_lines),
            Err(error @ DeliveryError::Rejected(_)) => {
                tracing::warn!(%error, n_lines, "the log collector rejected lines; they are dropped");
                n_lines
            }
            Err(error) => {
                if self.counters.is_failing.set(1) == 0 {
                    tracing::warn!(%error, "cannot forward logs; check the collector of --log-forward; retrying");
                }
                return false;
            }
        };
        self.counters.is_failing.set(0);
        self.counters.forwarded.inc_by(n_lines - n_rejected);
        self.counters.dropped.inc_by(n_rejected);
        self.backlog.clear_batch();
        true
    }
}
