//! A database file whose reads fail unless they return the bytes that were written. It blocks.
//!
//! redb has checksums, but verifies them only when it opens a file. Later it would copy a damaged
//! page into a new one, with a valid checksum, and send that to every replica. So the checksum of
//! each page is kept in memory, which takes a thousandth of the file's size.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

use allotment_client::disk::{DiskFaultKind, DiskMonitor, drop_cache};

use super::position::{HINT_LEN, HINT_OFFSET, Position};
use super::tree::BLOCK_LEN;

const PAGE_LEN: usize = 4096;
const PAGE_BYTES: u64 = PAGE_LEN as u64;

#[derive(Debug)]
pub(super) struct CheckedFile {
    file: File,
    disk: DiskMonitor,
    pages: RwLock<PageChecksums>,
    unsynced_len: AtomicU64,
    /// Another process may write to the file from then on.
    is_closed: AtomicBool,
}

/// The last page counts as filled with zeros.
#[derive(Debug, Default)]
struct PageChecksums {
    len: u64,
    sums: Vec<u32>,
}

fn page_index(offset: u64) -> usize {
    usize::try_from(offset / PAGE_BYTES).unwrap_or(usize::MAX)
}

/// Fills `out` from `offset`, with zeros beyond the end of the file.
fn read_padded(file: &File, offset: u64, out: &mut [u8]) -> io::Result<()> {
    let mut len = 0;
    while len < out.len() {
        match file.read_at(&mut out[len..], offset + len as u64)? {
            0 => break,
            read => len += read,
        }
    }
    out[len..].fill(0);
    Ok(())
}

/// The position that a file claims. It is zero if that cannot be read.
pub(super) fn read_hint(file: &File) -> Position {
    let mut hint = [0; HINT_LEN];
    let read = read_padded(file, HINT_OFFSET, &mut hint);
    read.map_or_else(|_| Position::default(), |()| Position::from_hint(&hint))
}

pub(super) fn open_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    options.mode(0o600).open(path)
}

impl PageChecksums {
    fn resize(&mut self, len: u64) {
        let n_pages = page_index(len.next_multiple_of(PAGE_BYTES));
        self.sums.resize(n_pages, crc32fast::hash(&[0; PAGE_LEN]));
        self.len = len;
    }
}

impl CheckedFile {
    /// Opens or creates the file, and takes its present contents as correct: the caller checks them
    /// with redb's checksums or against the leader's. `visit` gets each block, or `None` for one
    /// that the disk cannot read.
    pub(super) fn open(
        path: &Path,
        disk: &DiskMonitor,
        visit: &mut dyn FnMut(Option<&[u8]>),
    ) -> io::Result<Self> {
        let file = open_private(path)?;
        // After a failed sync, the cache can hold pages that the disk lacks.
        if disk.n_faults() > 0 {
            drop_cache(&file, 0, 0);
        }
        let (len, mut block) = (file.metadata()?.len(), vec![0; BLOCK_LEN]);
        let mut pages = PageChecksums::default();
        for offset in (0..len).step_by(BLOCK_LEN) {
            let is_read = read_padded(&file, offset, &mut block).is_ok();
            (pages.sums).extend(block.chunks(PAGE_LEN).map(crc32fast::hash));
            let rest = usize::try_from(len - offset).unwrap_or(usize::MAX);
            visit(is_read.then(|| &block[..rest.min(BLOCK_LEN)]));
        }
        pages.resize(len);
        Ok(Self {
            file,
            disk: disk.clone(),
            pages: RwLock::new(pages),
            unsynced_len: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
        })
    }

    pub(super) fn len(&self) -> u64 {
        self.pages
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .len
    }

    pub(super) fn hint(&self) -> Position {
        read_hint(&self.file)
    }

    /// Whether it has lost its name, so that the next start would not find what is written to it.
    pub(super) fn is_deleted(&self, path: &Path) -> bool {
        // Some network file systems count no links, so the inode decides.
        self.file.metadata().is_ok_and(|own| {
            own.nlink() == 0 && !path.metadata().is_ok_and(|it| it.ino() == own.ino())
        })
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let pages = self.pages.read().unwrap_or_else(PoisonError::into_inner);
        if offset.saturating_add(out.len() as u64) > pages.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if offset.is_multiple_of(PAGE_BYTES) && out.len().is_multiple_of(PAGE_LEN) {
            return self.read_pages(&pages, offset, out);
        }
        let (enclosing, skipped) = self.read_enclosing(&pages, offset, out.len())?;
        out.copy_from_slice(&enclosing[skipped..skipped + out.len()]);
        Ok(())
    }

