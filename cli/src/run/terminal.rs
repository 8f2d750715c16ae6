//! The interactive terminal session of `allot run -it`.

use std::pin::Pin;
use std::time::Duration;

use allotment_proto::allot::AttachStart;

use super::note;
use crate::exit;
use crate::task_io::{AttachEndReason, attach_terminal};

/// The delay before reattaching after the connection to the agent was lost.
const REATTACH_DELAY: Duration = Duration::from_secs(1);
/// The exit status that a shell reports for a program whose terminal was closed.
const HUNG_UP: u8 = 128 + 1;

/// The state of the attachment that forwards local input to the command.
pub(super) enum TerminalAttachment {
    /// Not attached: it was not requested, or the terminal no longer exists.
    Disabled,
    /// Attach as soon as the command runs. `is_reattach` marks a reattachment.
    Wanted { is_reattach: bool },
    /// Attached.
    Attached(
        Pin<Box<dyn Future<Output = anyhow::Result<Option<AttachEndReason>>>>>,
        bool,
    ),
    /// The attachment has ended, and the command's output was shown.
    Finished,
}

impl TerminalAttachment {
    pub(super) const fn new(interactive: bool) -> Self {
        if interactive {
            Self::Wanted { is_reattach: false }
        } else {
            Self::Disabled
        }
    }

    /// Whether the attachment shows the command's output, so that it need not be copied.
    pub(super) const fn shows_output(&self) -> bool {
        !matches!(self, Self::Disabled)
    }

    /// Whether the connection to the terminal broke and is about to be retried.
    pub(super) const fn is_retrying(&self) -> bool {
        matches!(self, Self::Wanted { is_reattach: true })
    }

    /// Attaches to the running command's terminal, unless it is already attached or no attachment
    /// is wanted.
    pub(super) fn attach(&mut self, agent_url: &str, start: AttachStart) {
        let Self::Wanted { is_reattach } = *self else {
            return;
        };
        let agent_url = agent_url.to_owned();
        let start = AttachStart {
            from_start: Some(!is_reattach),
            ..start
        };
        let session = async move {
            if is_reattach {
                tokio::time::sleep(REATTACH_DELAY).await;
            }
            attach_terminal(&agent_url, start).await
        };
        *self = Self::Attached(Box::pin(session), is_reattach);
    }

    /// Waits until the attachment ends. Returns an exit code if the local terminal was closed.
    ///
    /// # Errors
    /// Fails if the reader of this process's output has closed the pipe.
    pub(super) async fn wait_detached(&mut self) -> anyhow::Result<Option<u8>> {
        let Self::Attached(session, is_reattach) = self else {
            return std::future::pending().await;
        };
        let is_reattach = *is_reattach;
        let left = session.await;
        *self = match &left {
            // The command no longer has a terminal, and its output is in its files.
            Ok(None) if !is_reattach => Self::Disabled,
            Ok(_) => Self::Finished,
            Err(error) if exit::is_closed_pipe(error) => Self::Finished,
            Err(_) => Self::Wanted { is_reattach: true },
        };
        match left {
            Ok(Some(AttachEndReason::Signal(HUNG_UP))) => Ok(Some(HUNG_UP)),
            Ok(Some(AttachEndReason::Detached)) => {
                note("detached; the task runs until this command exits, and Ctrl-C stops both");
                Ok(None)
            }
            Ok(_) => Ok(None),
            Err(error) if exit::is_closed_pipe(&error) => Err(error),
            Err(error) => {
                note(&format!("{error:#}; retrying"));
                Ok(None)
            }
        }
    }

    /// Waits for the remaining output of the ended command, up to a timeout.
    pub(super) async fn finish(&mut self, timeout: Duration) -> anyhow::Result<()> {
        if matches!(self, Self::Attached(..)) {
            match tokio::time::timeout(timeout, self.wait_detached()).await {
                Ok(left) => drop(left?),
                // Dropping the attachment restores the local terminal.
                Err(_) => *self = Self::Finished,
            }
        }
        Ok(())
    }
}
