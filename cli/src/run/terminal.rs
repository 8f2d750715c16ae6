//! The interactive terminal session of `allot run -it`.

use std::pin::Pin;
use std::time::Duration;

use allotment_proto::allot::AttachStart;

use super::note;
use crate::exit;
use crate::task_io::{Left, at_terminal};

/// The delay before reattaching after the connection to the agent was lost.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// The exit status that a shell reports for a program whose terminal was closed.
const HUNG_UP: u8 = 128 + 1;

/// The state of the attachment that forwards local input to the command.
pub(super) enum Typing {
    /// Not attached: it was not requested, or the terminal no longer exists.
    No,
    /// Attach as soon as the command runs. `again` marks a reattachment.
    Wanted { again: bool },
    /// Attached.
    Now(
        Pin<Box<dyn Future<Output = anyhow::Result<Option<Left>>>>>,
        bool,
    ),
    /// The attachment has ended, and the command's output was shown.
    Over,
}

impl Typing {
    pub(super) const fn new(interactive: bool) -> Self {
        if interactive {
            Self::Wanted { again: false }
        } else {
            Self::No
        }
    }

    /// Whether the attachment shows the command's output, so that it need not be copied.
    pub(super) const fn shows(&self) -> bool {
        !matches!(self, Self::No)
    }

    /// Whether the connection to the terminal broke and is about to be retried.
    pub(super) const fn is_retrying(&self) -> bool {
        matches!(self, Self::Wanted { again: true })
    }

    /// Attaches to the running command's terminal, unless it is already attached or no attachment
    /// is wanted.
    pub(super) fn begin(&mut self, agent_url: &str, start: AttachStart) {
        let Self::Wanted { again } = *self else {
            return;
        };
        let agent_url = agent_url.to_owned();
        let start = AttachStart {
            from_start: Some(!again),
            ..start
        };
        let person = async move {
            if again {
                tokio::time::sleep(AGAIN_AFTER).await;
            }
            at_terminal(&agent_url, start).await
        };
        *self = Self::Now(Box::pin(person), again);
    }

    /// Waits until the attachment ends. Returns an exit code if the local terminal was closed.
    ///
    /// # Errors
    /// Fails if the reader of this process's output has closed the pipe.
    pub(super) async fn left(&mut self) -> anyhow::Result<Option<u8>> {
        let Self::Now(person, again) = self else {
            return std::future::pending().await;
        };
        let again = *again;
        let left = person.await;
        *self = match &left {
            // The command no longer has a terminal, and its output is in its files.
            Ok(None) if !again => Self::No,
            Ok(_) => Self::Over,
            Err(error) if exit::is_closed_pipe(error) => Self::Over,
            Err(_) => Self::Wanted { again: true },
        };
        match left {
            Ok(Some(Left::Signal(HUNG_UP))) => Ok(Some(HUNG_UP)),
            Ok(Some(Left::Alone)) => {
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
    pub(super) async fn finish(&mut self, patience: Duration) -> anyhow::Result<()> {
        if matches!(self, Self::Now(..)) {
            match tokio::time::timeout(patience, self.left()).await {
                Ok(left) => drop(left?),
                // Dropping the attachment restores the local terminal.
                Err(_) => *self = Self::Over,
            }
        }
        Ok(())
    }
}
