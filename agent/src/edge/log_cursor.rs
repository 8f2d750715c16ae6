//! Reads a task's stdout or stderr with its times, across rotations. Everything here blocks.
//!
//! The task owns these files and their indexes, so wrong contents only give wrong times.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use allotment_containerizer::clock;
use allotment_containerizer::log_index::{ENTRY_LEN, LogIndexEntry, index_name};
use allotment_proto::timed_logs::LogStart;
use allotment_types::Timestamp;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::files::open_file;
use super::follow::{LocatedFile, ROTATED_FILES_MAX, find, read_error, successor};

const CHUNK_LEN: u64 = 64 * 1024;
/// The most pieces that one read returns.
const PIECES_MAX: usize = 512;

/// Bytes that were written at one time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LogPiece {
    pub(super) time: Timestamp,
    pub(super) bytes: Vec<u8>,
    /// Present if output before it was deleted unread: the number of lines before it, if known.
    pub(super) gap: Option<Option<u64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogPosition {
    file: u64,
    offset: u64,
}

#[derive(Debug)]
pub(super) struct LogCursor {
    sandbox: PathBuf,
    name: String,
    current: LocatedFile,
    offset: u64,
    /// Modification times come from a coarser clock, and could otherwise go back.
    latest: Timestamp,
}

/// The index of one file, which may not exist.
struct LogIndex {
    file: Option<File>,
    len: u64,
}

impl LogIndex {
    fn open(sandbox: &Path, number: u64) -> Self {
        let file = open_file(sandbox, &index_name(number)).ok();
        let size = file.as_ref().and_then(|file| file.metadata().ok());
        let len = size.map_or(0, |size| size.len() / ENTRY_LEN as u64);
        Self { file, len }
    }

    fn get(&self, n: u64) -> Option<LogIndexEntry> {
        let (mut bytes, file) = ([0; ENTRY_LEN], self.file.as_ref()?);
        file.read_exact_at(&mut bytes, n * ENTRY_LEN as u64).ok()?;
        Some(LogIndexEntry::decode(bytes))
    }

    fn written(&self, n: u64) -> Option<(u64, Timestamp)> {
        match self.get(n)? {
            LogIndexEntry::Written { end, time } => Some((end, time)),
            LogIndexEntry::LinesBefore(_) => None,
        }
    }

    fn lines_before(&self) -> Option<u64> {
        match self.get(0)? {
            LogIndexEntry::LinesBefore(n_lines) => Some(n_lines),
            LogIndexEntry::Written { .. } => None,
        }
    }

    /// The number of the first entry for whose end and time `is_before` does not hold.
    fn partition_point(&self, is_before: impl Fn((u64, Timestamp)) -> bool) -> u64 {
        let (mut low, mut high) = (0, self.len);
        while low < high {
            let middle = low + (high - low) / 2;
            match self.written(middle).is_none_or(&is_before) {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        low
    }
}

fn read_at(file: &File, offset: u64, end: u64) -> Result<Vec<u8>, Status> {
    let len = end.saturating_sub(offset).min(CHUNK_LEN);
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(0)];
    let n_read = file.read_at(&mut bytes, offset).map_err(read_error)?;
    bytes.truncate(n_read);
    Ok(bytes)
}

/// A file's length and modification time.
fn stat(file: &File) -> Result<(u64, Timestamp), Status> {
    let metadata = file.metadata().map_err(read_error)?;
    let modified = metadata.modified().map_err(read_error)?;
    Ok((metadata.len(), clock::to_timestamp(modified)))
}

/// Searches backwards from `end` for the line end number `n_left`, and returns the offset after it.
/// Otherwise it lowers `n_left` by the line ends that it saw.
fn line_start(file: &File, mut end: u64, n_left: &mut u64) -> Result<Option<u64>, Status> {
    while end > 0 {
        let start = end.saturating_sub(CHUNK_LEN);
        for at in memchr::memrchr_iter(b'\n', &read_at(file, start, end)?) {
            *n_left -= 1;
            if *n_left == 0 {
                return Ok(Some(start + at as u64 + 1));
            }
        }
        end = start;
    }
    Ok(None)
}

/// The offset of the first line that began at `since` or later; `None` if the whole file did.
fn offset_since(
    sandbox: &Path,
    log: &LocatedFile,
    since: Timestamp,
) -> Result<Option<u64>, Status> {
    let (len, modified) = stat(&log.file)?;
    if modified < since {
        return Ok(Some(len));
    }
    let index = LogIndex::open(sandbox, log.number);
    let last_before = index
        .partition_point(|(_, time)| time < since)
        .checked_sub(1);
    let Some((end, _)) = last_before.and_then(|n| index.written(n)) else {
        return Ok(None);
    };
    let from = end.clamp(1, len.max(1)) - 1;
    let line_end = memchr::memchr(b'\n', &read_at(&log.file, from, len)?);
    Ok(Some(from + line_end.unwrap_or(0) as u64 + 1))
}

impl LogCursor {
    fn new(sandbox: &Path, name: &str, current: LocatedFile, offset: u64) -> Self {
        Self {
            sandbox: sandbox.to_owned(),
            name: name.to_owned(),
            current,
            offset,
            latest: Timestamp::ZERO,
        }
    }

