//! The agent's side of a session: pipes or a terminal to a program in a running container.
//!
//! The agent holds one end of each and the program the other. Nothing is buffered here: unread
//! output stays in the pipe, and a program that keeps writing blocks.
//!
//! A *session* is one such program with its streams. It ends when its output is dropped.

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

pub use super::super::sys::WindowSize;
use super::error::SessionOpenError;
use super::handle::ContainerizerCommand;
use super::terminal::PtyMaster;
use super::user::ContainerUser;
use crate::spec::ContainerLaunch;

/// The number of bytes read at a time.
const CHUNK_LEN: usize = 32 * 1024;
/// The capacity of a session's event queue. A session reports only its start or failure, and its
/// exit.
const EVENTS_MAX: usize = 4;
/// A terminal's end-of-input character (`VEOF`), unless its program sets another.
const END_OF_INPUT: &[u8] = &[4];

/// The standard streams of a session's program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionStdio {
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
    Exited(i32),
    /// It was killed with the launcher, or there is no launcher.
    Lost,
}

/// The writer for the stdin of a session's program.
#[derive(Debug)]
pub enum SessionStdin {
    None,
    Pipe(pipe::Sender),
    Terminal(Arc<PtyMaster>),
}

/// The output and exit status of a session's program. Dropping this closes the session.
#[derive(Debug)]
pub struct SessionOutput {
    outputs: SessionOutputStreams,
    events: mpsc::Receiver<SessionEvent>,
    /// Whether any output stream still has a writer.
    has_writers: bool,
    exit_status: Option<i32>,
}

/// The next output or the final status of a session.
#[derive(Debug, PartialEq, Eq)]
pub enum SessionOutputEvent {
    /// Output from its program.
    Output(OutputStreamKind, Bytes),
    /// Its program exited with this wait status, and all its output has been delivered.
    Exited(i32),
    /// Its program could not be started; holds the error message.
    Refused(String),
    /// It was killed with the launcher, or there is no launcher.
    Lost,
}

#[derive(Debug)]
enum SessionOutputStreams {
    Pipes {
        stdout: Option<pipe::Receiver>,
        stderr: Option<pipe::Receiver>,
    },
    Terminal(Option<Arc<PtyMaster>>),
}

/// One of a program's output streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputStreamKind {
    Stdout,
    Stderr,
}

/// An additional program in a running container.
#[derive(Debug)]
pub struct ExecSession {
    pub input: SessionStdin,
    pub output: SessionOutput,
}

/// A request to start a session.
#[derive(Debug)]
pub(crate) struct SessionStartRequest {
    pub(in super::super) launch: ContainerLaunch,
    pub(in super::super) user: ContainerUser,
    pub(in super::super) streams: [OwnedFd; 3],
    pub(in super::super) terminal: bool,
    pub(in super::super) events: mpsc::Sender<SessionEvent>,
}

/// Starts sessions; cheap to clone.
#[derive(Debug, Clone)]
pub struct SessionStarter {
    pub(in super::super) commands: mpsc::Sender<ContainerizerCommand>,
    pub(super) switch_user: bool,
}

impl SessionStarter {
    /// Starts the program of `launch` in its container, which must be running.
    ///
    /// # Errors
    /// The streams cannot be created, the user is unknown, or the agent is stopping. All other
    /// failures arrive as events.
    pub async fn enter(
        &self,
        launch: ContainerLaunch,
        stdio: SessionStdio,
    ) -> Result<ExecSession, SessionOpenError> {
        // The users of a container with an image are already recorded.
        let name = launch.user.clone().filter(|_| launch.image.is_none());
        let switch_user = self.switch_user;
        let user =
            spawn_blocking(move || ContainerUser::find(name.as_deref(), switch_user)).await??;
        let failed = |error| SessionOpenError::Streams { error };
        let terminal = match stdio {
            // If the container cannot supply one, a host terminal works too, without a name there.
            SessionStdio::Terminal(_) => {
                let make_command =
                    |socket| ContainerizerCommand::OpenTerminal(launch.container.clone(), socket);
                self.request_terminal(make_command).await.ok()
            }
            SessionStdio::Captured | SessionStdio::Pipes { .. } => None,
        };
        let (input, outputs, streams) = open_streams(stdio, terminal).map_err(failed)?;
        let (events, event_receiver) = mpsc::channel(EVENTS_MAX);
        let request = SessionStartRequest {
            launch,
            user,
            streams,
            terminal: matches!(stdio, SessionStdio::Terminal(_)),
            events,
        };
        self.send_request(request).await?;
        let output = SessionOutput {
            outputs,
            events: event_receiver,
            has_writers: true,
            exit_status: None,
        };
        Ok(ExecSession { input, output })
    }

    async fn send_request(&self, request: SessionStartRequest) -> Result<(), SessionOpenError> {
        let command = ContainerizerCommand::Enter(Box::new(request));
        let sent = self.commands.send(command).await;
        sent.map_err(|_| SessionOpenError::AgentStopping)
    }
}

