//! Self-checkpointing jobs: `checkpoint_exit_code`.
//!
//! When a run exits with that code, its files are transferred to a new directory of the queue. Once
//! that is persisted, the previous checkpoint is discarded, and every later run starts from the new
//! one, on any agent.

use allotment_proto::internal::allot::JobSpec;
use allotment_types::Timestamp;

use super::event_log::JobLogEvent;
use super::job::{JobKey, RunExit};
use super::{QueueCore, QueueEffect};

/// The subdirectory of a checkpoint that holds the sandbox's files.
pub const FILES: &str = "files";

/// Whether this exit status requests a checkpoint.
pub(super) fn is_requested(spec: &JobSpec, exit: RunExit) -> bool {
    exit.signal.is_none() && exit.code.is_some() && exit.code == spec.checkpoint_exit_code
}

/// Whether a resumed run adds to the standard output and error of the run before. After an eviction
/// of a job without a project, they start again, as in HTCondor.
pub(super) fn continues_output(spec: &JobSpec) -> bool {
    spec.checkpoint_exit_code.is_some() || crate::internal::project::is_in(spec)
}

/// Rewrites `spec` so that its output transfer stores a checkpoint in `directory`.
pub(super) fn checkpoint_spec(directory: &str, spec: JobSpec) -> JobSpec {
    let keeps_output = continues_output(&spec);
    let stored_path = |path: Option<String>, name| {
        path.filter(|_| keeps_output)
            .map(|_| format!("{directory}/{name}"))
    };
    JobSpec {
        output: stored_path(spec.output, "stdout"),
        error: stored_path(spec.error, "stderr"),
        executable: spec.executable,
        transfer_executable: spec.transfer_executable,
        initial_dir: Some(format!("{directory}/{FILES}")),
        transfer_output: spec.checkpoint_files.or(spec.transfer_output),
        transfer_input: spec.transfer_input,
        file_transfer: spec.file_transfer,
        preserve_paths: Some(true),
        ..JobSpec::default()
    }
}

impl QueueCore {
    /// Makes the checkpoint whose files have all arrived the job's current one.
    pub(super) fn adopt_checkpoint(&mut self, key: JobKey) {
        if let (Some(access), Some(job)) = (self.access(key), self.jobs.get_mut(&key)) {
            let earlier = access.checkpoint(key, job.checkpoints);
            job.checkpoints += 1;
            self.out.then.extend(earlier.map(QueueEffect::Discard));
        }
    }

    /// Handles a run that exited with its checkpoint code, after its files were transferred.
    pub(super) fn on_checkpoint(&mut self, now: Timestamp, key: JobKey) {
        self.adopt_checkpoint(key);
        let Some(job) = self.jobs.get_mut(&key) else {
            return;
        };
        // For job policies, the next run continues the same run.
        job.starts = job.starts.saturating_sub(1);
        let reason = format!("it is resuming from checkpoint {}", job.checkpoints);
        self.log(now, key, JobLogEvent::Checkpointed);
        self.make_idle(now, key, Some(reason.into()));
    }
}
