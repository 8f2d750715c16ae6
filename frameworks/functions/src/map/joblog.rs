//! The record of a map's finished items, from which it resumes.
//!
//! The job log has GNU parallel's columns, and decides which items are done. `LOG.results` has their
//! output: after a header line, frames of a kind, a length and a CRC-32, and then that many bytes. The
//! parts of a result come first, and then a frame with its key, its exit code and the names of its first
//! files. Both files only grow, except that the kind of that frame changes when the result is printed.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};

use super::body::{Extent, ResultBody};
use crate::job::JobExit;

const COLUMNS: &str = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n";
const HEADER: &[u8] = b"allot map results 1\n";
const PART: u8 = b'D';
const UNPRINTED: u8 = b'U';
const PRINTED: u8 = b'P';
const FRAME_HEAD_LEN: u64 = 9;
const FRAME_LEN_MAX: u32 = 8 * 1024 * 1024;

/// Identifies an item by its command, so that a resumed map may have other inputs or another order.
type CommandKey = [u8; 16];

fn key(command: &[u8]) -> CommandKey {
    let digest = ring::digest::digest(&ring::digest::SHA256, command);
    digest.as_ref().first_chunk().copied().unwrap_or_default()
}

/// A command in one line. As in GNU parallel, a NUL byte stands for a line break.
fn one_line(command: &[u8]) -> Vec<u8> {
    command
        .iter()
        .map(|byte| if *byte == b'\n' { 0 } else { *byte })
        .collect()
}

/// Where an item's output is in the results file. A job log from GNU parallel has no output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredAt(Option<std::num::NonZeroU64>);

/// The items that earlier runs have finished.
#[derive(Debug, Default)]
pub struct FinishedItems {
    /// Sorted. The flag is false once the item is taken.
    items: Vec<(CommandKey, bool, StoredAt)>,
}

impl FinishedItems {
    /// Takes one finished item with this command.
    pub fn take(&mut self, command: &[u8]) -> Option<StoredAt> {
        if self.items.is_empty() {
            return None;
        }
        let wanted = (key(&one_line(command)), true);
        let at = self.items.partition_point(|it| (it.0, it.1) < wanted);
        let item = self.items.get_mut(at).filter(|it| it.0 == wanted.0)?;
        item.1 = false;
        Some(item.2)
    }
}

/// A result in the results file.
#[derive(Debug)]
#[non_exhaustive]
pub struct StoredResult {
    /// Its output.
    pub body: ResultBody,
    /// Its command's exit code.
    pub code: i32,
    /// For [`JobLog::mark_printed`], unless it is printed.
    pub unprinted: Option<PrintMark>,
}

/// The place that says whether a result is printed.
#[derive(Debug, Clone, Copy)]
pub struct PrintMark(u64);

/// One line of the job log.
#[derive(Debug)]
pub struct JobLogEntry<'a> {
    /// The item's number.
    pub number: u64,
    /// Its command.
    pub command: &'a [u8],
    /// The size of its input.
    pub sent_len: usize,
    /// How it ended.
    pub exit: &'a JobExit,
}

/// An open job log. It is locked against other maps.
#[derive(Debug)]
pub struct JobLog {
    path: PathBuf,
    log: File,
    results: Arc<File>,
    results_len: u64,
    /// The data for the next [`Self::flush`].
    lines: Vec<u8>,
    frames: Vec<u8>,
}

