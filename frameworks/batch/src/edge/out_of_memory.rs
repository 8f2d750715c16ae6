//! Says in the log of a batch script that it was killed for its memory. Its supervisor cannot, because
//! the kernel kills that too.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::serve::QueueServer;
use super::submit_files::operations::{FileOperation, FileWrite};
use crate::internal::core::FinishedJob;
use crate::internal::core::job::JobKey;
use crate::summary::JobPhase;

/// Those who wait for the job should find the line, but a hung file system must not stop the queue.
const TIMEOUT: Duration = Duration::from_millis(100);

impl QueueServer {
    pub(super) async fn report_if_out_of_memory(&self, ended: FinishedJob) {
        if !ended.removed && ended.exit_signal == Some(Signal::SIGKILL as i32) {
            let server = self.clone();
            let report = tokio::spawn(async move { server.append_line(ended.job).await });
            let _continues = tokio::time::timeout(TIMEOUT, report).await;
        }
    }

    async fn append_line(&self, key: JobKey) -> Option<()> {
        let job = self
            .read_history(move |reader| reader.show(key))
            .await
            .ok()??;
        if job.end.final_phase() != JobPhase::OutOfMemory {
            return None;
        }
        let view = self.history_view(&job);
        let id =
            (job.cluster.array.as_ref()).map_or(key.cluster, |it| it.job_id(key.cluster, key.proc));
        let line = format!(
            "slurmstepd: error: Detected 1 oom-kill event(s) in StepId={id}.batch. Some of your \
             processes may have been killed by the cgroup out-of-memory handler.\n"
        );
        // The file is not created, because the agent may not share the job's directory.
        let append = FileOperation::Write(FileWrite {
            path: view.error,
            flags: "a".to_owned(),
            ..FileWrite::default()
        });
        let host = self.file_host_of(key).await.ok()?;
        let mut session = host.open_as(job.cluster.template.user.clone());
        session.call(append, line.into()).await.ok().map(drop)
    }
}
