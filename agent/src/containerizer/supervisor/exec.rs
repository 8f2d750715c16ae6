//! The agent's side of a session: pipes or a terminal to a program in a running container.
//!
//! The agent holds one end of each and the program the other. Nothing is buffered here: unread
//! output stays in the pipe, and a program that keeps writing blocks.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::Bytes;
use nix::fcntl::OFlag;
use nix::sys::wait::WaitStatus;
use nix::unistd::{Pid, pipe2};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

pub(crate) use super::super::sys::WindowSize;
use super::error::SessionOpenError;
use super::handle::Order;
use super::terminal::Terminal;
use super::user::User;
use crate::core::Launch;

/// The number of bytes read at a time.
const CHUNK_LEN: usize = 32 * 1024;
/// The capacity of a session's event queue. A session reports only its start or failure, and its
/// exit.
const EVENTS_MAX: usize = 4;
/// A terminal's end-of-input character (`VEOF`), unless its program sets another.
const END_OF_INPUT: &[u8] = &[4];

/// The standard streams of a session's program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stdio {
    /// Empty stdin, and one pipe for stdout and stderr.
    Captured,
    /// One pipe for each stream. Without `stdin`, the input is empty.
    Pipes {
        /// Whether the program gets a pipe as stdin.
        stdin: bool,
    },
    /// A terminal of this size.
    Terminal(WindowSize),
}

/// An event from the launcher about a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) enum SessionEvent {
    /// Its program has started.
    Started,
    /// Its program could not be started; holds the error message.
    Refused(String),
    /// Its program and all descendants have exited; holds the wait status.
    Left(i32),
    /// It was killed with the launcher, or there is no launcher.
    Lost,
}

/// The writer for the stdin of a session's program.
#[derive(Debug)]
pub(crate) enum SessionInput {
    None,
    Pipe(pipe::Sender),
    Terminal(Arc<Terminal>),
}

/// The output and exit status of a session's program. Dropping this closes the session.
#[derive(Debug)]
pub(crate) struct SessionOutput {
    outputs: Outputs,
    events: mpsc::Receiver<SessionEvent>,
    /// Whether any output stream still has a writer.
    open: bool,
    left: Option<i32>,
}

/// The next output or the final status of a session.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Heard {
    /// Output from its program.
    Wrote(Source, Bytes),
    /// Its program exited with this wait status, and all its output has been delivered.
    Left(i32),
    /// Its program could not be started; holds the error message.
    Refused(String),
    /// It was killed with the launcher, or there is no launcher.
    Lost,
}

#[derive(Debug)]
enum Outputs {
    Pipes {
        stdout: Option<pipe::Receiver>,
        stderr: Option<pipe::Receiver>,
    },
    Terminal(Option<Arc<Terminal>>),
}

/// One of a program's output streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Stdout,
    Stderr,
}

/// An additional program in a running container.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) input: SessionInput,
    pub(crate) output: SessionOutput,
}

/// A request to start a session.
#[derive(Debug)]
pub(crate) struct Entering {
    pub(in super::super) launch: Launch,
    pub(in super::super) user: User,
    pub(in super::super) streams: [OwnedFd; 3],
    pub(in super::super) terminal: bool,
    pub(in super::super) events: mpsc::Sender<SessionEvent>,
}

/// Starts sessions; cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Sessions {
    pub(in super::super) orders: mpsc::Sender<Order>,
    pub(super) switch_user: bool,
}

