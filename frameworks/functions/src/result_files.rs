//! Takes the files out of the results of a map or an executor, and delivers them like a project's.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::iter::Peekable;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use allotment_projects::delivery::{DeliveryError, ResultOrigin};
use allotment_projects::internal::{LiveProject, ResultDirectory, ResultHeader, ResultNote};
use anyhow::Context as _;
use bytes::{Buf as _, Bytes};
use nix::libc::{S_IFMT, S_IFREG};
use prost::Message as _;

use crate::archive::enclosed;
use crate::executor::relay::ReturnedFiles;
use crate::executor::sync::SharedFiles;
use crate::job::{JobOutput, JobRecord};

/// The problem in a status that reports a lost attempt, and no wait. A status can gain no field.
pub const LOST_ATTEMPT: &str = "a worker was stopped or lost in the middle of its work, which starts again without the files of that attempt";
use crate::link::BATCH_LEN;
use crate::map::body::{ResultBody, Spool};
use crate::map::upload::Uploads;

/// A job log keeps about this much of the names of each command's files.
const WRITTEN_LEN_MAX: usize = 1024;

/// The receiver of the files of one map or executor.
#[derive(Debug)]
pub struct ResultFiles {
    root: PathBuf,
    /// It is opened for the first file, because most maps have none.
    directory: Option<ResultDirectory>,
    /// The directory below the root in which the commands start.
    pub start: PathBuf,
    pub(crate) submitted_ns: u64,
    is_durable: bool,
    pub(crate) follows_deletions: bool,
    /// The links that the project has as directories.
    pub followed: BTreeSet<PathBuf>,
    /// Those of the inputs, from `start`. Another thread adds them.
    followed_by_inputs: Arc<Mutex<BTreeSet<PathBuf>>>,
    /// The paths that commands have written, if later commands get them.
    pub(crate) written: Option<Vec<PathBuf>>,
    /// The directory outside the project for the replaced versions that get no note.
    pub outside_store: Option<PathBuf>,
    /// How many commands have returned files.
    pub n_writers: u64,
    /// The notes that many commands cause.
    remarks: BTreeSet<String>,
    /// The caller takes these, also after an error.
    pub notes: Vec<ResultNote>,
    spool: Spool,
}

impl ResultFiles {
    /// If `is_durable`, files are on disk before their command counts as finished.
    pub fn new(root: PathBuf, submitted_ns: u64, is_durable: bool) -> Self {
        Self {
            root,
            directory: None,
            start: PathBuf::new(),
            submitted_ns,
            is_durable,
            follows_deletions: true,
            followed: BTreeSet::new(),
            followed_by_inputs: Arc::default(),
            written: None,
            outside_store: None,
            n_writers: 0,
            remarks: BTreeSet::new(),
            notes: Vec::new(),
            spool: Spool::default(),
        }
    }

    /// Lets results go back through the links that these uploads follow.
    pub fn follow_links_of(&mut self, uploads: &Uploads) {
        self.followed_by_inputs = Arc::clone(&uploads.followed);
    }

    /// A file that an earlier run's command has written, and that no longer exists.
    pub fn first_missing(&self, body: &ResultBody) -> Option<PathBuf> {
        let paths = body.written.split(|it| *it == 0);
        let mut paths = paths.map(|it| Path::new(OsStr::from_bytes(it)));
        let missing = paths.find(|it| self.root.join(it).symlink_metadata().is_err())?;
        Some(missing.to_owned())
    }

