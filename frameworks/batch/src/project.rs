//! A job's project, and the calls that store snapshots in the queue.

use std::fs::File;
use std::io::{BufReader, Write as _};
use std::path::Path;

use allotment_projects::delivery::{DeliveryError, ResultOrigin};
use allotment_projects::digest::Digest;
use allotment_projects::internal::ResultDirectory;
use allotment_projects::task::{MANIFEST_FILE, RESULTS_FILE, is_valid_start};
use allotment_proto::internal::allot::{JobSnapshot, JobSpec, SandboxSummary};
use rustix::fs::{Mode, OFlags};

use crate::internal::core::job::JobKey;
use crate::internal::job_options;
pub use crate::wire::SnapshotView;
pub(crate) use crate::wire::{ProjectCall, ProjectReply};

pub(crate) const UPLOAD_PATH: &str = "/allot.batch.Projects/Upload";
pub(crate) const LIST_PATH: &str = "/allot.batch.Projects/List";
pub(crate) const PRUNE_PATH: &str = "/allot.batch.Projects/Prune";
/// The metadata key with which `FetchOutput` returns what an unfinished job has written so far.
pub(crate) const UNFINISHED_HEADER: &str = "allot-unfinished";
const SCHEME: &str = "allot-project:";
/// A job's results travel as one output file in the project's directory, whose name starts with
/// this. The process that writes it there unpacks it.
const ARCHIVE_PREFIX: &str = ".allot-results-";
/// The file that keeps the notes of a cluster's deliveries until a command prints them.
pub(crate) const NOTES_PREFIX: &str = ".allot-notes-";

/// One of its owner's snapshots, in which a job runs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobProject {
    pub snapshot: Digest,
    /// When it was submitted, by the clock of the machine with its files. A schedule has 0, and
    /// each of its runs uses the queue's clock.
    pub submitted_ns: u64,
    /// The directory of the project in which the job starts.
    pub start: String,
}

impl JobProject {
    pub const fn new(snapshot: Digest, submitted_ns: u64, start: String) -> Self {
        Self {
            snapshot,
            submitted_ns,
            start,
        }
    }

    /// Its form among the [`uris`](crate::internal::command_job::CommandJob::uris) of a command.
    pub fn to_uri(&self) -> String {
        // Hexadecimal digits need no escapes in a ClassAd, and no macro expands in them.
        format!(
            "{SCHEME}{}:{}:{}",
            self.snapshot,
            self.submitted_ns,
            hex::encode(&self.start)
        )
    }

    pub(crate) fn from_uri(uri: &str) -> Option<Self> {
        let (snapshot, rest) = uri.strip_prefix(SCHEME)?.split_once(':')?;
        let (submitted, start) = rest.split_once(':')?;
        Self::parse(&JobSnapshot {
            id: snapshot.to_owned(),
            submitted_ns: submitted.parse().ok()?,
            start: String::from_utf8(hex::decode(start).ok()?).ok()?,
        })
    }

    /// `None` if the digest or the directory is invalid.
    pub(crate) fn parse(wire: &JobSnapshot) -> Option<Self> {
        let snapshot = wire.id.parse().ok()?;
        is_valid_start(&wire.start)
            .then(|| Self::new(snapshot, wire.submitted_ns, wire.start.clone()))
    }
}

impl From<JobProject> for JobSnapshot {
    fn from(project: JobProject) -> Self {
        Self {
            id: project.snapshot.to_string(),
            submitted_ns: project.submitted_ns,
            start: project.start,
        }
    }
}

/// The project of a cluster with this template.
pub fn of(template: &JobSpec) -> Option<JobProject> {
    JobProject::parse(job_options::of(template).project.as_ref()?)
}

/// Whether a cluster with this template has a project.
pub(crate) fn is_in(template: &JobSpec) -> bool {
    job_options::of(template).project.is_some()
}

/// What an agent has left of a task's project.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProjectResults {
    Unchanged,
    /// An archive of this size.
    Archive(u64),
    /// It could not write the archive, and the files are still in the sandbox.
    Uncollected,
}

impl ProjectResults {
    pub fn of(sandbox: &SandboxSummary) -> Self {
        let find = |name| sandbox.files.iter().find(|it| it.name == name);
        match (find(RESULTS_FILE), find(MANIFEST_FILE)) {
            (Some(archive), _) => Self::Archive(archive.size_bytes),
            (None, Some(_)) => Self::Uncollected,
            (None, None) => Self::Unchanged,
        }
    }
}

/// The output file with a job's results.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResultsArchive {
    pub(crate) job: JobKey,
    pub(crate) submitted_ns: u64,
}

impl ResultsArchive {
    pub(crate) fn name(self) -> String {
        format!("{ARCHIVE_PREFIX}{}-{}", self.job, self.submitted_ns)
    }

    /// `None` for any other output file.
    pub(crate) fn at(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?.strip_prefix(ARCHIVE_PREFIX)?;
        let (job, submitted) = name.split_once('-')?;
        let job = JobKey::from(&crate::internal::client::parse_job(job).ok()?);
        Some(Self {
            job,
            submitted_ns: submitted.parse().ok()?,
        })
    }

    /// Unpacks it into a project's directory, and adds its notes to those there. Blocks.
    pub(crate) fn unpack(self, archive: File, root: &File) -> Result<(), DeliveryError> {
        let origin = ResultOrigin::new(self.job.to_string(), self.submitted_ns);
        let report = ResultDirectory::new(root)?.unpack(&mut BufReader::new(archive), &origin)?;
        let notes = Vec::from_iter(report.notes.iter().map(ToString::to_string));
        leave_notes(root, self.job, &notes);
        Ok(())
    }
}

/// The command whose standard output and error the queue writes to its user's files.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct CommandStreams {
    pub(crate) cluster: u32,
    pub(crate) proc: u32,
    pub(crate) submitted_ns: u64,
    /// An interrupted run counts as failed.
    pub(crate) has_failed: bool,
    /// The directory of its results and its notes.
    pub(crate) directory: String,
}

impl CommandStreams {
    pub(crate) const fn job(&self) -> JobKey {
        let (cluster, proc) = (self.cluster, self.proc);
        JobKey { cluster, proc }
    }
}

/// Adds `notes` to those that wait in the directory of a job's results.
pub(crate) fn leave_notes(root: &File, job: JobKey, notes: &[String]) {
    let name = format!("{NOTES_PREFIX}{}", job.cluster);
    let flags = OFlags::WRONLY
        | OFlags::CREATE
        | OFlags::APPEND
        | OFlags::NOFOLLOW
        | OFlags::NONBLOCK
        | OFlags::CLOEXEC;
    if !notes.is_empty()
        && let Ok(file) = rustix::fs::openat(root, name, flags, Mode::from_raw_mode(0o666))
    {
        let lines = notes.iter().map(|it| it.replace('\n', " "));
        let lines = lines.map(|it| format!("job {job}: {it}\n"));
        // The results are in place, and holding the job would make it run again.
        let _ = File::from(file).write_all(String::from_iter(lines).as_bytes());
    }
}