impl JobLog {
    /// Opens or creates the log. Unless it is `continued`, its contents are deleted. Also returns the
    /// items whose exit code `is_success`.
    ///
    /// # Errors
    /// It cannot be written, is in use, or is no job log.
    pub fn open(
        path: &Path,
        is_continued: bool,
        is_success: impl Fn(i32) -> bool,
    ) -> anyhow::Result<(Self, FinishedItems)> {
        let mut options = File::options();
        options.read(true).create(true).mode(0o666);
        let unwritable = |path: &Path| format!("cannot write {}", path.display());
        let log = options
            .clone()
            .append(true)
            .open(path)
            .with_context(|| unwritable(path))?;
        ensure!(
            log.metadata()?.is_file(),
            "the job log {} is not a regular file; name one",
            path.display()
        );
        ensure!(
            !matches!(log.try_lock(), Err(std::fs::TryLockError::WouldBlock)),
            "another map is using the job log {}; wait for it, or name another file",
            path.display()
        );
        let mut results_path = path.to_owned();
        results_path.as_mut_os_string().push(".results");
        let mut this = Self {
            path: path.to_owned(),
            results: Arc::new(
                options
                    .write(true)
                    .open(&results_path)
                    .with_context(|| unwritable(&results_path))?,
            ),
            log,
            results_len: 0,
            lines: Vec::new(),
            frames: Vec::new(),
        };
        let (mut finished, mut log_len) = (FinishedItems::default(), 0);
        if is_continued {
            let (done, len) = this.read_log(is_success)?;
            (finished.items, log_len) = (this.read_results(done)?, len);
        }
        // The log's time says when an item last ran.
        if this.log.metadata()?.len() != log_len {
            this.log.set_len(log_len)?;
        }
        this.results.set_len(this.results_len)?;
        this.lines.extend(COLUMNS.bytes().filter(|_| log_len == 0));
        this.frames
            .extend(HEADER.iter().filter(|_| this.results_len == 0));
        this.sync()?;
        File::open(std::path::absolute(path)?.parent().unwrap_or(path))?.sync_all()?;
        Ok((this, finished))
    }

    /// The sorted keys of the items that have succeeded, and the length of the complete lines.
    fn read_log(&self, is_success: impl Fn(i32) -> bool) -> anyhow::Result<(Vec<CommandKey>, u64)> {
        let (mut reader, mut line) = (BufReader::new(&self.log), Vec::new());
        let (mut done, mut len) = (Vec::new(), 0);
        while reader.read_until(b'\n', &mut line)? > 0 {
            let text = line
                .strip_suffix(b"\n")
                .map(|it| it.strip_suffix(b"\r").unwrap_or(it));
            let start = line
                .strip_prefix("\u{feff}".as_bytes())
                .unwrap_or(&line)
                .trim_ascii_end();
            ensure!(
                len > 0 || COLUMNS.as_bytes().starts_with(start) || line.iter().all(|it| *it == 0),
                "{} is not a job log, because it lacks the header line; name another file",
                self.path.display()
            );
            let Some(text) = text else { break };
            let number = |field: &[u8]| str::from_utf8(field).ok()?.trim().parse::<i32>().ok();
            if let [_, _, _, _, _, _, code, signal, command] =
                Vec::from_iter(text.splitn(9, |it| *it == b'\t'))[..]
                && number(signal) == Some(0)
                && number(code).is_some_and(&is_success)
            {
                done.push(key(command));
            }
            len += line.len() as u64;
            line.clear();
        }
        done.sort_unstable();
        Ok((done, len))
    }

    /// Joins the items that are `done` with their latest output. One without it runs again.
    fn read_results(
        &mut self,
        done: Vec<CommandKey>,
    ) -> io::Result<Vec<(CommandKey, bool, StoredAt)>> {
        let (mut reader, mut data) = (BufReader::new(&*self.results), vec![0; HEADER.len()]);
        reader.rewind()?;
        if self.results.metadata()?.len() == 0 {
            // Later runs must find these too.
            self.frames.extend(HEADER);
            self.results_len = HEADER.len() as u64;
            self.results
                .write_all_at(&std::mem::take(&mut self.frames), 0)?;
            for key in &done {
                self.add_frame(PRINTED, &[&key[..], &[0; 4]].concat());
            }
            self.flush_frames()?;
            return Ok(done
                .into_iter()
                .map(|key| (key, true, StoredAt(None)))
                .collect());
        }
        if reader.read_exact(&mut data).is_err() || data != HEADER {
            return Ok(Vec::new());
        }
        let (mut stored, mut end) = (Vec::new(), HEADER.len() as u64);
        self.results_len = end;
        while let Some(kind) = read_frame(&mut reader, &mut data) {
            end += FRAME_HEAD_LEN + data.len() as u64;
            if let Some(key) = data.first_chunk().filter(|_| kind != PART) {
                stored.push((*key, true, StoredAt(self.results_len.try_into().ok())));
                self.results_len = end;
            }
        }
        stored.sort_unstable();
        // For each key, the last as many results as the log has lines.
        let mut done = done.into_iter().rev().peekable();
        stored.reverse();
        stored.retain(|(key, ..)| {
            while done.next_if(|it| it > key).is_some() {}
            done.next_if_eq(key).is_some()
        });
        stored.reverse();
        Ok(stored)
    }

