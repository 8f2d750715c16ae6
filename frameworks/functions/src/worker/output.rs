//! Collects what the runtime prints, for the task's stdout, the framework and the caller.

use std::io::{self, PipeWriter, Write as _};

use bytes::Bytes;
use tokio::net::unix::pipe;

/// The most that one report carries. The task's stdout has everything.
const REPORT_LEN_MAX: usize = 256 * 1024;
/// Lambda's limit for `LogType=Tail`.
const TAIL_LEN: usize = 4096;
const DROPPED: &[u8] = b"[allot: output was dropped here; `allot task logs` has all of it]\n";

#[derive(Debug)]
pub(super) struct RuntimeOutput {
    reader: pipe::Receiver,
    /// For the runtime's stdout and stderr.
    pub(super) writer: PipeWriter,
    buffer: Vec<u8>,
    unsent: Vec<u8>,
    /// How much of `unsent` is in the task's stdout.
    written: usize,
    tail: Vec<u8>,
}

impl RuntimeOutput {
    pub(super) fn new() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        Ok(Self {
            reader: pipe::Receiver::from_owned_fd(reader.into())?,
            writer,
            buffer: vec![0; 64 * 1024],
            unsent: Vec::new(),
            written: 0,
            tail: Vec::new(),
        })
    }

    /// Waits for output and collects it. Cancel safe.
    pub(super) async fn read(&mut self) -> io::Result<()> {
        let len = tokio::io::AsyncReadExt::read(&mut self.reader, &mut self.buffer).await?;
        self.add_read(len);
        Ok(())
    }

    /// Collects what is in the pipe now, even if the reactor has not noticed it.
    pub(super) fn drain(&mut self) {
        if let Ok(len) = nix::unistd::read(&self.reader, &mut self.buffer) {
            self.add_read(len);
        }
    }

    fn add_read(&mut self, len: usize) {
        let buffer = std::mem::take(&mut self.buffer);
        self.add(&buffer[..len]);
        self.buffer = buffer;
    }

    /// Adds a line of the worker's own.
    pub(super) fn line(&mut self, text: &str) {
        if self.unsent.last().is_some_and(|last| *last != b'\n') {
            self.add(b"\n");
        }
        self.add(format!("{text}\n").as_bytes());
    }

    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.unsent.extend_from_slice(bytes);
        if self.unsent.len() > REPORT_LEN_MAX {
            self.write();
            self.unsent.splice(
                ..self.unsent.len() - REPORT_LEN_MAX / 2,
                DROPPED.iter().copied(),
            );
            self.written = self.unsent.len();
        }
        self.tail
            .extend_from_slice(&bytes[bytes.len().saturating_sub(TAIL_LEN)..]);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_LEN));
    }

    fn write(&mut self) {
        if self.written < self.unsent.len() {
            let mut stdout = io::stdout().lock();
            let _disk_full = stdout
                .write_all(&self.unsent[self.written..])
                .and_then(|()| stdout.flush());
            self.written = self.unsent.len();
        }
    }

    pub(super) fn has_lines(&self) -> bool {
        self.unsent.contains(&b'\n')
    }

    /// The whole lines since the last report.
    pub(super) fn take_lines(&mut self) -> Bytes {
        self.write();
        let len = self
            .unsent
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |at| at + 1);
        self.written -= len;
        self.unsent.drain(..len).collect()
    }

    /// The end of the output since the last call.
    pub(super) fn take_tail(&mut self) -> Bytes {
        std::mem::take(&mut self.tail).into()
    }
}
