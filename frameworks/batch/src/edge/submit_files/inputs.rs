//! Relays an input file from its submit machine to an agent.

use std::io;

use allotment_framework_sdk::runtime::Handle;
use allotment_types::TaskId;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::StatusCode;

use super::FileSession;
use super::operations::{FileError, FileOperation};
use crate::edge::serve::QueueServer;
use crate::edge::spool::{InputGrant, ServedInput};
use crate::file_chunks::CHUNK_BYTES_MAX;
use crate::internal::core::QueueCore;
use crate::internal::core::submit_machine::SubmitMachine;

struct InputRelay {
    session: FileSession,
    input: ServedInput,
    task: TaskId,
    core: Handle<QueueCore>,
}

impl InputRelay {
    /// The next chunk, with the relay if more may follow.
    async fn next(mut self) -> Result<(Bytes, Option<Self>), FileError> {
        let operation = FileOperation::ReadInput(self.input.clone());
        match self.session.call(operation, Bytes::new()).await {
            Ok(chunk) if chunk.len() < CHUNK_BYTES_MAX => Ok((chunk, None)),
            Ok(chunk) => Ok((chunk, Some(self))),
            Err(error) => Err(report(&self.core, self.task, error).await),
        }
    }
}

/// Tells the core of a broken link before the agent reports its failure, which would hold the job.
async fn report(core: &Handle<QueueCore>, task: TaskId, error: FileError) -> FileError {
    if let FileError::Disconnected { .. } = error {
        let _ended = core
            .update(move |core| core.on_input_interrupted(&task))
            .await;
    }
    error
}

/// The response to an agent's request for an input on `machine`.
pub(in crate::edge) async fn relay(
    server: &QueueServer,
    machine: &SubmitMachine,
    grant: InputGrant,
) -> Response {
    let InputGrant {
        input, task, user, ..
    } = grant;
    let (core, path) = (server.handle.clone(), input.path().display().to_string());
    let first = match server.links.to(machine).map(|host| host.open_as(user)) {
        Ok(session) => {
            InputRelay {
                session,
                input,
                task,
                core,
            }
            .next()
            .await
        }
        Err(error) => Err(report(&core, task, error).await),
    };
    match first {
        Ok((chunk, None)) => Body::from(chunk).into_response(),
        Ok((chunk, relay)) => {
            let rest = stream::try_unfold(relay, |relay| async move {
                match relay {
                    Some(relay) => relay.next().await.map(Some).map_err(io::Error::other),
                    None => Ok(None),
                }
            });
            Body::from_stream(stream::iter([Ok(chunk)]).chain(rest)).into_response()
        }
        Err(error) => {
            let code = match error {
                FileError::Disconnected { .. } => StatusCode::SERVICE_UNAVAILABLE,
                FileError::Io {
                    is_denied: true, ..
                } => StatusCode::FORBIDDEN,
                FileError::Io { .. } | FileError::Output(_) => StatusCode::NOT_FOUND,
            };
            let text = format!("cannot read {path} on machine {}: {error}\n", machine.host);
            (code, text).into_response()
        }
    }
}
