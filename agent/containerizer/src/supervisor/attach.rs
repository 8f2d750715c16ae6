//! Attaching to the terminal that a task was started with.
//!
//! A task's init holds its side of the terminal and copies the output to `stdout`. To send input,
//! the agent gets a copy of that side from the launcher, through a socket that is attached to the
//! request. So this also works for tasks of an earlier agent.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use tokio::io::Interest;

use super::super::protocol::messages::TASK_EXITING;
use super::super::sys;
use super::error::SessionOpenError;
use super::exec::{SessionStarter, SessionStdin};
use super::handle::ContainerizerCommand;
use super::terminal::PtyMaster;
use crate::spec::ContainerId;

/// The maximum length of the launcher's error message.
const ERROR_LEN_MAX: usize = 1024;
/// The timeout for the launcher's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

impl SessionStarter {
    /// The input of a container's task: its terminal, or its pipe.
    ///
    /// # Errors
    /// The launcher rejects the request or does not reply in time, or the agent is stopping.
    pub async fn attach(&self, container: ContainerId) -> Result<SessionStdin, SessionOpenError> {
        let terminal = self
            .request_terminal(|socket| ContainerizerCommand::Attach(container, socket))
            .await?;
        if !sys::is_terminal(&terminal) {
            let pipe = tokio::net::unix::pipe::Sender::from_owned_fd(terminal);
            return pipe.map(SessionStdin::Pipe).map_err(terminal_error);
        }
        let terminal = PtyMaster::from_fd(terminal).map_err(terminal_error)?;
        Ok(SessionStdin::Terminal(Arc::new(terminal)))
    }

    /// Sends `make_command` to the launcher and returns the agent's side of the terminal in its
    /// reply.
    pub(super) async fn request_terminal(
        &self,
        make_command: impl FnOnce(OwnedFd) -> ContainerizerCommand,
    ) -> Result<OwnedFd, SessionOpenError> {
        let (agent_end, launcher_end) = UnixStream::pair().map_err(terminal_error)?;
        agent_end.set_nonblocking(true).map_err(terminal_error)?;
        let agent_end = tokio::net::UnixStream::from_std(agent_end).map_err(terminal_error)?;
        self.commands
            .send(make_command(launcher_end.into()))
            .await
            .map_err(|_| SessionOpenError::AgentStopping)?;
        let reply = agent_end.async_io(Interest::READABLE, || receive_terminal(&agent_end));
        let reply = tokio::time::timeout(REPLY_TIMEOUT, reply)
            .await
            .map_err(|_| SessionOpenError::LauncherTimeout {
                timeout: REPLY_TIMEOUT,
            })?;
        match reply.map_err(terminal_error)? {
            TerminalReply::Terminal(terminal) => Ok(terminal),
            TerminalReply::Refused(message) => Err(SessionOpenError::Refused { message }),
        }
    }
}

fn terminal_error(error: io::Error) -> SessionOpenError {
    SessionOpenError::Terminal { error }
}

enum TerminalReply {
    Terminal(OwnedFd),
    Refused(String),
}

fn receive_terminal(socket: &tokio::net::UnixStream) -> io::Result<TerminalReply> {
    let mut buffer = [0; ERROR_LEN_MAX];
    let mut control = nix::cmsg_space!([RawFd; 1]);
    let mut parts = [IoSliceMut::new(&mut buffer)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC | MsgFlags::MSG_DONTWAIT;
    let received = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;
    for control in received.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = control
            && let Some(fd) = fds.first()
        {
            return Ok(TerminalReply::Terminal(sys::adopt_fd(*fd)?));
        }
    }
    let n = received.bytes;
    let message = String::from_utf8_lossy(buffer.get(..n).unwrap_or_default());
    Ok(TerminalReply::Refused(if message.is_empty() {
        TASK_EXITING.to_owned()
    } else {
        message.into_owned()
    }))
}
