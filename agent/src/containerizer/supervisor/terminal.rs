//! Our side of a pseudo terminal: bytes typed and bytes written, without blocking the agent.

use std::io;
use std::os::fd::OwnedFd;

use bytes::Bytes;
use tokio::io::unix::AsyncFd;

use super::super::sys;
use super::super::sys::WindowSize;

/// How much is read at a time.
const CHUNK_LEN: usize = 32 * 1024;

/// The master side of a pseudo terminal.
#[derive(Debug)]
pub(crate) struct Terminal(AsyncFd<OwnedFd>);

impl Terminal {
    /// Sets up the new terminal `ours`, or else one of the host; also returns the program's side.
    pub(in super::super) fn open(
        ours: Option<OwnedFd>,
        size: WindowSize,
    ) -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = match ours {
            Some(ours) => sys::program_side(&ours, size).map(|theirs| (ours, theirs))?,
            None => sys::open_terminal(size)?,
        };
        Ok((Self::of(ours)?, theirs))
    }

    /// One that is open already and does not block.
    pub(in super::super) fn of(ours: OwnedFd) -> io::Result<Self> {
        Ok(Self(sys::watch(ours)?))
    }

    /// The window has this size now; programs in it are told by SIGWINCH.
    pub(crate) fn resize(&self, size: WindowSize) -> io::Result<()> {
        sys::resize_terminal(self.0.get_ref(), size)
    }

    /// Types this; returns once the terminal has taken it.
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

    /// What was written, empty once nobody has the terminal open any more.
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

    /// What was written next, empty once nobody has the terminal open any more.
    pub(in super::super) async fn read(&self) -> io::Result<Bytes> {
        loop {
            let mut guard = self.0.readable().await?;
            if let Ok(read) = guard.try_io(|_| self.read_now()) {
                return read;
            }
        }
    }
}
