//! Keeps a download from destroying a file that was written after its job was submitted, by the user
//! or by another job.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use allotment_framework_sdk::runtime;
use allotment_proto::internal::allot::JobView;

use crate::internal::core::job::JobKey;

/// A download names this many files, and counts the others.
const NOTES_MAX: usize = 10;

/// The job whose files are being downloaded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchedJob {
    pub(super) key: JobKey,
    submitted: Option<SystemTime>,
    ended: Option<SystemTime>,
    has_failed: bool,
}

impl From<&JobView> for FetchedJob {
    fn from(job: &JobView) -> Self {
        let (cluster, proc) = (job.cluster, job.proc);
        let time = |seconds| UNIX_EPOCH.checked_add(Duration::try_from_secs_f64(seconds).ok()?);
        Self {
            key: JobKey { cluster, proc },
            submitted: time(job.submitted_at),
            ended: job.ended_at.and_then(time),
            has_failed: !job.success(),
        }
    }
}

/// When a file was last written, compared with the job that has another version of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileAge {
    BeforeSubmission,
    BeforeEnd,
    AfterEnd,
}

impl FetchedJob {
    fn age_of(self, modified: SystemTime, margin: Duration) -> FileAge {
        if self.ended.is_some_and(|at| modified > at + margin) {
            FileAge::AfterEnd
        } else if self.submitted.is_some_and(|at| modified > at) {
            FileAge::BeforeEnd
        } else {
            FileAge::BeforeSubmission
        }
    }
}

/// The state of one download of several jobs, oldest first.
#[derive(Debug, Default)]
pub(crate) struct NewerFiles {
    /// A file keeps its name if it has changed more than this after a job ended. Without it, the
    /// job's file always takes the name, as it does with HTCondor's `condor_transfer_data`.
    margin: Option<Duration>,
    /// These files may be new only because this download has written them.
    written: BTreeSet<PathBuf>,
    notes: Vec<String>,
    /// The number of files of which two versions are kept.
    n_kept: usize,
}

impl NewerFiles {
    pub(super) fn with_margin(margin: Option<Duration>) -> Self {
        Self {
            margin,
            ..Self::default()
        }
    }

    /// Moves the complete file `draft`, which `job` has written for `target`, into place. As on a
    /// shared file system, the later version has the name. The other one is kept beside it, unless it
    /// is older than the submission of a job that has succeeded.
    pub(super) fn place(&mut self, job: FetchedJob, draft: &Path, target: &Path) -> io::Result<()> {
        let (key, name) = (job.key, target.display());
        let existing = target.metadata().ok();
        let modified = existing.as_ref().and_then(|it| it.modified().ok());
        let age = modified.map(|at| job.age_of(at, self.margin.unwrap_or_default()));
        let stays = age == Some(FileAge::AfterEnd)
            && self.margin.is_some()
            && !self.written.contains(target);
        let is_contested = age.is_some_and(|it| it != FileAge::BeforeSubmission || job.has_failed)
            && !has_same_contents(draft, target).unwrap_or(false);
        // The next download compares this time with its own job's.
        let time = if stays && !is_contested {
            modified
        } else {
            job.ended
        };
        let now = UNIX_EPOCH + Duration::from_nanos(runtime::now().as_nanos());
        if let Some(time) = time.filter(|it| *it < now) {
            // Not every network file system can set it.
            let _ = File::open(draft).and_then(|file| file.set_modified(time));
        }
        if is_contested && stays {
            let beside = reserve_name(target, &key.to_string())?;
            fs::rename(draft, &beside)?;
            self.note(format!(
                "{name} stays, because it has changed since job {key} ended; the job's version is {}",
                beside.display()
            ));
            return Ok(());
        }
        if is_contested && existing.is_some_and(|it| it.len() > 0) {
            let aside = reserve_name(target, &format!("before-{key}"))?;
            fs::rename(target, &aside)?;
            let why = match job.has_failed {
                true => "although it has failed",
                false => "which you or another job wrote after its submission",
            };
            self.note(format!(
                "job {key} replaces {name}, {why}; the earlier version is now {}",
                aside.display()
            ));
        }
        if !stays {
            self.written.insert(target.to_owned());
        }
        fs::rename(draft, target)
    }

    fn note(&mut self, note: String) {
        self.n_kept += 1;
        if self.n_kept <= NOTES_MAX {
            self.notes.push(note);
        }
    }

    pub(crate) fn into_notes(mut self) -> Vec<String> {
        if let n @ 1.. = self.n_kept.saturating_sub(NOTES_MAX) {
            (self.notes).push(format!(
                "{n} more file(s) are kept with names that end in ~"
            ));
        }
        self.notes
    }
}

/// Creates `PATH.~TAG~`, with as many more tildes as it takes to be a new file.
fn reserve_name(path: &Path, tag: &str) -> io::Result<PathBuf> {
    let mut name = path.with_added_extension(format!("~{tag}~"));
    loop {
        match File::create_new(&name) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                name.as_mut_os_string().push("~");
            }
            created => return created.map(|_| name),
        }
    }
}

fn has_same_contents(a: &Path, b: &Path) -> io::Result<bool> {
    let (a, b) = (File::open(a)?, File::open(b)?);
    let bytes = |file| BufReader::new(file).bytes().map(Result::ok);
    Ok(a.metadata()?.len() == b.metadata()?.len() && bytes(a).eq(bytes(b)))
}
