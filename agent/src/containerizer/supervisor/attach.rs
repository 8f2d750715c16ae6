//! The terminal that a task was started with, for people who type there.
//!
//! A task's init holds its side of it and writes what comes there to `stdout`. Whoever wants to
//! type gets a copy of that side from the launcher, through a socket that goes with the order; so
//! this works for tasks of an earlier agent, too.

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

/// The longest sentence of a refusal.
const SENTENCE_MAX: usize = 1024;
/// How long the launcher may take.
const PATIENCE: Duration = Duration::from_secs(10);

impl Sessions {
    /// Where the task of a container reads what is typed.
    ///
    /// # Errors
    /// A sentence.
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

    /// Our side of the terminal with which the launcher answers `order`.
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
