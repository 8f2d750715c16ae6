//! Marks a work directory that the master found to be a copy of a running agent's, so that it does
//! not take over with stale volumes when the original is down.
//!
//! The master reports a copy with `Rejected { leave: Some(false) }`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use allotment_proto::internal::allot::master_message::Message;

use crate::internal::core::AgentInput;

const MARKER: &str = "meta/rejected-as-copy";

/// The master rejected the work directory as a copy. `message` is the master's explanation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CopyMarkerError {
    #[error("{message}; cannot write {marker}: {error}")]
    Write {
        message: String,
        marker: PathBuf,
        error: io::Error,
    },
    #[error(
        "{message}. To use this copy instead, stop the other agent and its tasks, and delete \
         {marker}"
    )]
    Marked { message: String, marker: PathBuf },
}

/// Writes the marker and fails if `input` is such a rejection. In that case it blocks, and the
/// agent must exit.
pub(super) fn on_input(work_dir: &Path, input: &AgentInput) -> Result<(), CopyMarkerError> {
    if let AgentInput::Master { message, .. } = input
        && let Some(Message::Rejected(rejected)) = &message.message
        && rejected.leave == Some(false)
    {
        let (marker, message) = (work_dir.join(MARKER), &rejected.message);
        fs::write(&marker, message)
            .and_then(|()| File::open(&marker)?.sync_all())
            .map_err(|error| CopyMarkerError::Write {
                message: message.clone(),
                marker,
                error,
            })?;
        return check(work_dir);
    }
    Ok(())
}

/// Fails if the directory is marked.
pub(super) fn check(work_dir: &Path) -> Result<(), CopyMarkerError> {
    let marker = work_dir.join(MARKER);
    fs::read_to_string(&marker).map_or(Ok(()), |message| {
        Err(CopyMarkerError::Marked { message, marker })
    })
}
