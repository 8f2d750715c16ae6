//! Sends the output of a run to the machine that writes it. Steps are batched, so a small job costs
//! one round trip.

use std::path::PathBuf;

use super::operations::{FileError, FileOperation, OutputStep};
use super::{FileHost, FileSession};
use crate::file_chunks::CHUNK_BYTES_MAX;
use crate::internal::core::{OutputTransfer, OutputTransferError};
use crate::internal::project::CommandStreams;

/// The most steps in a batch. With the longest paths, they take about as much room as its data.
const STEPS_MAX: usize = 128;

#[derive(Debug)]
pub(in crate::edge) struct OutputWriter {
    session: FileSession,
    task: String,
    command: Option<CommandStreams>,
    steps: Vec<OutputStep>,
    data: Vec<u8>,
}

impl OutputWriter {
    pub(in crate::edge) fn new(
        host: &FileHost,
        request: &OutputTransfer,
        command: Option<CommandStreams>,
    ) -> Self {
        Self {
            session: host.open(request.access.clone()),
            task: request.task.to_string(),
            command,
            steps: Vec::new(),
            data: Vec::new(),
        }
    }

    /// Adds a step. An error may be that of an earlier one.
    pub(in crate::edge) async fn push(&mut self, step: OutputStep) -> Result<(), FileError> {
        let is_last = matches!(step, OutputStep::Commit);
        self.steps.push(step);
        if is_last || self.steps.len() >= STEPS_MAX || self.data.len() >= CHUNK_BYTES_MAX {
            let (task, steps) = (self.task.clone(), std::mem::take(&mut self.steps));
            let data = std::mem::take(&mut self.data).into();
            let command = self.command.clone();
            let operation = FileOperation::WriteOutput {
                task,
                steps,
                command,
            };
            self.session.call(operation, data).await?;
        }
        Ok(())
    }

    /// Appends data to the current file.
    pub(in crate::edge) async fn write(&mut self, piece: &[u8]) -> Result<(), FileError> {
        self.data.extend_from_slice(piece);
        self.push(OutputStep::Write(piece.len())).await
    }

    /// Appends a file of the leader's spool to the current file.
    pub(in crate::edge) async fn append_spooled(&mut self, path: PathBuf) -> Result<(), FileError> {
        if let FileSession::Local(_) = self.session {
            return self.push(OutputStep::AppendSpooled(path)).await;
        }
        let (mut spool, path, mut offset) =
            (FileHost::Leader.open_as(None), path.to_string_lossy(), 0);
        loop {
            let chunk = spool.read(&path, offset).await.map_err(|error| {
                FileError::Output(OutputTransferError::Gone(format!(
                    "cannot read {path}: {error}"
                )))
            })?;
            self.write(&chunk).await?;
            if chunk.len() < CHUNK_BYTES_MAX {
                return Ok(());
            }
            offset += chunk.len() as u64;
        }
    }
}
