//! A result of any size: parts of a few MiB each, in memory or on disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use nix::fcntl::{FallocateFlags, fallocate};
use prost::Message as _;

use crate::job::{JobOutput, JobRecord};

/// Why a large result cannot be kept until it is printed.
#[derive(Debug, thiserror::Error)]
#[error("cannot keep a result in {directory}: {0}; set TMPDIR to a directory with room", directory = std::env::temp_dir().display())]
pub struct SpoolError(io::Error);

/// A temporary file without a name, which many results share.
#[derive(Debug, Default)]
pub struct Spool {
    file: Option<Arc<File>>,
    end: u64,
}

/// A range of a file.
#[derive(Debug)]
pub(super) struct Extent {
    pub(super) file: Arc<File>,
    pub(super) offset: u64,
    pub(super) len: usize,
    /// Its disk space is freed with it.
    pub(super) is_temporary: bool,
}

#[derive(Debug)]
enum ResultPart {
    Memory(Bytes),
    Disk(Extent),
}

/// The bytes of a result.
#[derive(Debug, Default)]
pub struct ResultBody {
    parts: Vec<ResultPart>,
    len: u64,
    /// The first files that its command has written, each followed by a NUL byte.
    pub(crate) written: Vec<u8>,
}

impl Drop for Extent {
    fn drop(&mut self) {
        if let (true, Ok(offset), Ok(len)) = (
            self.is_temporary,
            self.offset.try_into(),
            self.len.try_into(),
        ) {
            let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
            let _freed_with_the_file = fallocate(&*self.file, flags, offset, len);
        }
    }
}

impl Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<Extent> {
        let file = match &self.file {
            Some(file) if Arc::strong_count(file) > 1 => file,
            _ => {
                self.end = 0;
                self.file.insert(Arc::new(tempfile::tempfile()?))
            }
        };
        let offset = self.end;
        file.write_all_at(bytes, offset)?;
        self.end += bytes.len() as u64;
        Ok(Extent {
            file: Arc::clone(file),
            offset,
            len: bytes.len(),
            is_temporary: true,
        })
    }
}

impl ResultBody {
    /// Its size in bytes.
    pub const fn len(&self) -> u64 {
        self.len
    }

    /// Whether it has no bytes.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds a part in memory.
    pub fn push(&mut self, part: Bytes) {
        if !part.is_empty() {
            self.len += part.len() as u64;
            self.parts.reserve_exact(1);
            self.parts.push(ResultPart::Memory(part));
        }
    }

    pub(super) fn push_extent(&mut self, extent: Extent) {
        self.len += extent.len as u64;
        self.parts.push(ResultPart::Disk(extent));
    }

    pub(crate) fn push_to_disk(
        &mut self,
        part: &[u8],
        spool: &mut Spool,
    ) -> Result<(), SpoolError> {
        spool
            .write(part)
            .map(|extent| self.push_extent(extent))
            .map_err(SpoolError)
    }

    /// Prepares it for a long wait, and returns the memory that it then takes. A part in memory
    /// shares the buffer of a whole frame, so it is copied, or moved to `spool`.
    ///
    /// # Errors
    /// The spool cannot be written.
    pub fn detach(&mut self, mut spool: Option<&mut Spool>) -> Result<usize, SpoolError> {
        let mut len = 0;
        for part in &mut self.parts {
            if let ResultPart::Memory(bytes) = part {
                *part = match &mut spool {
                    Some(spool) => ResultPart::Disk(spool.write(bytes).map_err(SpoolError)?),
                    None => {
                        len += bytes.len();
                        ResultPart::Memory(Bytes::copy_from_slice(bytes))
                    }
                };
            }
        }
        Ok(len)
    }

    /// Its parts in order.
    pub fn parts(&self) -> impl Iterator<Item = io::Result<Bytes>> {
        self.parts.iter().map(|part| match part {
            ResultPart::Memory(bytes) => Ok(bytes.clone()),
            ResultPart::Disk(Extent {
                file, offset, len, ..
            }) => {
                let mut bytes = vec![0; *len];
                file.read_exact_at(&mut bytes, *offset)
                    .map(|()| bytes.into())
            }
        })
    }

    /// The records of a command's result.
    pub fn records(&self) -> impl Iterator<Item = io::Result<JobRecord>> {
        self.parts().flat_map(|part| {
            let (records, error) = match part.and_then(|part| Ok(JobOutput::decode(part)?)) {
                Ok(output) => (output.records, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            records.into_iter().map(Ok).chain(error)
        })
    }
}
