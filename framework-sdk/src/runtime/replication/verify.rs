//! Checks a database file without changing it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Mutex;

use super::error::ReplicationError;
use super::lock;

const PAGE_LEN: usize = 4096;
const CACHE_LEN: usize = 8 << 20;

/// Opens a redb database as a new leader would, and verifies the checksum of every page in use. It
/// only reads the file. Blocks.
///
/// # Errors
/// The file cannot be read, or is damaged.
pub fn verify_database(path: &Path) -> Result<(), ReplicationError> {
    let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
    let (len, file) = opened.map_err(ReplicationError::io("read", path))?;
    if len == 0 {
        return Err(ReplicationError::DamagedDatabase("it is empty".to_owned()));
    }
    let overlay = Overlay {
        len,
        file_len: len,
        pages: BTreeMap::new(),
    };
    let mut builder = redb::Builder::new();
    builder.set_cache_size(CACHE_LEN);
    builder.set_check_integrity_on_open(true);
    let opened = builder.create_with_backend(OverlayBackend(file, Mutex::new(overlay)));
    (opened.map(drop)).map_err(|error| ReplicationError::DamagedDatabase(error.to_string()))
}

/// Keeps the few writes of redb's recovery in memory.
#[derive(Debug)]
struct OverlayBackend(File, Mutex<Overlay>);

#[derive(Debug)]
struct Overlay {
    len: u64,
    /// How much of the file has not been cut off.
    file_len: u64,
    pages: BTreeMap<u64, Vec<u8>>,
}

/// Splits a range at the pages' ends. Yields each page's offset, and the part's start and length.
fn parts(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, usize)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = offset + done as u64;
        let skipped = usize::try_from(at % PAGE_LEN as u64).ok()?;
        let part = (PAGE_LEN - skipped).min(len - done);
        done += part;
        (part > 0).then_some((at - skipped as u64, skipped, part))
    })
}

impl OverlayBackend {
    fn page(&self, overlay: &Overlay, offset: u64) -> io::Result<Vec<u8>> {
        if let Some(page) = overlay.pages.get(&offset) {
            return Ok(page.clone());
        }
        let mut page = vec![0; PAGE_LEN];
        let stored = usize::try_from(overlay.file_len.saturating_sub(offset));
        let stored = stored.unwrap_or(PAGE_LEN).min(PAGE_LEN);
        self.0.read_exact_at(&mut page[..stored], offset)?;
        Ok(page)
    }
}

impl redb::StorageBackend for OverlayBackend {
    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.1).len)
    }

    fn read(&self, offset: u64, mut out: &mut [u8]) -> io::Result<()> {
        let overlay = lock(&self.1);
        if offset.saturating_add(out.len() as u64) > overlay.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        for (page, skipped, len) in parts(offset, out.len()) {
            let part;
            (part, out) = out.split_at_mut(len);
            part.copy_from_slice(&self.page(&overlay, page)?[skipped..skipped + len]);
        }
        Ok(())
    }

    fn write(&self, offset: u64, mut data: &[u8]) -> io::Result<()> {
        let mut overlay = lock(&self.1);
        for (page, skipped, len) in parts(offset, data.len()) {
            let (mut bytes, part) = (self.page(&overlay, page)?, &data[..len]);
            bytes[skipped..skipped + len].copy_from_slice(part);
            overlay.pages.insert(page, bytes);
            data = &data[len..];
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut overlay = lock(&self.1);
        overlay.pages.retain(|offset, _| *offset < len);
        (overlay.len, overlay.file_len) = (len, overlay.file_len.min(len));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}
