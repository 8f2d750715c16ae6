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

use super::super::protocol::messages::ENDING;
use super::super::sys;
use super::error::SessionOpenError;
use super::exec::{SessionInput, Sessions};
use super::handle::Order;
use super::terminal::Terminal;
use crate::core::ContainerId;

/// The maximum length of the launcher's error message.
const SENTENCE_MAX: usize = 1024;
/// The timeout for the launcher's reply.
const PATIENCE: Duration = Duration::from_secs(10);

impl Sessions {
    /// The input of the terminal of a container's task.
    ///
    /// # Errors
    /// A message with the cause.
    pub(crate) async fn attach(
        &self,
        container: ContainerId,
    ) -> Result<SessionInput, SessionOpenError> {
        let terminal = self
            .terminal(|socket| Order::Attach(container, socket))
            .await?;
        let terminal = Terminal::of(terminal).map_err(failed)?;
        Ok(SessionInput::Terminal(Arc::new(terminal)))
    }

    /// Sends `order` to the launcher and returns the agent's side of the terminal in its reply.
    pub(super) async fn terminal(
        &self,
        order: impl FnOnce(OwnedFd) -> Order,
    ) -> Result<OwnedFd, SessionOpenError> {
        let (ours, theirs) = UnixStream::pair().map_err(failed)?;
        ours.set_nonblocking(true).map_err(failed)?;
        let ours = tokio::net::UnixStream::from_std(ours).map_err(failed)?;
        self.orders
            .send(order(theirs.into()))
            .await
            .map_err(|_| SessionOpenError::AgentStopping)?;
        let answer = ours.async_io(Interest::READABLE, || receive(&ours));
        let answer = tokio::time::timeout(PATIENCE, answer)
            .await
            .map_err(|_| SessionOpenError::LauncherTimeout { timeout: PATIENCE })?;
        match answer.map_err(failed)? {
            Answer::Terminal(terminal) => Ok(terminal),
            Answer::Refused(message) => Err(SessionOpenError::Refused { message }),
        }
    }
}

fn failed(error: io::Error) -> SessionOpenError {
    SessionOpenError::Terminal { error }
}

enum Answer {
    Terminal(OwnedFd),
    Refused(String),
}

fn receive(socket: &tokio::net::UnixStream) -> io::Result<Answer> {
    let mut buffer = [0; SENTENCE_MAX];
    let mut control = nix::cmsg_space!([RawFd; 1]);
    let mut parts = [IoSliceMut::new(&mut buffer)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC | MsgFlags::MSG_DONTWAIT;
    let received = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;
    for control in received.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = control
            && let Some(number) = numbers.first()
        {
            return Ok(Answer::Terminal(sys::adopt_fd(*number)?));
        }
    }
    let n = received.bytes;
    let sentence = String::from_utf8_lossy(buffer.get(..n).unwrap_or_default());
    Ok(Answer::Refused(if sentence.is_empty() {
        ENDING.to_owned()
    } else {
        sentence.into_owned()
    }))
}
