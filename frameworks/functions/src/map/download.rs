//! Writes the files that a command has created or changed into the user's directory.
//!
//! It deletes nothing, and keeps both versions where one would replace a result of the same map.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use nix::libc::{S_IFDIR, S_IFLNK, S_IFREG};
use prost::Message as _;
use tempfile::NamedTempFile;

use super::body::{ResultBody, Spool};
use crate::archive::enclosed;
use crate::job::{JobFile, JobOutput};

/// How the user's directory differs from what a command has left on its worker.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each message describes its variant")]
pub enum DownloadNote {
    #[error("{} was also written by another item, so this version is {}; put {{#}} into the name, or name the results with --return", .0.display(), .1.display())]
    Conflict(PathBuf, PathBuf),
    #[error("{} is unchanged, because its command failed; that command's version is {}", .0.display(), .1.display())]
    Failed(PathBuf, PathBuf),
    #[error("a command deleted its copy of {}, and yours stays; use --shared to work on your own files", .0.display())]
    NotDeleted(PathBuf),
    #[error("{} does not come back, because it is a special file or a link that replaces something or leads upwards; use --shared", .0.display())]
    Skipped(PathBuf),
}

/// The receiver of one map's files.
#[derive(Debug)]
pub struct Downloads {
    directory: PathBuf,
    /// When the map started, in nanoseconds since the Unix epoch.
    started: i128,
    /// Files are on disk before their command counts as finished.
    is_durable: bool,
    spool: Spool,
    /// The number that has written each file, and the file's change time then.
    writers: Option<BTreeMap<PathBuf, (u64, i128)>>,
    /// The caller takes these.
    pub notes: Vec<DownloadNote>,
}

fn is_same(a: &Path, b: &Path) -> io::Result<bool> {
    let (mut a, mut b) = (
        BufReader::new(File::open(a)?),
        BufReader::new(File::open(b)?),
    );
    loop {
        let (left, right) = (a.fill_buf()?, b.fill_buf()?);
        let len = left.len().min(right.len());
        if len == 0 || left[..len] != right[..len] {
            return Ok(left == right);
        }
        a.consume(len);
        b.consume(len);
    }
}

fn change_time(file: &fs::Metadata) -> i128 {
    i128::from(file.ctime()) * 1_000_000_000 + i128::from(file.ctime_nsec())
}

impl Downloads {
    /// For a map that starts now.
    pub fn new(directory: PathBuf, is_durable: bool) -> Self {
        Self {
            directory,
            started: allotment_framework_sdk::runtime::now().as_nanos().into(),
            is_durable,
            spool: Spool::default(),
            writers: None,
            notes: Vec::new(),
        }
    }

    /// Also keeps the files that have changed since this earlier time, in nanoseconds.
    pub fn keep_changes_since(&mut self, time: u64) {
        self.started = self.started.min(time.into());
    }

    /// Lets a result replace an unedited one with its own number, which then stands for a worker.
    pub(crate) fn replace_own_versions(&mut self) {
        self.writers = Some(BTreeMap::new());
    }