    /// Opens a stream, searching from its newest file to its oldest for the start.
    pub(super) fn open(sandbox: &Path, name: &str, start: LogStart) -> Result<Self, Status> {
        let mut log = LocatedFile::current(sandbox, name)?;
        let (len, _) = stat(&log.file)?;
        if start.tail == Some(0) {
            return Ok(Self::new(sandbox, name, log, len));
        }
        // The last byte belongs to the last line, whether it is a line end or not.
        let (mut n_left, mut n_ignored) = (start.tail, 1);
        for older in 1..=ROTATED_FILES_MAX {
            let (len, _) = stat(&log.file)?;
            let by_tail = n_left
                .as_mut()
                .map(|n_left| line_start(&log.file, len.saturating_sub(n_ignored), n_left));
            n_ignored = n_ignored.saturating_sub(len);
            let by_time = start.since.map(|since| offset_since(sandbox, &log, since));
            let offsets = [
                by_tail.transpose()?.flatten(),
                by_time.transpose()?.flatten(),
            ];
            if let Some(offset) = offsets.into_iter().flatten().max() {
                return Ok(Self::new(sandbox, name, log, offset));
            }
            match LocatedFile::rotated(sandbox, name, older) {
                Some(rotated) => log = rotated,
                None => break,
            }
        }
        Ok(Self::new(sandbox, name, log, 0))
    }

    /// Continues at an earlier position, or at the first byte that the task wrote.
    pub(super) fn resume(
        sandbox: &Path,
        name: &str,
        at: Option<LogPosition>,
    ) -> Result<Self, Status> {
        let Some(LogPosition { file, offset }) = at else {
            let mut cursor = Self::open(sandbox, name, LogStart::default())?;
            let index = LogIndex::open(sandbox, cursor.current.number);
            cursor.current.gap = index.lines_before().is_some();
            return Ok(cursor);
        };
        let mut log = find(sandbox, name, file)?;
        // A container that restarts in its sandbox leaves this file.
        if log.gap
            && let Ok(previous) = LocatedFile::current(sandbox, &format!("{name}.previous"))
            && previous.number == file
        {
            log = previous;
        }
        let offset = if log.gap { 0 } else { offset };
        Ok(Self::new(sandbox, name, log, offset))
    }

    /// `None` while a gap is unreported, so that resuming reports it.
    pub(super) fn position(&self) -> Option<LogPosition> {
        (!self.current.gap).then_some(LogPosition {
            file: self.current.number,
            offset: self.offset,
        })
    }

    /// The next pieces. There are none at the end of the output so far.
    pub(super) fn read(&mut self) -> Result<Vec<LogPiece>, Status> {
        loop {
            let pieces = self.read_current()?;
            if !pieces.is_empty() {
                return Ok(pieces);
            }
            let Some(mut next) = successor(&self.sandbox, &self.name, self.current.number)? else {
                return Ok(pieces);
            };
            // The file may have grown until its successor was created.
            let pieces = self.read_current()?;
            if !pieces.is_empty() {
                return Ok(pieces);
            }
            next.gap |= self.current.gap;
            (self.current, self.offset) = (next, 0);
        }
    }