    /// Writes the files in a command's result, and returns the rest of it. Only an `is_whole`
    /// result has complete files. `number` distinguishes its versions from those of other commands.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn extract(
        &mut self,
        body: ResultBody,
        end: (u64, bool),
        is_whole: bool,
    ) -> anyhow::Result<ResultBody> {
        if !(body.records()).any(|it| it.is_ok_and(|it| it.file.is_some())) {
            return Ok(body);
        }
        let error = match self.deliver(&body, end, is_whole)? {
            Ok(printed) => return Ok(printed),
            Err(error) => error,
        };
        match self.rescue(&body, end.0) {
            Some(saved) => anyhow::bail!(
                "{error}; the files of its command are saved in {}; correct that, and copy them or run it again",
                saved.display()
            ),
            None => anyhow::bail!("{error}; correct that, and run its command again"),
        }
    }

    /// Writes a command's files into a new temporary directory, because its worker does not keep them.
    fn rescue(&self, body: &ResultBody, number: u64) -> Option<PathBuf> {
        let mut builder = tempfile::Builder::new();
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let directory = builder
            .prefix("allot-results-")
            .permissions(private)
            .tempdir()
            .ok()?;
        let mut files = Self::new(directory.path().to_owned(), self.submitted_ns, true);
        files.start.clone_from(&self.start);
        files.deliver(body, (number, true), true).ok()?.ok()?;
        Some(directory.keep())
    }

    /// The inner error names the first file that cannot be written.
    fn deliver(
        &mut self,
        body: &ResultBody,
        (number, is_success): (u64, bool),
        is_whole: bool,
    ) -> anyhow::Result<Result<ResultBody, DeliveryError>> {
        let directory = match &mut self.directory {
            Some(directory) => directory,
            none => {
                let root = File::open(&self.root);
                let root = root.with_context(|| format!("cannot open {}", self.root.display()))?;
                let directory = none.insert(ResultDirectory::new(&root)?);
                let project = self.root.canonicalize().ok();
                let project = project.map(|it| PathBuf::from_iter(it.iter().skip(1)));
                directory.outside_store = self.outside_store.take().zip(project);
                directory
            }
        };
        let links = std::mem::take(
            &mut *(self.followed_by_inputs.lock()).unwrap_or_else(PoisonError::into_inner),
        );
        (directory.followed).extend(links.iter().map(|it| self.start.join(it)));
        directory.followed.append(&mut self.followed);
        directory.is_durable = self.is_durable;
        directory.follows_deletions = self.follows_deletions;
        directory.shares_results = self.written.is_some();
        directory.caller = directory
            .shares_results
            .then(std::os::unix::process::parent_id);
        let origin = ResultOrigin::new(number.to_string(), self.submitted_ns);
        let mut delivery = directory.begin(&origin);
        delivery.is_of_failure = !is_success;

        let (mut printed, mut rest, mut rest_len) =
            (ResultBody::default(), JobOutput::default(), 0);
        let (mut records, mut failure) = (body.records().peekable(), None);
        while let Some(record) = records.next().transpose()? {
            if let Some(file) = record.file.as_ref().filter(|_| is_whole) {
                let path = enclosed(&self.start.join(Path::new(OsStr::from_bytes(&file.path))));
                let path = path.context("a worker has sent a file outside the map's directory")?;
                let header = ResultHeader {
                    path: path.into_os_string().into_vec(),
                    mode: file.mode,
                    len: body.len(),
                    target: file.contents.to_vec(),
                    base: file.base.clone(),
                    skipped: file.skipped.clone(),
                    modified_ns: file.modified_ns.unwrap_or_default(),
                    base_mode: file.base_mode,
                    is_linked: file.is_linked.unwrap_or_default(),
                };
                if file.mode & S_IFMT == S_IFREG
                    && file.skipped.is_none()
                    && printed.written.len() < WRITTEN_LEN_MAX
                {
                    printed.written.extend(header.path.iter().chain(b"\0"));
                }
                // Nothing keeps the other files for a second attempt.
                let added = delivery.add(&header, &mut FileData(&mut records, Bytes::new()));
                failure = failure.or_else(|| added.err());
            } else if !record.stdout.is_empty() || !record.stderr.is_empty() {
                rest_len += record.encoded_len();
                rest.records.push(record);
                if rest_len >= BATCH_LEN {
                    rest_len = 0;
                    printed.push_to_disk(
                        &std::mem::take(&mut rest).encode_to_vec(),
                        &mut self.spool,
                    )?;
                }
            }
        }
        printed.push(rest.encode_to_vec().into());
        let mut report = delivery.finish();
        self.n_writers += u64::from(report.n_files > 0);
        self.written
            .iter_mut()
            .for_each(|it| it.append(&mut report.paths));
        report.notes.retain(|note| match note {
            ResultNote::Remark(_) | ResultNote::MadeTwice(_) | ResultNote::Merged(_) => {
                self.remarks.insert(note.to_string())
            }
            _ => true,
        });
        self.notes.append(&mut report.notes);
        Ok(failure.map_or(Ok(printed), Err))
    }
}

/// Lets an executor's calls see the later changes of its project, which has sent these links as
/// directories.
pub fn share_project(
    returned: &mut ReturnedFiles,
    project: LiveProject,
    followed: BTreeSet<PathBuf>,
) {
    (returned.files.followed, returned.files.written) = (followed, Some(Vec::new()));
    returned.shared = Some(Arc::new(Mutex::new(SharedFiles::new(project))));
}

/// The records of data that follow a file's, and the rest of the current one.
struct FileData<'a, I: Iterator>(&'a mut Peekable<I>, Bytes);

impl<I: Iterator<Item = io::Result<JobRecord>>> Read for FileData<'_, I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let has_data = |it: &I::Item| !it.as_ref().is_ok_and(|it| it.data.is_empty());
        if self.1.is_empty()
            && let Some(record) = self.0.next_if(has_data)
        {
            self.1 = record?.data;
        }
        (&mut self.1).reader().read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use nix::libc::S_IFLNK;

    use super::*;
    use crate::job::JobFile;

    fn body(path: &str, mode: u32, text: &'static str) -> ResultBody {
        let file = JobFile {
            path: path.into(),
            mode,
            contents: text.into(),
            ..JobFile::default()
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
        let mut downloads = ResultFiles::new(directory.path().to_owned(), 0, true);
        let mut extract = |body, end, is_whole| {
            let rest = downloads.extract(body, end, is_whole);
            rest.map(|it| (it, std::mem::take(&mut downloads.notes)))
        };
        for (number, text, n_notes) in [(1, "a", 0), (2, "a", 1), (3, "b", 1)] {
            let (rest, notes) = extract(body("d/x", S_IFREG, text), (number, true), true).unwrap();
            assert_eq!((rest.records().count(), notes.len()), (1, n_notes));
        }
        let (_, notes) = extract(body("d/x", 0, ""), (4, true), true).unwrap();
        assert_eq!(notes, [ResultNote::NotDeleted("d/x".into())]);
        extract(body("up", S_IFLNK, ".."), (5, true), true).unwrap();
        extract(body("up/x", S_IFREG, "c"), (5, true), true).unwrap();
        extract(body("cut", S_IFREG, "a"), (6, false), false).unwrap();
        assert!(extract(body("../x", S_IFREG, ""), (7, true), true).is_err());
        let read = |name| std::fs::read_to_string(directory.path().join(name)).unwrap();
        assert_eq!(["d/x", "d/x.~3~", "up.~5~/x"].map(read), ["a", "b", "c"]);
        assert_eq!(
            walkdir::WalkDir::new(directory.path()).into_iter().count(),
            7
        );
    }
}
