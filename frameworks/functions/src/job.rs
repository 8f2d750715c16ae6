//! One command of a map, as the payloads of [`crate::definition::JOB_RUNTIME`].
//!
//! An item is a [`JobSpec`]. Each part of its result is a [`JobOutput`], and the last has a [`JobExit`].
//! The messages are in `proto/allot/functions/job.proto`.

pub use crate::wire::{JobExit, JobFile, JobOutput, JobRecord, JobSpec};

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