    /// Reads an earlier run's result.
    ///
    /// # Errors
    /// The results file cannot be read.
    pub fn stored(&self, at: StoredAt) -> io::Result<StoredResult> {
        let mut result = StoredResult {
            body: ResultBody::default(),
            code: 0,
            unprinted: None,
        };
        let mut offset = at.0.map(u64::from);
        while let Some(start) = offset {
            let mut head = [0; 5];
            self.results.read_exact_at(&mut head, start)?;
            let [kind, len @ ..] = head;
            let (data, len) = (start + FRAME_HEAD_LEN, u32::from_le_bytes(len));
            offset = (kind == PART).then_some(data + u64::from(len));
            if kind == PART {
                let file = Arc::clone(&self.results);
                result.body.push_extent(Extent {
                    file,
                    offset: data,
                    len: len as usize,
                    is_temporary: false,
                });
            } else {
                let mut frame = vec![0; len as usize];
                self.results.read_exact_at(&mut frame, data)?;
                let rest = frame.get(size_of::<CommandKey>()..);
                let (code, written) = rest
                    .and_then(<[u8]>::split_first_chunk)
                    .ok_or(io::ErrorKind::InvalidData)?;
                (result.code, result.body.written) = (i32::from_le_bytes(*code), written.to_vec());
                result.unprinted = (kind == UNPRINTED).then_some(PrintMark(start));
            }
        }
        Ok(result)
    }

    fn add_frame(&mut self, kind: u8, data: &[u8]) {
        self.frames.push(kind);
        self.frames
            .extend(u32::try_from(data.len()).unwrap_or(u32::MAX).to_le_bytes());
        self.frames.extend(crc32fast::hash(data).to_le_bytes());
        self.frames.extend(data);
    }

    fn flush_frames(&mut self) -> io::Result<()> {
        self.results.write_all_at(&self.frames, self.results_len)?;
        self.results_len += self.frames.len() as u64;
        self.frames.clear();
        Ok(())
    }

    /// Adds a finished item. The output of a failed one is not kept, because it runs again.
    ///
    /// # Errors
    /// The results file cannot be written.
    pub fn add(
        &mut self,
        entry: &JobLogEntry<'_>,
        body: &ResultBody,
        is_success: bool,
    ) -> anyhow::Result<Option<PrintMark>> {
        let (
            JobLogEntry {
                number,
                sent_len,
                exit,
                ..
            },
            command,
        ) = (entry, one_line(entry.command));
        let (started, seconds) = (exit.started_millis as f64 / 1e3, exit.millis as f64 / 1e3);
        let host = if exit.host.is_empty() {
            ":".to_owned()
        } else {
            exit.host.replace(char::is_control, " ")
        };
        let (code, signal) = (if exit.is_timed_out { -1 } else { exit.code }, exit.signal);
        write!(
            self.lines,
            "{number}\t{host}\t{started:.3}\t{seconds:10.3}\t{sent_len}\t{}\t{code}\t{signal}\t",
            body.len()
        )?;
        self.lines.extend(command.iter().chain(b"\n"));
        if !is_success {
            return Ok(None);
        }
        for part in body.parts() {
            self.add_frame(PART, &part?);
            if self.frames.len() > crate::link::BATCH_LEN {
                self.flush_frames().with_context(|| self.unwritable())?;
            }
        }
        let mark = PrintMark(self.results_len + self.frames.len() as u64);
        self.add_frame(
            UNPRINTED,
            &[&key(&command)[..], &code.to_le_bytes(), &body.written].concat(),
        );
        Ok(Some(mark))
    }

    fn unwritable(&self) -> String {
        format!(
            "cannot write the job log {} or its results",
            self.path.display()
        )
    }