impl Sessions {
    /// Starts the program of `launch` in its container, which must be running.
    ///
    /// # Errors
    /// A message if the streams cannot be created or the user is unknown. All other failures arrive
    /// as events.
    pub(crate) async fn enter(
        &self,
        launch: Launch,
        stdio: Stdio,
    ) -> Result<Session, SessionOpenError> {
        // The users of a container with an image are already recorded.
        let name = launch.user.clone().filter(|_| launch.image.is_none());
        let switch_user = self.switch_user;
        let user = spawn_blocking(move || User::find(name.as_deref(), switch_user)).await??;
        let failed = |error| SessionOpenError::Streams { error };
        let terminal = match stdio {
            // If the container cannot supply one, a host terminal works too, without a name there.
            Stdio::Terminal(_) => {
                let order = |socket| Order::OpenTerminal(launch.container.clone(), socket);
                self.terminal(order).await.ok()
            }
            Stdio::Captured | Stdio::Pipes { .. } => None,
        };
        let (input, outputs, streams) = open(stdio, terminal).map_err(failed)?;
        let (events, said) = mpsc::channel(EVENTS_MAX);
        let entering = Entering {
            launch,
            user,
            streams,
            terminal: matches!(stdio, Stdio::Terminal(_)),
            events,
        };
        self.order(entering).await?;
        let output = SessionOutput {
            outputs,
            events: said,
            open: true,
            left: None,
        };
        Ok(Session { input, output })
    }

    async fn order(&self, entering: Entering) -> Result<(), SessionOpenError> {
        let order = Order::Enter(Box::new(entering));
        let sent = self.orders.send(order).await;
        sent.map_err(|_| SessionOpenError::AgentStopping)
    }
}

/// Creates the agent's and the program's ends of the streams.
fn open(
    stdio: Stdio,
    terminal: Option<OwnedFd>,
) -> io::Result<(SessionInput, Outputs, [OwnedFd; 3])> {
    let nothing = || std::fs::File::open("/dev/null").map(OwnedFd::from);
    let reading = || -> io::Result<_> {
        let (ours, theirs) = pipe2(OFlag::O_CLOEXEC)?;
        Ok((pipe::Receiver::from_owned_fd(ours)?, theirs))
    };
    Ok(match stdio {
        Stdio::Captured => {
            let (stdout, out) = reading()?;
            let err = out.try_clone()?;
            let output = Outputs::Pipes {
                stdout: Some(stdout),
                stderr: None,
            };
            (SessionInput::None, output, [nothing()?, out, err])
        }
        Stdio::Pipes { stdin } => {
            let ((stdout, out), (stderr, err)) = (reading()?, reading()?);
            let output = Outputs::Pipes {
                stdout: Some(stdout),
                stderr: Some(stderr),
            };
            let (input, theirs) = if stdin {
                let (theirs, ours) = pipe2(OFlag::O_CLOEXEC)?;
                let ours = pipe::Sender::from_owned_fd(ours)?;
                (SessionInput::Pipe(ours), theirs)
            } else {
                (SessionInput::None, nothing()?)
            };
            (input, output, [theirs, out, err])
        }
        Stdio::Terminal(size) => {
            let (terminal, theirs) = Terminal::open(terminal, size)?;
            let terminal = Arc::new(terminal);
            let streams = [theirs.try_clone()?, theirs.try_clone()?, theirs];
            let output = Outputs::Terminal(Some(Arc::clone(&terminal)));
            (SessionInput::Terminal(terminal), output, streams)
        }
    })
}

impl SessionInput {
    /// Writes bytes and returns when the program's pipe or terminal has accepted them. An error
    /// means that the program no longer reads.
    pub(crate) async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::None => Ok(()),
            Self::Pipe(pipe) => pipe.write_all(bytes).await,
            Self::Terminal(terminal) => terminal.write_all(bytes).await,
        }
    }

    /// Signals the end of input.
    pub(crate) async fn close(&mut self) {
        if let Self::Terminal(terminal) = self {
            let _ = terminal.write_all(END_OF_INPUT).await;
        } else {
            *self = Self::None;
        }
    }

    /// Sets the terminal's window size. Does nothing without a terminal.
    pub(crate) fn resize(&self, size: WindowSize) {
        if let Self::Terminal(terminal) = self {
            // This fails only for a terminal that is gone.
            let _ = terminal.resize(size);
        }
    }
}

impl SessionOutput {
    /// Waits until the program has started.
    ///
    /// # Errors
    /// The reason why it will never start.
    pub(crate) async fn started(&mut self) -> Result<(), Heard> {
        match self.events.recv().await {
            Some(SessionEvent::Started) => Ok(()),
            Some(SessionEvent::Refused(why)) => Err(Heard::Refused(why)),
            Some(SessionEvent::Left(_) | SessionEvent::Lost) | None => Err(Heard::Lost),
        }
    }

