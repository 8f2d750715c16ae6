//! Somebody at the command's terminal: `allot run -it`.

use std::pin::Pin;
use std::time::Duration;

use allotment_proto::allot::AttachStart;

use super::note;
use crate::exit;
use crate::task_io::{Left, at_terminal};

/// Between two tries to get back to a terminal whose agent was lost.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// What a shell reports of a program whose terminal was closed.
const HUNG_UP: u8 = 128 + 1;

/// Whether what is typed here goes to the command.
pub(super) enum Typing {
    /// It does not: nobody asked for it, or there is no terminal any more.
    No,
    /// As soon as the command runs; for the second time, where `again`.
    Wanted { again: bool },
    /// Now.
    Now(
        Pin<Box<dyn Future<Output = anyhow::Result<Option<Left>>>>>,
        bool,
    ),
    /// Not any more; what the command said was shown.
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

    /// Whether what the command says is shown here and need not be copied.
    pub(super) const fn shows(&self) -> bool {
        !matches!(self, Self::No)
    }

    /// Whether the connection to the terminal broke, and is about to be made again.
    pub(super) const fn is_retrying(&self) -> bool {
        matches!(self, Self::Wanted { again: true })
    }

    /// The command runs: sits down at its terminal, unless somebody does or nobody wants to.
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

    /// Waits until nobody sits there any more; the exit code when our own terminal was closed.
    ///
    /// # Errors
    /// When nobody reads what we print.
    pub(super) async fn left(&mut self) -> anyhow::Result<Option<u8>> {
        let Self::Now(person, again) = self else {
            return std::future::pending().await;
        };
        let again = *again;
        let left = person.await;
        *self = match &left {
            // It has none any more, and what it said is in its files.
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

    /// The command has ended: waits for its last words, but not for ever.
    pub(super) async fn finish(&mut self, patience: Duration) -> anyhow::Result<()> {
        if matches!(self, Self::Now(..)) {
            match tokio::time::timeout(patience, self.left()).await {
                Ok(left) => drop(left?),
                // The terminal becomes as it was when this is dropped.
                Err(_) => *self = Self::Over,
            }
        }
        Ok(())
    }
}
