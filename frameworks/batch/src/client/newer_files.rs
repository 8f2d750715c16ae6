//! Keeps a download, or a stream that the queue writes itself, from destroying a file that the user
//! or another job has written.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use allotment_files::internal::{Draft, sync_directory};
use allotment_framework_sdk::runtime;
use allotment_projects::delivery::ResultOrigin;
use allotment_projects::internal::{mark_directories, mark_result, result_origin};
use allotment_proto::internal::allot::{JobDelivery, JobView};
use anyhow::Context as _;
use rustix::fs::OFlags;

use crate::internal::core::job::JobKey;
use crate::internal::job_options;
use crate::internal::project::CommandStreams;
use crate::owner;

/// A download names this many files, and counts the others.
const NOTES_MAX: usize = 10;
/// The labels in the marks of streams. With its job's own, a result of the same name would replace one.
const SUCCESS: &str = "success";
const FAILURE: &str = "failure";

/// The job whose files are being downloaded.
#[derive(Debug, Clone)]
pub(crate) struct FetchedJob {
    pub(super) key: JobKey,
    directory: PathBuf,
    submitted: Option<SystemTime>,
    pub(super) ended: Option<SystemTime>,
    has_failed: bool,
    /// Its other results follow the projects' rule, so its streams too replace only results.
    pub(super) keeps_edits: bool,
}

impl From<&JobView> for FetchedJob {
    fn from(job: &JobView) -> Self {
        let (cluster, proc) = (job.cluster, job.proc);
        let time = |seconds| UNIX_EPOCH.checked_add(Duration::try_from_secs_f64(seconds).ok()?);
        // A command knows its submission by the clock of the machine with its files.
        let own_time = job.spec.as_deref().and_then(|spec| {
            let of_project = job_options::of(spec)
                .project
                .as_ref()
                .map(|it| it.submitted_ns);
            spec.delivery
                .as_ref()
                .map(JobDelivery::submitted_ns)
                .or(of_project)
        });
        let submitted = own_time
            .filter(|it| *it > 0)
            .map(|it| UNIX_EPOCH + Duration::from_nanos(it));
        Self {
            key: JobKey { cluster, proc },
            directory: job.initial_dir.clone().into(),
            submitted: submitted.or_else(|| time(job.submitted_at)),
            ended: job.ended_at.and_then(time),
            has_failed: !job.success(),
            keeps_edits: own_time.is_some(),
        }
    }
}

impl From<&CommandStreams> for FetchedJob {
    fn from(streams: &CommandStreams) -> Self {
        Self {
            key: streams.job(),
            directory: streams.directory.clone().into(),
            submitted: Some(UNIX_EPOCH + Duration::from_nanos(streams.submitted_ns)),
            ended: None,
            has_failed: streams.has_failed,
            keeps_edits: true,
        }
    }
}

/// The file that already has the name of a download.
#[derive(Debug, Clone, Copy)]
struct ExistingFile {
    modified: SystemTime,
    /// It is empty, or the output of an interrupted run that the download continues.
    is_contained: bool,
    /// The job keeps edits, and this is not an unedited result.
    is_edited: bool,
    /// It is the unedited stream of a failed job.
    is_from_failure: bool,
    /// It is the unedited output of a successful job that was submitted later.
    is_from_successor: bool,
    /// It keeps its name if it has changed more than this after the job ended.
    margin: Option<Duration>,
}

/// What happens to a download and to the file that has its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Placement {
    Replace,
    /// The existing file is newer and equal, so the download takes its name and its time.
    KeepTime(SystemTime),
    /// The existing file is newer, so the download gets another name.
    Beside,
    /// The existing file gets another name first.
    SetAside,
}

impl FetchedJob {
    /// As on a shared file system, the later version has the name. The other one is kept beside it,
    /// unless it is older than the submission, not edited, and no better than the job's. `is_equal`
    /// compares the contents, and is called only if they matter.
    fn placement(&self, existing: ExistingFile, is_equal: impl FnOnce() -> bool) -> Placement {
        let modified = existing.modified;
        let is_after_end = |margin| self.ended.is_some_and(|at| modified > at + margin);
        if existing.is_from_successor || existing.margin.is_some_and(is_after_end) {
            return match is_equal() {
                true => Placement::KeepTime(modified),
                false => Placement::Beside,
            };
        }
        let is_better = self.has_failed && !existing.is_from_failure;
        let is_contested =
            is_better || existing.is_edited || self.submitted.is_some_and(|at| modified > at);
        match is_contested && !existing.is_contained && !is_equal() {
            true => Placement::SetAside,
            false => Placement::Replace,
        }
    }

