//! Follows a growing file in a sandbox, across log rotations.
//!
//! An init rotates a long `stdout` to `stdout.1`, the previous `stdout.1` to `stdout.2`, and so on,
//! and continues in a new file (`agent/containerizer/src/init/logs.rs`). A reader keeps its file
//! open, so it loses nothing when the file is renamed. It looks for the successor only at the
//! end of the file. Once a successor exists, nothing more is written to the older file.

use std::fs::File;
use std::io::{self, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_containerizer::log_index::file_number;
use allotment_proto::allot::SandboxChunk;
use allotment_types::ExponentialBackoff;
use allotment_types::{FrameworkId, TaskId};
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;
use tonic::{Code, Status};

use super::files::{SandboxService, open_file};
use super::query::AgentQuery;

const CHUNK_LEN: usize = 64 * 1024;
/// The polling intervals for non-interactive readers.
pub(super) const POLL: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(5), Duration::from_millis(200));
/// The most rotated files that the log limits allow (`core/logs.rs`).
pub(super) const ROTATED_FILES_MAX: u32 = 1000;

/// A byte position in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FilePosition {
    /// The file's [`file_number`]. `None` means the file that currently has the name.
    pub(super) file: Option<u64>,
    pub(super) offset: u64,
}

/// One request to read a sandbox file.
#[derive(Debug)]
pub(super) struct SandboxFileReader {
    pub(super) files: SandboxService,
    pub(super) framework: FrameworkId,
    pub(super) task: TaskId,
    pub(super) path: String,
    /// The number of bytes left to read.
    pub(super) bytes_left: u64,
    pub(super) follow: bool,
    pub(super) poll_intervals: ExponentialBackoff,
}

/// A file that is being read.
#[derive(Debug)]
pub(super) struct OpenSandboxFile {
    sandbox: PathBuf,
    file: tokio::fs::File,
    number: u64,
    /// The offset at which reading started.
    begin: u64,
    offset: u64,
    /// Data before this point may have been lost.
    gap: bool,
}

/// A file found by its number, or the closest remaining successor.
#[derive(Debug)]
pub(super) struct LocatedFile {
    pub(super) file: File,
    pub(super) number: u64,
    pub(super) gap: bool,
}

impl SandboxFileReader {
    /// Opens the file; a follower of a live task waits for it to appear.
    pub(super) async fn open(&self, from: FilePosition) -> Result<OpenSandboxFile, Status> {
        let mut wait = self.poll_intervals.first;
        loop {
            // Checked first: a file that is missing after the task has ended will never appear.
            let live = self.follow && self.is_live().await;
            match self.try_open(from).await {
                Err(status) if live && status.code() == Code::NotFound => {
                    tokio::time::sleep(wait).await;
                    wait = self.poll_intervals.after(wait);
                }
                other => return other,
            }
        }
    }

    /// Opens the current file, to read only data written from now on.
    pub(super) async fn open_at_end(&self) -> Result<OpenSandboxFile, Status> {
        let begin = FilePosition {
            file: None,
            offset: 0,
        };
        let mut opened = self.try_open(begin).await?;
        let end = opened
            .file
            .seek(SeekFrom::End(0))
            .await
            .map_err(read_error)?;
        (opened.begin, opened.offset) = (end, end);
        Ok(opened)
    }

    async fn try_open(&self, from: FilePosition) -> Result<OpenSandboxFile, Status> {
        let sandbox = self.files.sandbox_of(&self.framework, &self.task).await?;
        let path = self.path.clone();
        let requested = from.file.filter(|_| self.follow);
        let directory = sandbox.clone();
        let found = blocking(move || match requested {
            Some(requested) => find(&directory, &path, requested),
            None => LocatedFile::current(&directory, &path),
        });
        let LocatedFile { file, number, gap } = found.await?;
        let mut file = tokio::fs::File::from_std(file);
        let offset = if gap { 0 } else { from.offset };
        file.seek(SeekFrom::Start(offset))
            .await
            .map_err(read_error)?;
        Ok(OpenSandboxFile {
            sandbox,
            file,
            number,
            begin: offset,
            offset,
            gap,
        })
    }

