//! Attaching to a task's terminal: a copy of the init's side is sent through the socket that came
//! with the request. New terminals for sessions are sent the same way.

use std::fs::File;
use std::io::IoSlice;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};

use super::super::init::process::{INPUT_ATTACHED, TERMINAL_FD};
use super::super::sys;
use super::LauncherProcess;
use super::error::TerminalLookupError;
use super::exec::is_alive;

impl LauncherProcess {
    /// Sends the terminal of a container's task, or an error message, through the socket that came
    /// with the request.
    pub(in super::super) fn attach(&mut self, container: u64) {
        self.send_terminal(self.terminal_of(container));
    }

    /// Like `attach`, but sends a new terminal from the container's `/dev/pts`.
    pub(in super::super) fn open_terminal(&mut self, container: u64) {
        let terminal = self.new_terminal(container);
        self.send_terminal(terminal.ok_or(TerminalLookupError::CannotAllocate));
    }

    fn new_terminal(&self, container: u64) -> Option<OwnedFd> {
        let container = self.containers.get(&container)?;
        let handle = container
            .pidfd()
            .ok()
            .filter(|_| container.can_be_entered())?;
        let root = File::open(format!("/proc/{}/root", container.init)).ok()?;
        // A volume may cover `/dev`, so no link may lead out of the container. A task can replace
        // `/dev/ptmx` in an image, but not this one.
        let open_how = OpenHow::new()
            .flags(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        let terminal = is_alive(&handle).then(|| openat2(&root, "dev/pts/ptmx", open_how))?;
        // The host's `/dev/pts/ptmx` is not accessible to ordinary users.
        let terminal = terminal.or_else(|_| openat2(&root, "dev/ptmx", open_how));
        terminal.ok().filter(|terminal| sys::is_terminal(terminal))
    }

    fn send_terminal(&mut self, terminal: Result<OwnedFd, TerminalLookupError>) {
        let Some(socket) = self.sessions.take_fd() else {
            return;
        };
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        // The requester may be gone.
        let _ = match terminal {
            Ok(terminal) => {
                let (parts, passed) = ([IoSlice::new(b"t")], [terminal.as_raw_fd()]);
                let control = [ControlMessage::ScmRights(&passed)];
                sendmsg::<()>(socket.as_raw_fd(), &parts, &control, flags, None)
            }
            Err(error) => {
                let message = error.to_string();
                let parts = [IoSlice::new(message.as_bytes())];
                sendmsg::<()>(socket.as_raw_fd(), &parts, &[], flags, None)
            }
        };
    }

    fn terminal_of(&self, container: u64) -> Result<OwnedFd, TerminalLookupError> {
        let container = self.containers.get(&container);
        let container = container.filter(|container| container.can_be_entered());
        let container = container.ok_or(TerminalLookupError::Exiting)?;
        let process = container
            .pidfd()
            .map_err(|_| TerminalLookupError::Exiting)?;
        let terminal = sys::pidfd_getfd(process.as_fd(), TERMINAL_FD);
        match terminal {
            Ok(terminal) if sys::is_terminal(&terminal) => Ok(terminal),
            Ok(pipe) if is_pipe_input(&pipe) => {
                let _exits_anyway = nix::sys::signal::kill(container.init, INPUT_ATTACHED);
                Ok(pipe)
            }
            Ok(_) | Err(Errno::EBADF) => Err(TerminalLookupError::NoTerminal),
            Err(Errno::ESRCH) => Err(TerminalLookupError::Exiting),
            Err(errno) => Err(TerminalLookupError::GetDescriptor { errno }),
        }
    }
}

/// Whether this is the write end of a pipe. The init holds only the read ends of the others.
fn is_pipe_input(fd: &OwnedFd) -> bool {
    use rustix::fs::{FileType, OFlags, fcntl_getfl, fstat};
    fstat(fd).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo)
        && fcntl_getfl(fd).is_ok_and(|flags| flags.contains(OFlags::WRONLY))
}
