//! One command of a map, as the payloads of [`crate::definition::JOB_RUNTIME`].
//!
//! An item is a [`JobSpec`]. Each part of its result is a [`JobOutput`], and the last has a [`JobExit`].

use bytes::Bytes;

/// A command and its files.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct JobSpec {
    /// The program and its arguments, or one line for the shell.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub words: Vec<Vec<u8>>,
    #[prost(bool, tag = "2")]
    pub is_shell: bool,
    /// Counted from 1.
    #[prost(uint64, tag = "3")]
    pub number: u64,
    /// The files that its directory has beside the map's code.
    #[prost(message, repeated, tag = "4")]
    pub files: Vec<JobFile>,
    /// If there are any, only the files that match one come back.
    #[prost(bytes = "vec", repeated, tag = "5")]
    pub returned: Vec<Vec<u8>>,
}

/// A file, directory or symbolic link below a job's directory.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct JobFile {
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// Its type and permissions, as `stat` reports them. 0 in a result: it was deleted.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    /// A file's data, or a link's target. In a result, the data follows in records.
    #[prost(bytes = "bytes", tag = "3")]
    pub contents: Bytes,
    /// In seconds since the Unix epoch.
    #[prost(uint64, tag = "4")]
    pub modified: u64,
}

/// A part of a job's result.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct JobOutput {
    #[prost(message, repeated, tag = "1")]
    pub records: Vec<JobRecord>,
}

/// A piece of output. One field is set.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct JobRecord {
    #[prost(bytes = "bytes", tag = "1")]
    pub stdout: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub stderr: Bytes,
    /// The command has created, changed or deleted this.
    #[prost(message, optional, tag = "3")]
    pub file: Option<JobFile>,
    /// The next bytes of the latest `file`.
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
}

/// How a command has ended.
#[derive(Clone, PartialEq, prost::Message)]
#[non_exhaustive]
pub struct JobExit {
    /// 0 after a signal.
    #[prost(int32, tag = "1")]
    pub code: i32,
    /// 0 if it has exited.
    #[prost(int32, tag = "2")]
    pub signal: i32,
    /// The worker has killed it.
    #[prost(bool, tag = "3")]
    pub is_timed_out: bool,
    /// When it started, since the Unix epoch.
    #[prost(uint64, tag = "4")]
    pub started_millis: u64,
    /// How long it ran.
    #[prost(uint64, tag = "5")]
    pub millis: u64,
    /// Where it ran.
    #[prost(string, tag = "6")]
    pub host: String,
}

impl JobFile {
    /// Whether its type is `kind`, such as `S_IFDIR`.
    pub(crate) const fn is(&self, kind: u32) -> bool {
        self.mode & nix::libc::S_IFMT == kind
    }
}

impl JobExit {
    /// Stands for the end of a function's call, or of a command that its worker could not finish.
    pub fn unmeasured(is_error: bool) -> Self {
        Self {
            code: -i32::from(is_error),
            started_millis: allotment_framework_sdk::runtime::now().as_millis(),
            ..Self::default()
        }
    }

    /// In the words of Lambda's errors.
    pub fn describe(&self) -> String {
        use std::os::unix::process::ExitStatusExt as _;
        let status = std::process::ExitStatus::from_raw(self.code << 8 | self.signal);
        match self.is_timed_out {
            true => format!("timed out after {} s; raise --timeout", self.millis / 1000),
            false => crate::worker::describe(status),
        }
    }
}