/// Creates the agent's and the program's ends of the streams.
fn open_streams(
    stdio: SessionStdio,
    terminal: Option<OwnedFd>,
) -> io::Result<(SessionStdin, SessionOutputStreams, [OwnedFd; 3])> {
    let null = || std::fs::File::open("/dev/null").map(OwnedFd::from);
    let output_pipe = || -> io::Result<_> {
        let (agent_end, program_end) = pipe2(OFlag::O_CLOEXEC)?;
        Ok((pipe::Receiver::from_owned_fd(agent_end)?, program_end))
    };
    Ok(match stdio {
        SessionStdio::Captured => {
            let (stdout, out) = output_pipe()?;
            let err = out.try_clone()?;
            let output = SessionOutputStreams::Pipes {
                stdout: Some(stdout),
                stderr: None,
            };
            (SessionStdin::None, output, [null()?, out, err])
        }
        SessionStdio::Pipes { stdin } => {
            let ((stdout, out), (stderr, err)) = (output_pipe()?, output_pipe()?);
            let output = SessionOutputStreams::Pipes {
                stdout: Some(stdout),
                stderr: Some(stderr),
            };
            let (input, program_end) = if stdin {
                let (program_end, agent_end) = pipe2(OFlag::O_CLOEXEC)?;
                let agent_end = pipe::Sender::from_owned_fd(agent_end)?;
                (SessionStdin::Pipe(agent_end), program_end)
            } else {
                (SessionStdin::None, null()?)
            };
            (input, output, [program_end, out, err])
        }
        SessionStdio::Terminal(size) => {
            let (terminal, program_end) = PtyMaster::open(terminal, size)?;
            let terminal = Arc::new(terminal);
            let streams = [
                program_end.try_clone()?,
                program_end.try_clone()?,
                program_end,
            ];
            let output = SessionOutputStreams::Terminal(Some(Arc::clone(&terminal)));
            (SessionStdin::Terminal(terminal), output, streams)
        }
    })
}

impl SessionStdin {
    /// Writes bytes and returns when the program's pipe or terminal has accepted them. An error
    /// means that the program no longer reads.
    pub async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::None => Ok(()),
            Self::Pipe(pipe) => pipe.write_all(bytes).await,
            Self::Terminal(terminal) => terminal.write_all(bytes).await,
        }
    }

    /// Signals the end of input.
    pub async fn close(&mut self) {
        if let Self::Terminal(terminal) = self {
            let _ = terminal.write_all(END_OF_INPUT).await;
        } else {
            *self = Self::None;
        }
    }

    /// Sets the terminal's window size. Does nothing without a terminal.
    pub fn resize(&self, size: WindowSize) {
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
    pub async fn started(&mut self) -> Result<(), SessionOutputEvent> {
        match self.events.recv().await {
            Some(SessionEvent::Started) => Ok(()),
            Some(SessionEvent::Refused(reason)) => Err(SessionOutputEvent::Refused(reason)),
            Some(SessionEvent::Exited(_) | SessionEvent::Lost) | None => {
                Err(SessionOutputEvent::Lost)
            }
        }
    }

    /// The next event. Every event except `Output` is the last. Cancel-safe.
    pub async fn next(&mut self) -> SessionOutputEvent {
        loop {
            if let Some(status) = self.exit_status {
                return match self.outputs.read_remaining() {
                    Some((source, bytes)) => SessionOutputEvent::Output(source, bytes),
                    None => SessionOutputEvent::Exited(status),
                };
            }
            tokio::select! {
                biased;
                event = self.events.recv() => match event {
                    Some(SessionEvent::Started) => {}
                    Some(SessionEvent::Exited(status)) => self.exit_status = Some(status),
                    Some(SessionEvent::Refused(why)) => return SessionOutputEvent::Refused(why),
                    Some(SessionEvent::Lost) | None => return SessionOutputEvent::Lost,
                },
                chunk = self.outputs.next(), if self.has_writers => match chunk {
                    Some((source, bytes)) => return SessionOutputEvent::Output(source, bytes),
                    None => self.has_writers = false,
                },
            }
        }
    }
}

impl SessionOutputStreams {
    /// The next output; `None` when all writers are gone. Cancel-safe.
    async fn next(&mut self) -> Option<(OutputStreamKind, Bytes)> {
        loop {
            let (source, read) = match self {
                Self::Terminal(None) => return None,
                Self::Terminal(Some(terminal)) => (OutputStreamKind::Stdout, terminal.read().await),
                Self::Pipes { stdout, stderr } => {
                    if stdout.is_none() && stderr.is_none() {
                        return None;
                    }
                    tokio::select! {
                        read = read(stdout) => (OutputStreamKind::Stdout, read),
                        read = read(stderr) => (OutputStreamKind::Stderr, read),
                    }
                }
            };
            match read {
                Ok(bytes) if !bytes.is_empty() => return Some((source, bytes)),
                Ok(_) | Err(_) => self.close_stream(source),
            }
        }
    }

    /// Reads the remaining output without waiting, after the writers have exited; `None` if there
    /// is none.
    fn read_remaining(&mut self) -> Option<(OutputStreamKind, Bytes)> {
        for source in [OutputStreamKind::Stdout, OutputStreamKind::Stderr] {
            let read = match (&*self, source) {
                (Self::Terminal(Some(terminal)), OutputStreamKind::Stdout) => terminal.read_now(),
                (Self::Pipes { stdout, .. }, OutputStreamKind::Stdout) => try_read(stdout.as_ref()),
                (Self::Pipes { stderr, .. }, OutputStreamKind::Stderr) => try_read(stderr.as_ref()),
                (Self::Terminal(_), _) => continue,
            };
            if let Some(bytes) = read.ok().filter(|bytes| !bytes.is_empty()) {
                return Some((source, bytes));
            }
        }
        None
    }

    fn close_stream(&mut self, source: OutputStreamKind) {
        match (self, source) {
            (Self::Terminal(terminal), _) => *terminal = None,
            (Self::Pipes { stdout, .. }, OutputStreamKind::Stdout) => *stdout = None,
            (Self::Pipes { stderr, .. }, OutputStreamKind::Stderr) => *stderr = None,
        }
    }
}

/// The exit code of a wait status, or the signal that ended the process.
pub fn code_or_signal(status: i32) -> (Option<i32>, Option<i32>) {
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
