//! Gives a task in a container a terminal of its own. It could not take over that of its proxy,
//! which belongs to another session, and so would have no job control.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::mpsc;
use std::time::Duration;

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr, tcsetwinsize};

/// How long the last output may take, if a daemon keeps the terminal open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Copies between this process's terminal and a new one.
#[derive(Debug)]
pub(super) struct TerminalRelay {
    master: File,
    modes: Termios,
    drained: mpsc::Receiver<()>,
}

impl TerminalRelay {
    /// Also returns the new terminal.
    pub(super) fn start() -> io::Result<(Self, OwnedFd)> {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let master = File::from(openpt(flags)?);
        unlockpt(&master)?;
        let (inner, modes) = (ioctl_tiocgptpeer(&master, flags)?, tcgetattr(io::stdin())?);
        tcsetattr(&inner, OptionalActions::Now, &modes)?;
        let (mut input, mut output) = (master.try_clone()?, master.try_clone()?);
        // The standard output would wait for the end of a line.
        let mut screen = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let (done, drained) = mpsc::channel();
        let relay = Self {
            master,
            modes,
            drained,
        };
        relay.resize();
        let mut raw = relay.modes.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        std::thread::spawn(move || io::copy(&mut io::stdin(), &mut input));
        std::thread::spawn(move || {
            let _closed = io::copy(&mut output, &mut screen);
            done.send(())
        });
        Ok((relay, inner))
    }

    pub(super) fn resize(&self) {
        let _no_size = tcgetwinsize(io::stdin()).and_then(|size| tcsetwinsize(&self.master, size));
    }

    pub(super) fn finish(self) {
        let _still_open = self.drained.recv_timeout(DRAIN_TIMEOUT);
    }
}

impl Drop for TerminalRelay {
    fn drop(&mut self) {
        let _gone = tcsetattr(io::stdin(), OptionalActions::Now, &self.modes);
    }
}
