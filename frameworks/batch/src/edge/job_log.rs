//! Streams a job's standard output or error, from its sandbox or from its file on the submit machine.

use std::time::Duration;

use allotment_framework_sdk::sandbox::{SandboxesError, Window};
use allotment_proto::internal::allot;
use allotment_types::{AgentId, TaskId};
use bytes::Bytes;
use futures_util::StreamExt as _;
use tonic::Status;

use super::http::{Streamed, async_stream};
use super::serve::QueueServer;
use super::submit_files::FileSession;
use crate::internal::core::job::JobKey;
use crate::internal::core::spool::{JobFileAccess, rebase_path};
use crate::internal::job_options;

/// How often a followed file is checked for new data.
const POLL: Duration = Duration::from_millis(200);

/// A file whose first chunk has been read.
struct OpenedOutput {
    session: FileSession,
    path: String,
    first: Bytes,
}

impl QueueServer {
    pub(super) async fn job_log(
        &self,
        mut job: allot::JobView,
        request: &allot::ReadJobLogRequest,
        unfinished: bool,
    ) -> Result<Streamed<allot::SandboxChunk>, Status> {
        let key = JobKey::from(&request.job);
        let edited_run = self.inspect(move |core| {
            core.job(key)?.launched_with.as_ref()?;
            core.spec_of_run(key)
                .filter(|spec| !job_options::is_slurm(spec))
        });
        if let Some(spec) = edited_run.await? {
            (job.output, job.error) = (
                spec.output.unwrap_or_default(),
                spec.error.unwrap_or_default(),
            );
        }
        let name = if request.stderr { "stderr" } else { "stdout" };
        let path = if request.stderr {
            &job.error
        } else {
            &job.output
        };
        let framework = self.agents.framework.lock().ok().and_then(|id| id.clone());
        let (Some(task), Some(agent)) = (&job.task_id, &job.agent_id) else {
            return Err(Status::failed_precondition(format!(
                "job {key} is {} and has not run yet, so it has no output",
                job.state
            )));
        };
        let task = TaskId::parse(task).map_err(|error| Status::internal(error.to_string()))?;
        let agent = AgentId::parse(agent).map_err(|error| Status::internal(error.to_string()))?;
        if self.writes_directly(key, request.stderr).await? {
            let followed_task = (request.follow && unfinished).then_some(task);
            let mut opened = self.open_transferred(&job, path).await?;
            // The run may be about to create it.
            while opened.is_none() && self.is_run_active(followed_task.clone()).await {
                tokio::time::sleep(POLL).await;
                opened = self.open_transferred(&job, path).await?;
            }
            let opened = opened.ok_or_else(|| {
                Status::failed_precondition(format!(
                    "job {key} writes to {path}, which cannot be read; check that the file exists \
                     where the job was submitted"
                ))
            })?;
            return Ok(self.tail(opened, followed_task));
        }
        let window = Window {
            offset: 0,
            length: None,
            follow: request.follow && unfinished,
        };
        let read = match &framework {
            Some(framework) => {
                let sandboxes = &self.agents.sandboxes;
                sandboxes.read(&agent, framework, &task, name, window).await
            }
            None => Err(SandboxesError::Away("not connected to a master".to_owned())),
        };
        match read {
            Ok(pieces) => {
                let mut offset = 0;
                let chunks = pieces.map(move |piece| {
                    let data = piece.map_err(|error| Status::unavailable(error.to_string()))?;
                    let chunk = allot::SandboxChunk {
                        offset,
                        data,
                        ..Default::default()
                    };
                    offset += chunk.data.len() as u64;
                    Ok(chunk)
                });
                Ok(Box::pin(chunks))
            }
            // The sandbox is deleted or unreachable, so fall back to the transferred file.
            Err(error) => match self.open_transferred(&job, path).await? {
                Some(opened) => Ok(self.tail(opened, None)),
                None => Err(Status::unavailable(error.to_string())),
            },
        }
    }

    /// Whether the latest run of a job writes to its `output` or `error` file directly.
    async fn writes_directly(&self, key: JobKey, stderr: bool) -> Result<bool, Status> {
        let current = self.inspect(move |core| {
            let job = core.job(key)?;
            let run = job.running().map(|running| &running.run);
            Some(run.or(job.last_run.as_deref()).map(|run| run.direct))
        });
        let direct = match current.await? {
            Some(direct) => direct,
            None => {
                let history_job = self.read_history(move |reader| reader.show(key)).await?;
                history_job.and_then(|history_job| history_job.end.run?.direct)
            }
        };
        Ok(direct.is_some_and(|direct| if stderr { direct.error } else { direct.output }))
    }

    async fn is_run_active(&self, run: Option<TaskId>) -> bool {
        let is_active =
            self.inspect(move |core| run.is_some_and(|run| core.job_of(&run).is_some()));
        is_active.await.unwrap_or(false)
    }

    /// Streams a file, and keeps following it while the run `followed_task` is active.
    fn tail(
        &self,
        mut file: OpenedOutput,
        mut followed_task: Option<TaskId>,
    ) -> Streamed<allot::SandboxChunk> {
        let server = self.clone();
        async_stream(move |out| async move {
            let (mut offset, mut read) = (0, Ok(file.first));
            while !out.is_closed() {
                match read {
                    Ok(data) if data.is_empty() => {
                        if followed_task.is_none() {
                            return;
                        }
                        tokio::time::sleep(POLL).await;
                        // After the end of the run, the file is read to its end once more.
                        if !server.is_run_active(followed_task.clone()).await {
                            followed_task = None;
                        }
                    }
                    Ok(data) => {
                        let chunk = allot::SandboxChunk {
                            offset,
                            data,
                            ..Default::default()
                        };
                        offset += chunk.data.len() as u64;
                        let _gone = out.send(Ok(chunk)).await;
                    }
                    Err(error) => {
                        let status = Status::internal(format!("cannot read the output: {error}"));
                        let _gone = out.send(Err(status)).await;
                        return;
                    }
                }
                read = file.session.read(&file.path, offset).await;
            }
        })
    }

    /// Opens the transferred output of a job at `path`, as the job's owner. `None` if it cannot be
    /// read, and an error if its machine is disconnected.
    async fn open_transferred(
        &self,
        job: &allot::JobView,
        path: &str,
    ) -> Result<Option<OpenedOutput>, Status> {
        let Some(spec) = job.spec.as_ref().filter(|_| !path.is_empty()) else {
            return Ok(None);
        };
        let key = JobKey {
            cluster: job.cluster,
            proc: job.proc,
        };
        let access = JobFileAccess::of_cluster(&self.spool_dir, key.cluster, spec);
        let path = match spec.spool {
            Some(_) => rebase_path(&access.outputs(key), path),
            None => path.to_owned(),
        };
        let mut session = self.file_host_of(key).await?.open(access);
        let first = session.read(&path, 0).await.ok();
        Ok(first.map(|first| OpenedOutput {
            session,
            path,
            first,
        }))
    }
}
