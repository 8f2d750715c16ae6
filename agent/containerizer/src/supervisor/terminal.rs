//! The agent's side of a pseudo terminal, with non-blocking input and output.

use std::io;
use std::os::fd::OwnedFd;

use bytes::Bytes;
use tokio::io::unix::AsyncFd;

use super::super::sys;
use super::super::sys::WindowSize;

/// The number of bytes read at a time.
const CHUNK_LEN: usize = 32 * 1024;

/// The master side of a pseudo terminal.
#[derive(Debug)]
pub struct PtyMaster(AsyncFd<OwnedFd>);

impl PtyMaster {
    /// Sets up the given new terminal. Without one, it allocates a terminal on the host. Also
    /// returns the program's side.
    pub(in super::super) fn open(
        master: Option<OwnedFd>,
        size: WindowSize,
    ) -> io::Result<(Self, OwnedFd)> {
        let (master, program_side) = match master {
            Some(master) => {
                sys::program_side(&master, size).map(|program_side| (master, program_side))?
            }
            None => sys::open_terminal(size)?,
        };
        Ok((Self::from_fd(master)?, program_side))
    }

    /// Wraps a terminal that is already open and non-blocking.
    pub(in super::super) fn from_fd(master: OwnedFd) -> io::Result<Self> {
        Ok(Self(sys::watch(master)?))
    }

    /// Sets the window size. Programs on the terminal receive SIGWINCH.
    pub(crate) fn resize(&self, size: WindowSize) -> io::Result<()> {
        sys::resize_terminal(self.0.get_ref(), size)
    }

    /// Writes input and returns once the terminal has accepted it.
    pub(in super::super) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let mut guard = self.0.writable().await?;
            let wrote = guard.try_io(|fd| Ok(rustix::io::write(fd.get_ref(), bytes)?));
            match wrote {
                Ok(Ok(n)) => bytes = bytes.get(n..).unwrap_or_default(),
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(Err(error)) => return Err(error),
                Err(_would_block) => {}
            }
        }
        Ok(())
    }

    /// Reads pending output without waiting. The result is empty once no process has the terminal
    /// open. Fails with `WouldBlock` if no output is pending.
    pub(in super::super) fn read_now(&self) -> io::Result<Bytes> {
        let mut buffer = vec![0; CHUNK_LEN];
        match rustix::io::read(self.0.get_ref(), &mut buffer[..]) {
            Ok(n) => {
                buffer.truncate(n);
                Ok(buffer.into())
            }
            Err(rustix::io::Errno::IO) => Ok(Bytes::new()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Waits for the next output. The result is empty once no process has the terminal open.
    pub(in super::super) async fn read(&self) -> io::Result<Bytes> {
        loop {
            let mut guard = self.0.readable().await?;
            if let Ok(read) = guard.try_io(|_| self.read_now()) {
                return read;
            }
        }
    }
}