    /// Applies [`Self::placement`] to the file at `target`, and says why it would be set aside.
    fn examine(
        &self,
        draft: Option<&Path>,
        target: &Path,
        margin: Option<Duration>,
    ) -> Option<(Placement, &'static str)> {
        let metadata = target.metadata().ok().filter(|it| it.is_file())?;
        let origin = self.keeps_edits.then(|| result_origin(target)).flatten();
        let is_continued = || draft.is_some_and(|it| starts_with(it, target));
        let is_from_failure = origin.as_ref().is_some_and(|(label, _)| label == FAILURE);
        let is_later = origin
            .as_ref()
            .is_some_and(|(_, at)| *at > self.submitted_ns());
        let existing = ExistingFile {
            modified: metadata.modified().ok()?,
            is_contained: metadata.len() == 0 || origin.is_some() && is_continued(),
            // Without marks, each run of a schedule would keep the stream of the one before.
            is_edited: self.keeps_edits && origin.is_none() && can_have_mark(target),
            is_from_failure,
            is_from_successor: is_later && !is_from_failure,
            margin,
        };
        let is_equal = || draft.is_some_and(|it| has_same_contents(it, target).unwrap_or(false));
        let why = match (self.has_failed, existing.is_edited) {
            _ if existing.is_from_successor => "which is the output of a later job",
            (true, _) => "although it has failed or was interrupted",
            (_, true) => "which is not a job's unedited output",
            _ if origin.is_some() => "which it, its earlier run or another job has written",
            _ => "which you or another job wrote after its submission",
        };
        Some((self.placement(existing, is_equal), why))
    }

    /// Gives the file at `target` another name, or a copy if it is about to be rewritten in place.
    /// Returns the end of a note.
    fn set_aside(&self, target: &Path, why: &str, is_copied: bool) -> io::Result<String> {
        let aside = reserve_name(target, &format!("before-{}", self.key))?;
        let kept = match is_copied {
            true => copy_for_owner(target, &aside),
            false => fs::rename(target, &aside),
        };
        kept.inspect_err(|_| drop(fs::remove_file(&aside)))?;
        let (target, aside) = (target.display(), aside.display());
        Ok(format!(
            "replaces {target}, {why}; the earlier version is now {aside}"
        ))
    }