    /// Writes what was added.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn flush(&mut self) -> anyhow::Result<()> {
        let lines = std::mem::take(&mut self.lines);
        (self
            .flush_frames()
            .and_then(|()| self.log.write_all(&lines)))
        .with_context(|| self.unwritable())
    }

    /// Records that a result, which was flushed, has been printed.
    ///
    /// # Errors
    /// The results file cannot be written.
    pub fn mark_printed(&self, mark: PrintMark) -> anyhow::Result<()> {
        self.results
            .write_all_at(&[PRINTED], mark.0)
            .with_context(|| self.unwritable())
    }

    /// Makes everything so far survive a power failure.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn sync(&mut self) -> anyhow::Result<()> {
        self.flush()?;
        (self.results.sync_data().and_then(|()| self.log.sync_data()))
            .with_context(|| self.unwritable())
    }
}

/// Reads a frame into `data`, and returns its kind. `None` at the end, and for a damaged one.
fn read_frame(reader: &mut impl io::Read, data: &mut Vec<u8>) -> Option<u8> {
    let (mut kind, mut numbers) = ([0], [[0; 4]; 2]);
    reader.read_exact(&mut kind).ok()?;
    reader.read_exact(numbers.as_flattened_mut()).ok()?;
    let [len, checksum] = numbers.map(u32::from_le_bytes);
    let kind = Some(kind[0])
        .filter(|it| [PART, UNPRINTED, PRINTED].contains(it) && len <= FRAME_LEN_MAX)?;
    data.resize(len as usize, 0);
    reader.read_exact(data).ok()?;
    (crc32fast::hash(data) == checksum).then_some(kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMANDS: [(&str, i32); 4] =
        [("same", 0), ("fails", 2), ("two\nlines\t", 1), ("same", 0)];

    fn open(path: &Path, is_continued: bool) -> (JobLog, FinishedItems) {
        JobLog::open(path, is_continued, |code| code < 2).unwrap()
    }

    /// Runs what is missing, and returns how much that was. Each item prints its command.
    fn resume(path: &Path) -> usize {
        let ((mut log, mut finished), mut n_run) = (open(path, true), 0);
        for ((command, code), number) in COMMANDS.into_iter().zip(1..) {
            if let Some(at) = finished.take(command.as_bytes()) {
                let stored = log.stored(at).unwrap();
                let text = Vec::from_iter(stored.body.parts().map(Result::unwrap)).concat();
                assert_eq!((&text[..], stored.code), (command.as_bytes(), code));
                continue;
            }
            let (mut body, exit) = (
                ResultBody::default(),
                JobExit {
                    code,
                    ..JobExit::default()
                },
            );
            body.push(command.into());
            let entry = JobLogEntry {
                number,
                command: command.as_bytes(),
                sent_len: 0,
                exit: &exit,
            };
            log.add(&entry, &body, code < 2).unwrap();
            n_run += 1;
        }
        log.flush().unwrap();
        n_run
    }

    #[test]
    fn a_log_that_is_cut_anywhere_resumes_with_the_right_output() {
        let directory = tempfile::tempdir_in("/dev/shm")
            .or_else(|_| tempfile::tempdir())
            .unwrap();
        let paths = ["log", "log.results"].map(|name| directory.path().join(name));
        assert_eq!(resume(&paths[0]), 4);
        let whole = paths.clone().map(|path| std::fs::read(path).unwrap());
        for cut in 0..2 {
            for len in 1..whole[cut].len() {
                std::fs::write(&paths[1 - cut], &whole[1 - cut]).unwrap();
                std::fs::write(&paths[cut], &whole[cut][..len]).unwrap();
                assert!(resume(&paths[0]) > 1, "file {cut} at {len}");
                assert_eq!(resume(&paths[0]), 1, "file {cut} at {len}");
            }
        }
    }

    #[test]
    fn a_log_without_results_is_believed_and_another_file_is_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        std::fs::write(
            &path,
            format!("{COLUMNS}1\t:\t1.0\t0.1\t0\t0\t0\t0\techo a\r\n"),
        )
        .unwrap();
        for _ in 0..2 {
            let (log, mut finished) = open(&path, true);
            assert!(
                log.stored(finished.take(b"echo a").unwrap())
                    .unwrap()
                    .unprinted
                    .is_none()
            );
            assert!(finished.take(b"echo a").is_none());
            assert!(JobLog::open(&path, false, |_| true).is_err());
        }
        std::fs::write(&path, "notes").unwrap();
        assert!(JobLog::open(&path, true, |_| true).is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"notes");
    }
}