    /// The block at `offset`. It is shorter at the end of the file.
    pub(super) fn read_block(&self, offset: u64) -> io::Result<Vec<u8>> {
        let pages = self.pages.read().unwrap_or_else(PoisonError::into_inner);
        let rest = usize::try_from(pages.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let (mut block, _) = self.read_enclosing(&pages, offset, rest.min(BLOCK_LEN))?;
        block.truncate(rest);
        Ok(block)
    }

    /// Checks the block at `offset` on the disk itself.
    pub(super) fn scrub_block(&self, offset: u64) -> io::Result<()> {
        drop_cache(&self.file, offset, BLOCK_LEN as u64);
        self.read_block(offset).map(drop)
    }

    pub(super) fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut pages = self.pages.write().unwrap_or_else(PoisonError::into_inner);
        let mut enclosing = None;
        if !offset.is_multiple_of(PAGE_BYTES) || !data.len().is_multiple_of(PAGE_LEN) {
            let (mut bytes, skipped) = self.read_enclosing(&pages, offset, data.len())?;
            bytes[skipped..skipped + data.len()].copy_from_slice(data);
            enclosing = Some(bytes);
        }
        self.watch(0, || self.file.write_all_at(data, offset))?;
        (self.unsynced_len).fetch_add(data.len() as u64, Ordering::Relaxed);
        let end = offset + data.len() as u64;
        if end > pages.len {
            pages.resize(end);
        }
        let written = enclosing.as_deref().unwrap_or(data).chunks(PAGE_LEN);
        let sums = pages.sums.iter_mut().skip(page_index(offset));
        (sums.zip(written)).for_each(|(sum, page)| *sum = crc32fast::hash(page));
        Ok(())
    }

    pub(super) fn set_len(&self, len: u64) -> io::Result<()> {
        let mut pages = self.pages.write().unwrap_or_else(PoisonError::into_inner);
        let mut last_sum = None;
        if len < pages.len && !len.is_multiple_of(PAGE_BYTES) {
            let (mut page, kept) = self.read_enclosing(&pages, len, 0)?;
            page[kept..].fill(0);
            last_sum = Some(crc32fast::hash(&page));
        }
        self.watch(0, || self.file.set_len(len))?;
        pages.resize(len);
        if let Some((stored, sum)) = pages.sums.last_mut().zip(last_sum) {
            *stored = sum;
        }
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        let len = self.unsynced_len.swap(0, Ordering::Relaxed);
        self.watch(len, || self.file.sync_data())
    }

    /// Reports an operation that fails or takes too long.
    fn watch(&self, len: u64, operation: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _in_flight = self.disk.operation(len);
        operation().inspect_err(|error| self.disk.report_io(error))
    }

    /// The whole pages around a range, and the range's offset in them.
    fn read_enclosing(
        &self,
        pages: &PageChecksums,
        offset: u64,
        len: usize,
    ) -> io::Result<(Vec<u8>, usize)> {
        let skipped = (offset % PAGE_BYTES) as usize;
        let mut bytes = vec![0; (skipped + len).next_multiple_of(PAGE_LEN)];
        self.read_pages(pages, offset - skipped as u64, &mut bytes)?;
        Ok((bytes, skipped))
    }

    fn read_pages(&self, pages: &PageChecksums, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let problem = match read_padded(&self.file, offset, out) {
            Err(error) => format!("the database cannot be read at byte {offset}: {error}"),
            Ok(()) => {
                let sums = pages.sums.iter().skip(page_index(offset));
                let is_wrong = |(page, sum): (&[u8], &u32)| crc32fast::hash(page) != *sum;
                let Some(index) = out.chunks(PAGE_LEN).zip(sums).position(is_wrong) else {
                    return Ok(());
                };
                let at = offset + index as u64 * PAGE_BYTES;
                format!("the database has a wrong checksum at byte {at}")
            }
        };
        if !self.is_closed() {
            self.disk.report(DiskFaultKind::Damaged, &problem);
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_behaves_like_a_file_until_any_byte_changes_underneath() {
        for seed in 0..40 {
            let (directory, mut rng) =
                (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(seed));
            let (path, disk) = (
                directory.path().join("db"),
                DiskMonitor::new(directory.path()),
            );
            let mut model = vec![3; rng.usize(..9000)];
            std::fs::write(&path, &model).unwrap();
            let file = CheckedFile::open(&path, &disk, &mut |_| {}).unwrap();
            for _ in 0..30 {
                let unit = [1, PAGE_LEN][rng.usize(..2)];
                let [offset, len] = [(); 2].map(|()| rng.usize(unit..20_000) / unit * unit);
                if rng.u8(..4) == 0 {
                    file.set_len(len as u64).unwrap();
                    model.resize(len, 0);
                } else {
                    let data = vec![rng.u8(..); len];
                    file.write(offset as u64, &data).unwrap();
                    model.resize(model.len().max(offset + len), 0);
                    model[offset..offset + len].copy_from_slice(&data);
                }
                assert_eq!(file.read_block(0).unwrap(), model, "seed {seed}");
            }
            assert_eq!(disk.fault(), None);
            let at = rng.usize(..model.len());
            model[at] ^= 1 << rng.u8(..8);
            std::fs::write(&path, &model).unwrap();
            assert!(file.read(at as u64, &mut [0]).is_err(), "seed {seed}");
            assert_eq!(disk.fault().unwrap().kind, DiskFaultKind::Damaged);
        }
    }
}