    /// Sends the existing data to `chunks`, and with `follow` also data written later.
    pub(super) async fn run(
        mut self,
        mut opened: OpenSandboxFile,
        chunks: &mpsc::Sender<Result<SandboxChunk, Status>>,
    ) -> Result<(), Status> {
        let mut ended = self.follow.then(|| self.when_ended());
        let mut wait = self.poll_intervals.first;
        loop {
            // Whether the task had ended before the file was read to its end.
            let has_ended = match &mut ended {
                None => true,
                Some(ended) => {
                    !matches!(ended.try_recv(), Err(oneshot::error::TryRecvError::Empty))
                }
            };
            loop {
                let before = opened.offset;
                if !self.send_rest(&mut opened, chunks).await? {
                    return Ok(());
                }
                if opened.offset > before {
                    wait = self.poll_intervals.first;
                }
                if !self.follow || self.bytes_left == 0 {
                    break;
                }
                let Some(next) = self.successor(&opened).await? else {
                    if opened.rewind_if_truncated().await? {
                        continue;
                    }
                    break;
                };
                // Read data written after the last read but before the successor was created.
                if !self.send_rest(&mut opened, chunks).await? {
                    return Ok(());
                }
                opened = next;
            }
            if has_ended || self.bytes_left == 0 || chunks.is_closed() {
                return Ok(());
            }
            if let Some(ended) = &mut ended {
                tokio::select! {
                    _ = &mut *ended => {}
                    () = chunks.closed() => return Ok(()),
                    () = tokio::time::sleep(wait) => wait = self.poll_intervals.after(wait),
                }
            }
        }
    }

    /// Sends the rest of a file. Returns false if the receiver was dropped.
    async fn send_rest(
        &mut self,
        opened: &mut OpenSandboxFile,
        chunks: &mpsc::Sender<Result<SandboxChunk, Status>>,
    ) -> Result<bool, Status> {
        loop {
            let len = usize::try_from(self.bytes_left)
                .unwrap_or(usize::MAX)
                .min(CHUNK_LEN);
            let mut data = vec![0; len];
            let n = opened.file.read(&mut data).await.map_err(read_error)?;
            if n == 0 {
                return Ok(true);
            }
            data.truncate(n);
            let chunk = SandboxChunk {
                offset: opened.offset,
                data: data.into(),
                file: self.follow.then_some(opened.number),
                gap: std::mem::take(&mut opened.gap).then_some(true),
            };
            opened.offset += n as u64;
            self.bytes_left -= n as u64;
            if chunks.send(Ok(chunk)).await.is_err() {
                return Ok(false);
            }
        }
    }

    /// The file that is to be read after this one; `None` while this one is being written.
    async fn successor(&self, opened: &OpenSandboxFile) -> Result<Option<OpenSandboxFile>, Status> {
        let (sandbox, path, number) = (opened.sandbox.clone(), self.path.clone(), opened.number);
        let found = blocking(move || successor(&sandbox, &path, number)).await?;
        Ok(
            found.map(|LocatedFile { file, number, gap }| OpenSandboxFile {
                sandbox: opened.sandbox.clone(),
                file: tokio::fs::File::from_std(file),
                number,
                begin: 0,
                offset: 0,
                gap,
            }),
        )
    }

    pub(super) async fn is_live(&self) -> bool {
        let (reply, answer) = oneshot::channel();
        let query = AgentQuery::IsLive {
            framework: self.framework.clone(),
            task: self.task.clone(),
            reply,
        };
        let _ = self.files.queries.send(query).await;
        answer.await.unwrap_or(false)
    }

    /// Resolves when the task has no processes left, or the agent stops.
    pub(super) fn when_ended(&self) -> oneshot::Receiver<()> {
        let (reply, answer) = oneshot::channel();
        let query = AgentQuery::Ended {
            framework: self.framework.clone(),
            task: self.task.clone(),
            reply,
        };
        let queries = self.files.queries.clone();
        tokio::spawn(async move {
            let _ = queries.send(query).await;
        });
        answer
    }
}

impl OpenSandboxFile {
    /// Restarts from the beginning if data that was already read has been truncated. Returns
    /// whether it did.
    async fn rewind_if_truncated(&mut self) -> Result<bool, Status> {
        let len = self.file.metadata().await.map_err(read_error)?.len();
        let cut = self.offset > self.begin && len < self.offset;
        if cut {
            self.file.rewind().await.map_err(read_error)?;
            (self.begin, self.offset, self.gap) = (0, 0, true);
        }
        Ok(cut)
    }
}

impl LocatedFile {
    pub(super) fn current(sandbox: &Path, path: &str) -> Result<Self, Status> {
        let file = open_file(sandbox, path)?;
        let metadata = file
            .metadata()
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok(Self {
            number: file_number(&metadata),
            file,
            gap: false,
        })
    }

    /// Opens the rotated file with suffix `n`; `None` if it does not exist.
    pub(super) fn rotated(sandbox: &Path, path: &str, n: u32) -> Option<Self> {
        Self::current(sandbox, &format!("{path}.{n}")).ok()
    }
}