    /// The next event. Every event except `Wrote` is the last. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Heard {
        loop {
            if let Some(status) = self.left {
                return match self.outputs.rest() {
                    Some((source, bytes)) => Heard::Wrote(source, bytes),
                    None => Heard::Left(status),
                };
            }
            tokio::select! {
                biased;
                event = self.events.recv() => match event {
                    Some(SessionEvent::Started) => {}
                    Some(SessionEvent::Left(status)) => self.left = Some(status),
                    Some(SessionEvent::Refused(why)) => return Heard::Refused(why),
                    Some(SessionEvent::Lost) | None => return Heard::Lost,
                },
                chunk = self.outputs.next(), if self.open => match chunk {
                    Some((source, bytes)) => return Heard::Wrote(source, bytes),
                    None => self.open = false,
                },
            }
        }
    }
}

impl Outputs {
    /// The next output; `None` when all writers are gone. Cancel-safe.
    async fn next(&mut self) -> Option<(Source, Bytes)> {
        loop {
            let (source, read) = match self {
                Self::Terminal(None) => return None,
                Self::Terminal(Some(terminal)) => (Source::Stdout, terminal.read().await),
                Self::Pipes { stdout, stderr } => {
                    if stdout.is_none() && stderr.is_none() {
                        return None;
                    }
                    tokio::select! {
                        read = read(stdout) => (Source::Stdout, read),
                        read = read(stderr) => (Source::Stderr, read),
                    }
                }
            };
            match read {
                Ok(bytes) if !bytes.is_empty() => return Some((source, bytes)),
                Ok(_) | Err(_) => self.end(source),
            }
        }
    }

    /// Reads the remaining output without waiting, after the writers have exited; `None` if there
    /// is none.
    fn rest(&mut self) -> Option<(Source, Bytes)> {
        for source in [Source::Stdout, Source::Stderr] {
            let read = match (&*self, source) {
                (Self::Terminal(Some(terminal)), Source::Stdout) => terminal.read_now(),
                (Self::Pipes { stdout, .. }, Source::Stdout) => try_read(stdout.as_ref()),
                (Self::Pipes { stderr, .. }, Source::Stderr) => try_read(stderr.as_ref()),
                (Self::Terminal(_), _) => continue,
            };
            if let Some(bytes) = read.ok().filter(|bytes| !bytes.is_empty()) {
                return Some((source, bytes));
            }
        }
        None
    }

    fn end(&mut self, source: Source) {
        match (self, source) {
            (Self::Terminal(terminal), _) => *terminal = None,
            (Self::Pipes { stdout, .. }, Source::Stdout) => *stdout = None,
            (Self::Pipes { stderr, .. }, Source::Stderr) => *stderr = None,
        }
    }
}

/// The exit code of a wait status, or the signal that ended the process.
pub(crate) fn code_or_signal(status: i32) -> (Option<i32>, Option<i32>) {
    match WaitStatus::from_raw(Pid::from_raw(1), status) {
        Ok(WaitStatus::Exited(_, code)) => (Some(code), None),
        Ok(WaitStatus::Signaled(_, signal, _)) => (None, Some(signal as i32)),
        // Real-time signals have no name in nix; the low bits are the number.
        _ => (None, Some(status & 0x7f)),
    }
}

fn try_read(pipe: Option<&pipe::Receiver>) -> io::Result<Bytes> {
    let Some(pipe) = pipe else {
        return Ok(Bytes::new());
    };
    let mut buffer = vec![0; CHUNK_LEN];
    // Read directly, because the runtime may not have seen the readiness event yet.
    let n = rustix::io::read(pipe, &mut buffer[..])?;
    buffer.truncate(n);
    Ok(buffer.into())
}

async fn read(pipe: &Option<pipe::Receiver>) -> io::Result<Bytes> {
    let Some(pipe) = pipe else {
        return std::future::pending().await;
    };
    loop {
        pipe.readable().await?;
        let mut buffer = vec![0; CHUNK_LEN];
        match pipe.try_read(&mut buffer) {
            Ok(n) => {
                buffer.truncate(n);
                return Ok(buffer.into());
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}
