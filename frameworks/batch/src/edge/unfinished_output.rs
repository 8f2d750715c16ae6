//! The files of projects whose jobs have not finished: a fetch gets them, and a removal keeps them.

use allotment_framework_sdk::sandbox::{SandboxesError, Window};
use allotment_projects::task::RESULTS_FILE;
use allotment_proto::internal::allot::{FilePiece, JobActionRequest, JobSelection};
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _};
use tonic::Status;

use super::http::Streamed;
use super::permissions::QueueCaller;
use super::serve::QueueServer;
use super::{QueueRequest, spool_dir};
use crate::file_chunks::CHUNK_BYTES_MAX;
use crate::internal::core::job::{JobKey, KeptOutput};
use crate::internal::core::{JobAction, QueueCore};

/// The unfinished jobs of a selection for which `is_wanted` holds.
fn selected(
    core: &QueueCore,
    selection: &JobSelection,
    is_wanted: impl Fn(JobKey) -> bool,
) -> Vec<JobKey> {
    let named = selection.jobs.iter().map(JobKey::from);
    let clusters = core.unfinished_clusters().filter(|(id, cluster)| {
        let has_results = cluster.template.delivery.is_some()
            || crate::internal::project::is_in(&cluster.template);
        has_results && (selection.all() || selection.clusters.contains(id))
    });
    let jobs = clusters.flat_map(|(id, _)| core.jobs_of(id));
    named.chain(jobs).filter(|key| is_wanted(*key)).collect()
}

impl QueueServer {
    /// The notes on the files of jobs that are about to be removed.
    pub(super) async fn removal_notes(
        &self,
        selection: &JobSelection,
    ) -> Result<Vec<String>, Status> {
        let selection = selection.clone();
        let jobs = self.inspect(move |core| {
            (
                selected(core, &selection, |key| core.may_have_project_files(key)),
                selected(core, &selection, |key| core.loses_files_on_removal(key)),
            )
        });
        let (returning, losing) = jobs.await?;
        let returned = returning.first().map(|first| {
            format!(
                "the files of {} job(s) come back once they have stopped; `allot job wait {}` waits for that",
                returning.len(),
                first.cluster
            )
        });
        let lost = losing.first().map(|first| {
            format!(
                "the files of {} running job(s) do not come back, because they have no project; \
                 `allot job logs {first}` prints the output, and a job with `--project .` returns both",
                losing.len()
            )
        });
        Ok(returned.into_iter().chain(lost).collect())
    }

    /// Completes a removal with `discard_output`: it waits for no run, and keeps no files.
    pub(super) async fn discard_removed(
        &self,
        caller: &QueueCaller,
        mut request: JobActionRequest,
    ) -> Result<(), Status> {
        loop {
            let selection = request.selection.clone();
            let waiting = self.inspect(move |core| {
                selected(core, &selection, |key| {
                    core.job(key).is_some_and(|it| it.is_removed)
                })
            });
            let selection = JobSelection {
                jobs: waiting.await?.into_iter().map(Into::into).collect(),
                ..JobSelection::default()
            };
            if selection.jobs.is_empty() {
                break;
            }
            let act = QueueRequest::Act {
                action: JobAction::VacateFast,
                selection,
                reason: request.reason.clone(),
            };
            match self.change_jobs(act).await {
                // One of them has just ended.
                Err(status) if status.code() == tonic::Code::NotFound => {}
                done => drop(done?),
            }
        }
        let (left, _) = self.take_left_in_queue(caller, &mut request).await?;
        self.dismiss(&left).await
    }

    /// What an unfinished job has written so far, as the output that it would have.
    pub(super) async fn unfinished_output(
        &self,
        caller: &QueueCaller,
        key: JobKey,
    ) -> Result<Streamed<FilePiece>, Status> {
        let found = self.inspect(move |core| {
            let running = core
                .job(key)?
                .running()
                .filter(|it| it.kept == KeptOutput::Nothing);
            let run = running.map(|it| (it.run.agent.clone(), it.run.task.clone()));
            let owner = core.cluster(key.cluster)?.owner.clone();
            Some((
                owner,
                core.results_destination(key)?,
                core.access(key)?,
                run,
            ))
        });
        let Some((owner, path, access, run)) = found.await? else {
            return Ok(Box::pin(tokio_stream::empty()));
        };
        caller.check_is_owner(&owner)?;
        let framework = self.agents.framework.lock().ok().and_then(|it| it.clone());
        if let Some(((agent, task), framework)) = run.zip(framework) {
            let read = (self.agents.sandboxes).read(
                &agent,
                &framework,
                &task,
                RESULTS_FILE,
                Window::default(),
            );
            return match read.await {
                Ok(data) => Ok(Box::pin(into_pieces(data, path))),
                // It has not started, or it has ended without a change.
                Err(SandboxesError::NotFound(_)) => Ok(Box::pin(tokio_stream::empty())),
                Err(error) => Err(unreadable(&error)),
            };
        }
        Ok(spool_dir::stream_output(
            self.directory.clone(),
            access,
            key,
            None,
        ))
    }
}

fn unreadable(error: &SandboxesError) -> Status {
    Status::failed_precondition(format!("cannot read the files of a running job: {error}"))
}

/// Only the last piece of a file may be short.
fn into_pieces(
    data: impl Stream<Item = Result<Bytes, SandboxesError>> + Unpin,
    path: String,
) -> impl Stream<Item = Result<FilePiece, Status>> {
    futures_util::stream::unfold(Some((data.fuse(), BytesMut::new(), 0)), move |state| {
        let path = path.clone();
        async move {
            let (mut data, mut buffer, offset) = state?;
            while buffer.len() < CHUNK_BYTES_MAX
                && let Some(next) = data.next().await
            {
                match next {
                    Ok(bytes) => buffer.extend_from_slice(&bytes),
                    Err(error) => return Some((Err(unreadable(&error)), None)),
                }
            }
            let len = buffer.len().min(CHUNK_BYTES_MAX);
            let piece = FilePiece {
                path,
                mode: 0o600,
                offset: Some(offset),
                data: Some(buffer.split_to(len).freeze()),
                ..FilePiece::default()
            };
            Some((
                Ok(piece),
                (len == CHUNK_BYTES_MAX).then_some((data, buffer, offset + len as u64)),
            ))
        }
    })
}
