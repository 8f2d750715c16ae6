//! A client's input to a session, or to a task that has a terminal.

use allotment_client::mesos::Failure;
use allotment_containerizer::supervisor::exec::{SessionStdin, WindowSize};
use allotment_proto::agent::process_io::{control, data};
use allotment_proto::agent::{ProcessIo, process_io};
use allotment_proto::mesos;
use tokio::sync::{OwnedMutexGuard, watch};

use super::sessions::{MesosSessions, bad_request};
use crate::internal::core::ContainerId;

/// The input of a session or a task, which one connection holds at a time.
#[derive(Debug)]
pub(in super::super) struct AttachedInput {
    pub(super) input: InputHandle,
    pub(super) status: watch::Receiver<Option<i32>>,
}

#[derive(Debug)]
pub(super) enum InputHandle {
    Session(OwnedMutexGuard<SessionStdin>),
    Task {
        input: SessionStdin,
        /// Excludes other writers while it is held.
        _claim: TerminalInputClaim,
    },
}

/// A client's exclusive claim on the input of a task's terminal.
#[derive(Debug)]
pub(super) struct TerminalInputClaim {
    pub(super) sessions: MesosSessions,
    pub(super) container: ContainerId,
}

impl Drop for TerminalInputClaim {
    fn drop(&mut self) {
        self.sessions.release_terminal(&self.container);
    }
}

impl AttachedInput {
    /// Waits for the end of the session.
    pub(in super::super) fn watch(&self) -> impl Future<Output = ()> + use<> {
        let mut status = self.status.clone();
        async move {
            // A dropped sender has already sent the status.
            let _ = status.wait_for(Option::is_some).await;
        }
    }

    fn input(&mut self) -> &mut SessionStdin {
        match &mut self.input {
            InputHandle::Session(input) => input,
            InputHandle::Task { input, .. } => input,
        }
    }

    /// Forwards one message.
    pub(in super::super) async fn forward(&mut self, message: ProcessIo) -> Result<(), Failure> {
        match message.r#type() {
            process_io::Type::Data => {
                let part = message.data.unwrap_or_default();
                if part.r#type() != data::Type::Stdin {
                    return Err(bad_request("process_io.data.type must be STDIN".to_owned()));
                }
                let bytes = part
                    .data
                    .ok_or_else(|| bad_request("process_io.data.data is missing".to_owned()))?;
                if !bytes.is_empty() {
                    // Input that the program no longer reads is discarded, as in a shell pipe.
                    let _ = self.input().write_all(&bytes).await;
                } else if !matches!(self.input(), SessionStdin::Terminal(_)) {
                    self.input().close().await;
                }
                Ok(())
            }
            process_io::Type::Control => {
                let part = message.control.unwrap_or_default();
                match part.r#type() {
                    control::Type::Heartbeat => Ok(()),
                    control::Type::TtyInfo => {
                        let info = part.tty_info.unwrap_or_default();
                        if info.window_size.is_none() {
                            let text = "process_io.control.tty_info.window_size is missing";
                            return Err(bad_request(text.to_owned()));
                        }
                        self.input().resize(size(&info)?);
                        Ok(())
                    }
                    control::Type::Unknown => {
                        Err(bad_request("process_io.control.type is missing".to_owned()))
                    }
                }
            }
            process_io::Type::Unknown => Err(bad_request("process_io.type is missing".to_owned())),
        }
    }
}

/// Converts a window size from its wire form.
pub(super) fn size(info: &mesos::TtyInfo) -> Result<WindowSize, Failure> {
    let side = |n: u32| {
        u16::try_from(n).map_err(|_| {
            bad_request(format!(
                "a window size of {n} characters is too large; the limit is 65535"
            ))
        })
    };
    match info.window_size {
        None => Ok(WindowSize::default()),
        Some(size) => Ok(WindowSize {
            rows: side(size.rows)?,
            columns: side(size.columns)?,
        }),
    }
}