    /// Prepares `target` for a stream that the queue has written to `draft`, or will write in place. A
    /// draft may get another target. Returns a note if both versions are kept.
    pub(crate) fn make_room(
        &self,
        draft: Option<&Path>,
        target: &mut PathBuf,
    ) -> io::Result<Option<String>> {
        let why = match self.examine(draft, target, None) {
            None | Some((Placement::Replace | Placement::KeepTime(_), _)) => return Ok(None),
            Some((Placement::Beside, why)) if draft.is_some() => {
                let beside = reserve_name(target, &self.key.to_string())?;
                let note = format!(
                    "{}, {why}, stays; this job's version is {}",
                    target.display(),
                    beside.display()
                );
                *target = beside;
                return Ok(Some(note));
            }
            Some((Placement::Beside | Placement::SetAside, why)) => why,
        };
        match self.set_aside(target, why, draft.is_none()) {
            // Another job of the array has set it aside meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // A log may be the only file that its user can write in a directory.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied && draft.is_none() => {
                let target = target.display();
                Ok(Some(format!(
                    "it replaces {target}, {why}, and cannot keep a copy: {error}"
                )))
            }
            kept => kept.map(|note| Some(format!("it {note}"))),
        }
    }

    /// Marks a complete stream, so that a later job can tell whether it was edited.
    pub(crate) fn mark(&self, stream: &Path) {
        if self.keeps_edits {
            let label = if self.has_failed { FAILURE } else { SUCCESS };
            mark_result(
                stream,
                &ResultOrigin::new(label.to_owned(), self.submitted_ns()),
            );
            let of_results = ResultOrigin::new(self.key.to_string(), self.submitted_ns());
            mark_directories(&self.directory, stream, &of_results);
        }
    }

    fn submitted_ns(&self) -> u64 {
        let since_epoch = self
            .submitted
            .and_then(|it| it.duration_since(UNIX_EPOCH).ok());
        since_epoch
            .and_then(|it| it.as_nanos().try_into().ok())
            .unwrap_or_default()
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
    /// Syncing a directory after each of its files would make a download much slower.
    unsynced_directories: BTreeSet<PathBuf>,
    /// The event logs that have grown. Many jobs can share one.
    unsynced_logs: BTreeSet<PathBuf>,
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

    /// Commits the complete and synced `draft`, which `job` has written for `target`.
    pub(super) fn place(
        &mut self,
        job: &FetchedJob,
        mut draft: Draft,
        target: &Path,
    ) -> io::Result<()> {
        let (key, name) = (job.key, target.display());
        let margin = self.margin.filter(|_| !self.written.contains(target));
        let examined = job.examine(Some(draft.path()), target, margin);
        let (placement, why) = examined.unwrap_or((Placement::Replace, ""));
        // The next download compares this time with its own job's.
        let mut time = job.ended;
        match placement {
            Placement::Replace => {}
            Placement::KeepTime(modified) => time = Some(modified),
            Placement::Beside => {
                let beside = reserve_name(target, &key.to_string())?;
                draft.set_destination(&beside);
                self.note(format!(
                    "{name} stays, because it has changed since job {key} ended, or is a later job's; the job's version is {}",
                    beside.display()
                ));
            }
            Placement::SetAside => {
                let note = job.set_aside(target, why, false)?;
                self.note(format!("job {key} {note}"));
            }
        }
        if matches!(placement, Placement::Replace | Placement::SetAside) {
            self.written.insert(target.to_owned());
        }
        job.mark(draft.path());
        let now = UNIX_EPOCH + Duration::from_nanos(runtime::now().as_nanos());
        if let Some(time) = time.filter(|it| *it < now) {
            // Not every network file system can set it.
            let _ = draft.file().set_modified(time);
        }
        self.on_created(target);
        draft.commit_unsynced().map(drop)
    }

    /// Notes a new name, of a file or a directory.
    pub(super) fn on_created(&mut self, path: &Path) {
        self.unsynced_directories.insert(path.with_file_name("."));
    }

    /// Notes an event log that has been created or has grown.
    pub(super) fn on_logged(&mut self, path: &Path) {
        if let Some(log) = path.canonicalize().ok().filter(|it| it.is_file()) {
            self.on_created(&log);
            self.unsynced_logs.insert(log);
        }
    }

    /// Makes the downloaded files durable. It must precede the removal of their jobs.
    pub(crate) fn sync(&mut self) -> anyhow::Result<()> {
        while let Some(log) = self.unsynced_logs.pop_first() {
            let synced = File::open(&log).and_then(|it| it.sync_data());
            synced.with_context(|| format!("cannot sync {}", log.display()))?;
        }
        while let Some(directory) = self.unsynced_directories.pop_first() {
            let synced = sync_directory(&directory);
            synced.with_context(|| format!("cannot sync {}", directory.display()))?;
        }
        Ok(())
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

/// The queue calls this for a user, who could swap in a link to a file that the queue has open.
fn copy_for_owner(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = owner::require_regular_file(None, owner::open(None, from, OFlags::NOFOLLOW)?)?;
    let mut copy = owner::open(None, to, OFlags::WRONLY | OFlags::NOFOLLOW)?;
    copy.set_permissions(source.metadata()?.permissions())?;
    io::copy(&mut source, &mut copy).and_then(|_| copy.sync_all())
}

fn can_have_mark(path: &Path) -> bool {
    rustix::fs::getxattr(path, "user.allot", &mut [0; 0][..]) != Err(rustix::io::Errno::NOTSUP)
}

/// Whether `file` starts with all bytes of the regular file `start`.
fn starts_with(file: &Path, start: &Path) -> bool {
    let compare = || {
        let len = start.metadata().ok().filter(|it| it.is_file())?.len();
        let bytes = |path| {
            Some(
                BufReader::new(File::open(path).ok()?.take(len))
                    .bytes()
                    .map(Result::ok),
            )
        };
        Some(bytes(file)?.eq(bytes(start)?))
    };
    compare().unwrap_or(false)
}

fn has_same_contents(a: &Path, b: &Path) -> io::Result<bool> {
    Ok(a.metadata()?.len() == b.metadata()?.len() && starts_with(a, b))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn only_an_equal_or_empty_file_or_one_from_before_a_successful_job_is_replaced() {
        use Placement::{Beside, KeepTime, Replace, SetAside};
        // The job was submitted at 10, and ended at 20.
        let cases = [
            (5, Some(2), "", Replace),
            (5, Some(2), "failed", SetAside),
            (5, Some(2), "failed equal", Replace),
            (5, Some(2), "failed again", Replace),
            (5, Some(2), "edited", SetAside),
            (5, Some(2), "edited equal", Replace),
            (15, Some(2), "", SetAside),
            (15, Some(2), "equal", Replace),
            (15, Some(2), "empty", Replace),
            (15, None, "successor", Beside),
            (22, Some(2), "", SetAside),
            (23, Some(2), "", Beside),
            (23, Some(2), "empty", Beside),
            (23, Some(2), "equal", KeepTime(at(23))),
            (23, None, "", SetAside),
        ];
        for (modified, margin, facts, expected) in cases {
            let job = FetchedJob {
                key: JobKey {
                    cluster: 1,
                    proc: 0,
                },
                directory: PathBuf::new(),
                submitted: Some(at(10)),
                ended: Some(at(20)),
                has_failed: facts.contains("failed"),
                keeps_edits: true,
            };
            let existing = ExistingFile {
                modified: at(modified),
                is_contained: facts.contains("empty"),
                is_edited: facts.contains("edited"),
                is_from_failure: facts.contains("again"),
                is_from_successor: facts.contains("successor"),
                margin: margin.map(Duration::from_secs),
            };
            let placement = job.placement(existing, || facts.contains("equal"));
            assert_eq!(placement, expected, "{existing:?} {facts}");
        }
    }
}
