//! Pseudo terminals, each with a master side and a side for the program.
//!
//! The agent opens a session's terminal. A task's init opens the task's terminal and keeps it while
//! no agent is running.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

const FLAGS: OpenptFlags = OpenptFlags::RDWR
    .union(OpenptFlags::NOCTTY)
    .union(OpenptFlags::CLOEXEC);

/// The size of a terminal in characters; the kernel and programs take zero for "unknown".
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WindowSize {
    pub rows: u16,
    pub columns: u16,
}

/// Opens a terminal. Returns the non-blocking master side and the program's side.
pub(in super::super) fn open_terminal(size: WindowSize) -> io::Result<(OwnedFd, OwnedFd)> {
    let master = openpt(FLAGS)?;
    let peer = program_side(&master, size)?;
    Ok((master, peer))
}

/// Opens the program's side of a new terminal, and makes the master side non-blocking.
pub(in super::super) fn program_side(master: &OwnedFd, size: WindowSize) -> io::Result<OwnedFd> {
    unlockpt(master)?;
    let peer = ioctl_tiocgptpeer(master, FLAGS)?;
    resize_terminal(master, size)?;
    rustix::fs::fcntl_setfl(master, rustix::fs::OFlags::NONBLOCK)?;
    Ok(peer)
}

/// Whether this is the master side of a terminal.
pub(in super::super) fn is_terminal(master: impl AsFd) -> bool {
    ptsname(master, Vec::new()).is_ok()
}

/// Sets the window size. Programs on the terminal receive SIGWINCH.
pub(in super::super) fn resize_terminal(terminal: impl AsFd, size: WindowSize) -> io::Result<()> {
    let size = Winsize {
        ws_row: size.rows,
        ws_col: size.columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    Ok(tcsetwinsize(terminal, size)?)
}
