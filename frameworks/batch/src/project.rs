//! A job's project, and the calls that store snapshots in the queue.

use std::fs::File;
use std::io::{BufReader, Write as _};
use std::path::Path;

use allotment_projects::delivery::{self, DeliveryError, ResultOrigin};
use allotment_projects::digest::Digest;
use allotment_projects::task::{MANIFEST_FILE, RESULTS_FILE, is_valid_start};
use allotment_proto::allot::{JobSpec, SandboxSummary};
use bytes::Bytes;
use rustix::fs::{Mode, OFlags};
use serde::Serialize;

use crate::core::job::JobKey;
use crate::job_options;

/// The policy of a cluster's template that holds its [`JobProject`].
pub(crate) const POLICY: &str = "ProjectSnapshot";
pub(crate) const UPLOAD_PATH: &str = "/allot.batch.Projects/Upload";
pub(crate) const LIST_PATH: &str = "/allot.batch.Projects/List";
pub(crate) const PRUNE_PATH: &str = "/allot.batch.Projects/Prune";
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

    /// Its form among the [`uris`](crate::command_job::CommandJob::uris) of a command.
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
        let start = String::from_utf8(hex::decode(start).ok()?)
            .ok()
            .filter(|it| is_valid_start(it))?;
        Some(Self::new(
            snapshot.parse().ok()?,
            submitted.parse().ok()?,
            start,
        ))
    }

    /// The project of a cluster with this template.
    pub fn of(template: &JobSpec) -> Option<Self> {
        Self::from_uri(&job_options::get::<String>(template, POLICY)?)
    }
}

/// Whether a cluster with this template has a project.
pub(crate) fn is_in(template: &JobSpec) -> bool {
    job_options::policy_text(template, POLICY).is_some()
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
        let job = JobKey::from(&crate::client::parse_job(job).ok()?);
        Some(Self {
            job,
            submitted_ns: submitted.parse().ok()?,
        })
    }

    /// Unpacks it into a project's directory, and adds to the notes there. Blocks.
    pub(crate) fn unpack(self, archive: File, root: &File) -> Result<(), DeliveryError> {
        let origin = ResultOrigin::new(self.job.to_string(), self.submitted_ns);
        let notes = delivery::deliver(&mut BufReader::new(archive), root, &origin)?.notes;
        let name = format!("{NOTES_PREFIX}{}", self.job.cluster);
        let flags = OFlags::WRONLY
            | OFlags::CREATE
            | OFlags::APPEND
            | OFlags::NOFOLLOW
            | OFlags::NONBLOCK
            | OFlags::CLOEXEC;
        if !notes.is_empty()
            && let Ok(file) = rustix::fs::openat(root, name, flags, Mode::from_raw_mode(0o666))
        {
            let lines = notes.iter().map(|it| format!("job {}: {it}\n", self.job));
            // The results are in place, and holding the job would make it run again.
            let _ = File::from(file).write_all(String::from_iter(lines).as_bytes());
        }
        Ok(())
    }
}

/// A call about one owner's snapshots. Only an upload has contents.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ProjectCall {
    /// It counts only for a caller who may submit jobs for others.
    #[prost(string, tag = "1")]
    pub(crate) owner: String,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(crate) chunks: Vec<Bytes>,
    /// The snapshot to store, if all its chunks have arrived.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(crate) manifest: Option<Bytes>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ProjectReply {
    /// The concatenated digests of the chunks that the manifest still needs.
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) missing: Vec<u8>,
    /// The encoded grant, once the snapshot is on every replica.
    #[prost(string, optional, tag = "2")]
    pub(crate) grant: Option<String>,
    /// The snapshots that are stored, or those that were pruned.
    #[prost(message, repeated, tag = "3")]
    pub(crate) snapshots: Vec<SnapshotView>,
}

/// A stored snapshot.
#[derive(Clone, PartialEq, Serialize, prost::Message)]
#[non_exhaustive]
pub struct SnapshotView {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(uint64, tag = "2")]
    pub files: u64,
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// When it was last submitted, in seconds since the Unix epoch.
    #[prost(int64, tag = "4")]
    pub submitted: i64,
    /// Whether an unfinished job or a schedule needs it.
    #[prost(bool, tag = "5")]
    pub in_use: bool,
}