/// The file with this number under its current name, or else its oldest remaining successor.
pub(super) fn find(sandbox: &Path, path: &str, wanted: u64) -> Result<LocatedFile, Status> {
    let current = LocatedFile::current(sandbox, path)?;
    if current.number == wanted {
        return Ok(current);
    }
    let mut oldest = current;
    let mut n_free = 0;
    for n in 1..=ROTATED_FILES_MAX {
        match LocatedFile::rotated(sandbox, path, n) {
            Some(found) if found.number == wanted => return Ok(found),
            Some(found) => {
                oldest = found;
                n_free = 0;
            }
            None if n_free == 1 => break,
            None => n_free += 1,
        }
    }
    oldest.gap = true;
    Ok(oldest)
}

/// The file that was created when the file with this number was rotated; `None` if it has not been
/// rotated.
///
/// Searches from newest to oldest. Rotation only increases suffixes, so the wanted file is always
/// ahead of the search, and the last file seen before it is its successor.
pub(super) fn successor(
    sandbox: &Path,
    path: &str,
    number: u64,
) -> Result<Option<LocatedFile>, Status> {
    let mut newer = match LocatedFile::current(sandbox, path) {
        // A rotation is in progress, or the task removed the file.
        Err(status) if status.code() == Code::NotFound => return Ok(None),
        other => other?,
    };
    if newer.number == number {
        return Ok(None);
    }
    // One name is unused during a rotation; two in a row mark the end.
    let (mut n_free, mut n_kept) = (0, 0);
    for n in 1..=ROTATED_FILES_MAX {
        match LocatedFile::rotated(sandbox, path, n) {
            Some(rotated) if rotated.number == number => return Ok(Some(newer)),
            Some(rotated) => {
                newer = rotated;
                n_free = 0;
                n_kept += 1;
            }
            None if n_free == 1 => break,
            None => n_free += 1,
        }
    }
    // The file was deleted, or rotated files are not kept, so the oldest remaining file is next. If
    // none are kept, a gap cannot be detected.
    newer.gap = n_kept > 0;
    Ok(Some(newer))
}

pub(super) fn read_error(error: io::Error) -> Status {
    Status::internal(format!("cannot read the file: {error}"))
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    spawn_blocking(work)
        .await
        .map_err(|error| Status::internal(error.to_string()))?
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Rotates files as an init does.
    fn rotate(directory: &Path, files_max: u32) {
        for n in (1..files_max).rev() {
            let name = |n| directory.join(format!("stdout.{n}"));
            let _ = fs::rename(name(n), name(n + 1));
        }
        fs::rename(directory.join("stdout"), directory.join("stdout.1")).unwrap();
        fs::write(directory.join("stdout"), "").unwrap();
    }

    fn number_of(path: &Path) -> u64 {
        file_number(&fs::metadata(path).unwrap())
    }

    #[test]
    fn the_successor_is_found_after_any_number_of_rotations() {
        let sandbox = tempfile::tempdir().unwrap();
        let directory = sandbox.path();
        let mut numbers = Vec::new();
        fs::write(directory.join("stdout"), "").unwrap();
        for _ in 0..5 {
            numbers.push(number_of(&directory.join("stdout")));
            rotate(directory, 3);
        }
        numbers.push(number_of(&directory.join("stdout")));
        let next = |n: usize| successor(directory, "stdout", numbers[n]).unwrap();
        for n in 2..5 {
            let next = next(n).unwrap();
            assert_eq!((next.number, next.gap), (numbers[n + 1], false), "{n}");
            assert_eq!(
                find(directory, "stdout", numbers[n]).unwrap().number,
                numbers[n]
            );
        }
        assert!(next(5).is_none());
        // After a deletion, reading continues with the oldest remaining file and reports a gap.
        let next = next(0).unwrap();
        assert_eq!((next.number, next.gap), (numbers[2], true));
        let found = find(directory, "stdout", numbers[0]).unwrap();
        assert_eq!((found.number, found.gap), (numbers[2], true));
    }

    #[test]
    fn a_file_that_is_not_kept_is_followed_by_the_new_one() {
        let sandbox = tempfile::tempdir().unwrap();
        let path = sandbox.path().join("stdout");
        fs::write(&path, "").unwrap();
        let held = File::open(&path).unwrap();
        let old = file_number(&held.metadata().unwrap());
        fs::remove_file(&path).unwrap();
        assert!(successor(sandbox.path(), "stdout", old).unwrap().is_none());
        fs::write(&path, "").unwrap();
        let next = successor(sandbox.path(), "stdout", old).unwrap().unwrap();
        assert_eq!((next.number, next.gap), (number_of(&path), false));
    }
}