    /// Writes the files in a command's result, and returns the rest of it. Those of an `is_whole`
    /// result are complete.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn extract(
        &mut self,
        body: ResultBody,
        (number, is_success): (u64, bool),
        is_whole: bool,
    ) -> anyhow::Result<ResultBody> {
        if !body
            .records()
            .any(|it| it.is_ok_and(|it| it.file.is_some()))
        {
            return Ok(body);
        }
        let (mut printed, mut current) = (ResultBody::default(), None::<(PathBuf, NamedTempFile)>);
        let unwritable = |path: &Path| format!("cannot write the output file {}", path.display());
        for part in body.parts() {
            let mut rest = JobOutput::default();
            for record in JobOutput::decode(part?)?.records {
                if let Some(file) = record.file.as_ref().filter(|_| is_whole) {
                    if let Some((path, draft)) = current.take() {
                        self.commit(&path, draft, number, is_success)
                            .with_context(|| unwritable(&path))?;
                    }
                    let path = enclosed(Path::new(OsStr::from_bytes(&file.path)));
                    let path =
                        path.context("a worker has sent a file outside the map's directory")?;
                    let draft = self.begin(&path, file).with_context(|| unwritable(&path))?;
                    current = draft.map(|draft| (path, draft));
                } else if let Some((path, draft)) = &mut current {
                    draft
                        .write_all(&record.data)
                        .with_context(|| unwritable(path))?;
                } else if !record.stdout.is_empty() || !record.stderr.is_empty() {
                    rest.records.push(record);
                }
            }
            match body.len() > crate::link::BATCH_LEN as u64 && !rest.records.is_empty() {
                true => printed.push_to_disk(&rest.encode_to_vec(), &mut self.spool)?,
                false => printed.push(rest.encode_to_vec().into()),
            }
        }
        if let Some((path, draft)) = current {
            self.commit(&path, draft, number, is_success)
                .with_context(|| unwritable(&path))?;
        }
        Ok(printed)
    }

    /// Creates a directory or link, or returns the draft of a file.
    fn begin(&mut self, path: &Path, file: &JobFile) -> io::Result<Option<NamedTempFile>> {
        let target = self.directory.join(path);
        let parent = target.parent().unwrap_or(&self.directory);
        let link = Path::new(OsStr::from_bytes(&file.contents));
        let stays = link
            .components()
            .all(|it| matches!(it, Component::Normal(_) | Component::CurDir));
        if file.mode == 0 {
            self.notes.push(DownloadNote::NotDeleted(path.to_owned()));
        } else if file.is(S_IFDIR) {
            fs::create_dir_all(&target)?;
        } else if file.is(S_IFREG) {
            fs::create_dir_all(parent)?;
            let mode = Permissions::from_mode(file.mode & 0o777 | 0o400);
            return tempfile::Builder::new()
                .prefix(".allot-")
                .permissions(mode)
                .tempfile_in(parent)
                .map(Some);
        } else if file.is(S_IFLNK) && stays && target.symlink_metadata().is_err() {
            fs::create_dir_all(parent)?;
            std::os::unix::fs::symlink(link, &target)?;
        } else if target.read_link().ok().as_deref() != Some(link) {
            self.notes.push(DownloadNote::Skipped(path.to_owned()));
        }
        Ok(None)
    }

    fn commit(
        &mut self,
        path: &Path,
        draft: NamedTempFile,
        number: u64,
        is_success: bool,
    ) -> io::Result<()> {
        let mut target = self.directory.join(path);
        if let Ok(existing) = target.symlink_metadata() {
            let changed = change_time(&existing);
            let writer = self.writers.as_ref().and_then(|it| it.get(&target));
            let is_new = changed >= self.started && writer != Some(&(number, changed));
            if (is_new || !is_success || existing.is_dir())
                && !is_same(&target, draft.path()).unwrap_or(false)
            {
                let mut other = path.to_owned();
                other.as_mut_os_string().push(format!(".~{number}~"));
                target = self.directory.join(&other);
                let note = if is_success {
                    DownloadNote::Conflict
                } else {
                    DownloadNote::Failed
                };
                self.notes.push(note(path.to_owned(), other));
            }
        }
        if self.is_durable {
            draft.as_file().sync_all()?;
        }
        let file = draft.persist(&target)?;
        if let Some(writers) = &mut self.writers {
            writers.insert(target.clone(), (number, change_time(&file.metadata()?)));
        }
        match target.parent().filter(|_| self.is_durable) {
            Some(parent) => File::open(parent)?.sync_all(),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::JobRecord;

    fn body(path: &str, mode: u32, text: &'static str) -> ResultBody {
        let file = JobFile {
            path: path.into(),
            mode,
            contents: text.into(),
            modified: 0,
        };
        let records = vec![
            JobRecord {
                stdout: "printed".into(),
                ..JobRecord::default()
            },
            JobRecord {
                file: Some(file),
                ..JobRecord::default()
            },
            JobRecord {
                data: text.into(),
                ..JobRecord::default()
            },
        ];
        let mut body = ResultBody::default();
        body.push(JobOutput { records }.encode_to_vec().into());
        body
    }

    #[test]
    fn no_version_is_lost_and_nothing_leaves_the_directory() {
        let directory = tempfile::tempdir().unwrap();
        let mut downloads = Downloads::new(directory.path().to_owned(), true);
        downloads.started = 0;
        for (number, text) in [(1, "a"), (2, "a"), (3, "b")] {
            let rest = downloads.extract(body("d/x", S_IFREG, text), (number, true), true);
            assert_eq!(rest.unwrap().records().count(), 1);
        }
        downloads
            .extract(body("d/x", 0, ""), (4, true), true)
            .unwrap();
        downloads
            .extract(body("up", S_IFLNK, ".."), (5, true), true)
            .unwrap();
        downloads
            .extract(body("cut", S_IFREG, "a"), (6, false), false)
            .unwrap();
        assert!(
            downloads
                .extract(body("../x", S_IFREG, ""), (7, true), true)
                .is_err()
        );
        let read = |name| fs::read_to_string(directory.path().join(name)).unwrap();
        assert_eq!([read("d/x"), read("d/x.~3~")], ["a", "b"]);
        assert_eq!(
            walkdir::WalkDir::new(directory.path()).into_iter().count(),
            4
        );
        assert_eq!(downloads.notes.len(), 3);
    }
}
