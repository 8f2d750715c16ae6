//! Keeps a download from silently replacing what was written after its job had ended, or by another
//! job of its cluster.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use allotment_proto::internal::allot::JobView;

use crate::internal::core::job::JobKey;

/// The job whose files are being downloaded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchedJob {
    pub(super) key: JobKey,
    ended: Option<SystemTime>,
}

impl From<&JobView> for FetchedJob {
    fn from(job: &JobView) -> Self {
        let (cluster, proc) = (job.cluster, job.proc);
        Self {
            key: JobKey { cluster, proc },
            ended: (job.ended_at)
                .and_then(|it| UNIX_EPOCH.checked_add(Duration::try_from_secs_f64(it).ok()?)),
        }
    }
}

/// The state of one download of several jobs, oldest first.
#[derive(Debug, Default)]
pub(crate) struct NewerFiles {
    /// A file keeps its name if it has changed more than this after a job ended. Without it, the
    /// job's file takes the name, as `condor_transfer_data` must have it, and the other moves aside.
    margin: Option<Duration>,
    /// The files that this download has written, each with its job.
    written: BTreeMap<PathBuf, JobKey>,
    /// One for each file that was newer than a job's.
    notes: Vec<String>,
    /// The first file that two jobs of a cluster wrote, and how often that happened.
    shared: Option<(String, usize)>,
}

impl NewerFiles {
    pub(super) fn with_margin(margin: Option<Duration>) -> Self {
        Self {
            margin,
            ..Self::default()
        }
    }

    /// Moves the complete file `draft`, which `job` has written for `target`, into place.
    pub(super) fn place(&mut self, job: FetchedJob, draft: &Path, target: &Path) -> io::Result<()> {
        // The next download compares this time with its own job's end.
        if let Some(ended) = job.ended.filter(|it| *it < SystemTime::now()) {
            // Not every network file system can set it.
            let _ = File::open(draft).and_then(|file| file.set_modified(ended));
        }
        let (key, name) = (job.key, target.display());
        let limit = job.ended.map(|at| at + self.margin.unwrap_or_default());
        let existing = target.metadata().ok();
        let modified = existing.as_ref().and_then(|it| it.modified().ok());
        let is_newer = modified.zip(limit).is_some_and(|(at, limit)| at > limit);
        let differs = || !has_same_contents(draft, target).unwrap_or(false);
        match self.written.get(target) {
            Some(other) if *other != key && other.cluster == key.cluster && differs() => {
                let first = || {
                    let note = format!("job {key} replaced the {name} of job {other}");
                    (note, 0)
                };
                self.shared.get_or_insert_with(first).1 += 1;
            }
            None if is_newer && !differs() => {
                // It keeps its time, so that an even older job cannot replace it.
                let file = File::open(draft);
                let _ = modified.map(|at| file.and_then(|file| file.set_modified(at)));
                return fs::rename(draft, target);
            }
            None if is_newer && self.margin.is_some() => {
                let beside = target.with_added_extension(format!("~{key}~"));
                self.notes.push(format!(
                    "{name} stays, because it has changed since job {key} ended; the job's version \
                     is {}",
                    beside.display()
                ));
                return fs::rename(draft, beside);
            }
            // `condor_submit` may have created an empty one, by a clock that is ahead.
            None if is_newer && existing.is_some_and(|it| it.len() > 0) => {
                let aside = first_free_backup(target);
                fs::rename(target, &aside)?;
                self.notes.push(format!(
                    "{name} had changed since job {key} ended; that version is now {}",
                    aside.display()
                ));
            }
            Some(_) | None => {}
        }
        self.written.insert(target.to_owned(), key);
        fs::rename(draft, target)
    }

    pub(crate) fn into_notes(mut self) -> Vec<String> {
        self.notes.extend(self.shared.map(|(first, n)| {
            format!(
                "{first} ({n} such file(s) in all); to keep each, put the job's number into the name"
            )
        }));
        self.notes
    }
}

fn first_free_backup(path: &Path) -> PathBuf {
    let mut number = 1;
    loop {
        let backup = path.with_added_extension(format!("~{number}~"));
        if backup.symlink_metadata().is_err() {
            return backup;
        }
        number += 1;
    }
}

fn has_same_contents(a: &Path, b: &Path) -> io::Result<bool> {
    let (a, b) = (File::open(a)?, File::open(b)?);
    let bytes = |file| BufReader::new(file).bytes().map(Result::ok);
    Ok(a.metadata()?.len() == b.metadata()?.len() && bytes(a).eq(bytes(b)))
}