    fn read_current(&mut self) -> Result<Vec<LogPiece>, Status> {
        // An entry is written before the bytes that follow it, so the index is read afterwards.
        let (len, modified) = stat(&self.current.file)?;
        if len < self.offset {
            (self.offset, self.current.gap) = (0, true);
        }
        let bytes = read_at(&self.current.file, self.offset, len)?;
        if bytes.is_empty() {
            return Ok(Vec::new());
        }
        let index = LogIndex::open(&self.sandbox, self.current.number);
        let first = index.partition_point(|(end, _)| end <= self.offset);
        let (mut rest, mut pieces) = (bytes.as_slice(), Vec::new());
        for entry in (first..).take(PIECES_MAX) {
            let written = index.written(entry).filter(|(end, _)| *end > self.offset);
            let (end, time) = written.unwrap_or((u64::MAX, modified));
            let piece_len = usize::try_from(end - self.offset).unwrap_or(usize::MAX);
            let (piece, later) = rest.split_at(piece_len.min(rest.len()));
            self.latest = self.latest.max(time);
            self.offset += piece.len() as u64;
            pieces.push(LogPiece {
                time: self.latest,
                bytes: piece.to_vec(),
                gap: std::mem::take(&mut self.current.gap).then(|| index.lines_before()),
            });
            rest = later;
            if rest.is_empty() {
                break;
            }
        }
        Ok(pieces)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;
    use allotment_containerizer::log_index::file_number;

    /// Writes a file as an init does, from pieces with their times in seconds.
    fn write(sandbox: &Path, name: &str, pieces: &[(u64, &str)]) {
        let text: String = pieces.iter().map(|(_, text)| *text).collect();
        std::fs::write(sandbox.join(name), text).unwrap();
        let file = File::open(sandbox.join(name)).unwrap();
        let ((last, _), earlier) = pieces.split_last().unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_secs(*last))
            .unwrap();
        let (mut end, mut index) = (0, Vec::new());
        for (secs, text) in earlier {
            end += text.len() as u64;
            let time = Timestamp::from_secs(*secs);
            index.extend(LogIndexEntry::Written { end, time }.encode());
        }
        let name = index_name(file_number(&file.metadata().unwrap()));
        std::fs::write(sandbox.join(name), index).unwrap();
    }

    #[test]
    fn reading_starts_at_a_time_or_a_line_in_any_rotated_file() {
        let sandbox = tempfile::tempdir().unwrap();
        write(
            sandbox.path(),
            "stdout.1",
            &[(10, "a\nb"), (20, "b\nc\n"), (30, "d")],
        );
        write(sandbox.path(), "stdout", &[(30, "d\n"), (40, "e\n")]);
        let read = |since: Option<u64>, tail| {
            let mut start = LogStart::default();
            (start.since, start.tail) = (since.map(Timestamp::from_secs), tail);
            let mut cursor = LogCursor::open(sandbox.path(), "stdout", start).unwrap();
            let pieces =
                std::iter::from_fn(|| Some(cursor.read().unwrap()).filter(|it| !it.is_empty()));
            let text = |it: LogPiece| {
                format!(
                    "{}:{}",
                    it.time.as_millis() / 1000,
                    String::from_utf8(it.bytes).unwrap()
                )
            };
            pieces.flatten().map(text).collect::<String>()
        };
        assert_eq!(read(None, None), "10:a\nb20:b\nc\n30:d30:d\n40:e\n");
        assert_eq!(read(None, Some(99)), read(None, None));
        assert_eq!(read(None, Some(2)), "30:d30:d\n40:e\n");
        assert_eq!(read(Some(15), None), "20:c\n30:d30:d\n40:e\n");
        assert_eq!(read(Some(15), Some(1)), "40:e\n");
        assert_eq!(read(Some(35), Some(3)), "40:e\n");
        assert_eq!([read(Some(41), None), read(None, Some(0))], ["", ""]);
    }
}
