//! Completed jobs that are left in the queue (`leave_in_queue`, and spooled jobs with their output)
//! until a user removes them or their expression becomes false.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use allotment_proto::internal::allot::{
    FilePiece, JobActionRequest, JobSelection, ListHistoryRequest,
};
use tonic::Status;

use super::http::Streamed;
use super::permissions::QueueCaller;
use super::serve::{QueueServer, blocking};
use super::{QueueRequest, spool_dir};
use crate::internal::core::job::JobKey;
use crate::internal::core::outside_machine::is_spooled_automatically;
use crate::internal::core::removal::{SelectedAs, keeps_output};
use crate::internal::core::spool::JobFileAccess;
use crate::internal::core::{QueueCore, job_ad};
use crate::internal::job_options::policy_text;
use crate::internal::store::HistoryJob;
use allotment_framework_sdk::runtime;

/// The cleanup interval. It only delays freeing disk space, because commands evaluate the
/// expressions themselves.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

/// How often jobs without output are looked for.
const DISMISSAL_INTERVAL: Duration = Duration::from_secs(2);

fn spools(jobs: &[HistoryJob]) -> impl Iterator<Item = String> {
    jobs.iter()
        .filter_map(|history_job| history_job.cluster.template.spool.clone())
}

impl QueueServer {
    async fn left_in_queue(
        &self,
        selection: Option<JobSelection>,
    ) -> Result<Vec<HistoryJob>, Status> {
        let request = ListHistoryRequest {
            selection,
            left: Some(true),
            ..ListHistoryRequest::default()
        };
        Ok(self
            .read_history(move |reader| reader.history(&request, usize::MAX))
            .await?
            .0)
    }

    /// Returns the selected jobs that are left in the queue and that the caller may remove, and the
    /// notes about their output. Entries that select nothing else are removed from the selection.
    pub(super) async fn take_left_in_queue(
        &self,
        caller: &QueueCaller,
        request: &mut JobActionRequest,
    ) -> Result<(Vec<HistoryJob>, Vec<String>), Status> {
        let selection = &mut request.selection;
        let mut left = self.left_in_queue(Some(selection.clone())).await?;
        if selection.all() {
            left.retain(|history_job| caller.check_may_act_for(&history_job.cluster.owner).is_ok());
        }
        left.iter()
            .try_for_each(|history_job| caller.check_may_act_for(&history_job.cluster.owner))?;
        if left.is_empty() {
            return Ok(Default::default());
        }
        let keys: BTreeSet<JobKey> = left.iter().map(|history_job| history_job.key).collect();
        let mut named = BTreeSet::from_iter(selection.jobs.iter().map(JobKey::from));
        selection.jobs.retain(|id| !keys.contains(&id.into()));
        named.retain(|_| selection.jobs.is_empty());
        let ended = self
            .inspect(move |core| {
                let clusters = keys.iter().map(|key| key.cluster);
                clusters
                    .filter(|id| core.progress(*id).is_none())
                    .collect::<BTreeSet<_>>()
            })
            .await?;
        selection.clusters.retain(|id| !ended.contains(id));
        // If jobs of a cluster were removed, this request may be the repetition of that removal.
        let mut cleaned = BTreeMap::new();
        if request.discard_output.is_none() {
            let spooled = left.iter().filter(|it| it.cluster.template.spool.is_some());
            cleaned.extend(spooled.map(|it| (it.key.cluster, it.cluster.total)));
            cleaned.retain(|id, _| ended.contains(id));
        }
        let cleaned = self.read_history(move |reader| {
            let mut whole = BTreeSet::new();
            for (id, total) in cleaned {
                let ends = reader.ends_of(id, None)?;
                if ends.iter().filter(|(_, end)| !end.removed).count() == total as usize {
                    whole.insert(id);
                }
            }
            Ok(whole)
        });
        let cleaned = cleaned.await?;
        let stays = |job: &mut HistoryJob| {
            let selected = if named.contains(&job.key) {
                SelectedAs::Named
            } else if cleaned.contains(&job.key.cluster) {
                SelectedAs::FinishedCluster
            } else {
                SelectedAs::Cancelled
            };
            keeps_output(&job.cluster.template, request, selected)
        };
        let mut notes = Vec::new();
        if let n @ 1.. = left.extract_if(.., stays).count() {
            notes.push(format!(
                "{n} finished job(s) keep their output for `allot job fetch`; to delete it, run \
                 `allot job rm --discard-output` with their ids, or set `discard_output` over gRPC"
            ));
        }
        if let n @ 1.. = spools(&left).count() {
            notes.push(format!(
                "the stored output of {n} finished job(s) is deleted"
            ));
        }
        Ok((left, notes))
    }

    /// Removes these jobs from the queue, and deletes the spooled files of clusters that have no
    /// other jobs.
    pub(super) async fn dismiss(&self, jobs: &[HistoryJob]) -> Result<(), Status> {
        if jobs.is_empty() {
            return Ok(());
        }
        let ends = jobs
            .iter()
            .map(|history_job| (history_job.key, history_job.end.sequence));
        self.send_request(QueueRequest::Dismiss(ends.collect()))
            .await?;
        let finished: BTreeSet<String> = spools(jobs).collect();
        if finished.is_empty() {
            Ok(())
        } else {
            self.sweep(finished).await
        }
    }

    pub(super) async fn sweep(&self, finished: BTreeSet<String>) -> Result<(), Status> {
        // In this order a job that ends meanwhile is seen at least once.
        let mut used = self.inspect(QueueCore::spool_dir_names).await?;
        used.extend(spools(&self.left_in_queue(None).await?));
        let (space, root) = (Arc::clone(&self.space), self.spool_dir.clone());
        let sweep = move || {
            let mut kept = used.clone();
            {
                // These files are for a later submission under the same name.
                let mut uploads = space.uploads();
                uploads.retain(|_, at| runtime::now().since(*at) < spool_dir::ORPHAN_LIFETIME);
                kept.extend(uploads.keys().cloned());
            }
            let removed = spool_dir::sweep(&space.directory, &root, &kept, &finished);
            space.update_submitted(&used);
            Ok(removed)
        };
        for path in blocking(sweep).await? {
            self.mirror(&path).await?;
        }
        Ok(())
    }

    /// The spool's directories that have a missing or damaged file and belong to no upload. They fail
    /// every backup, so they do not stay for a day after their jobs are removed.
    pub(super) async fn damaged_spools(&self) -> Result<BTreeSet<String>, Status> {
        let (replicas, root) = (self.directory.clone(), self.spool_dir.clone());
        let mut damaged = blocking(move || Ok(spool_dir::damaged(&replicas, &root))).await?;
        if !damaged.is_empty() {
            let used = self.inspect(QueueCore::spool_dir_names).await?;
            let submitted = self.space.submitted();
            damaged.retain(|name| used.contains(name) || submitted.contains(name));
            drop(submitted);
            self.space
                .uploads()
                .retain(|name, _| !damaged.contains(name));
        }
        Ok(damaged)
    }

    async fn clean_up(&self) -> Result<(), Status> {
        let (mut left, server) = (self.left_in_queue(None).await?, self.clone());
        let expired = blocking(move || {
            left.retain(|history_job| {
                !job_ad::is_left_in_queue(
                    &server.history_view(history_job),
                    runtime::now().as_secs_f64(),
                )
            });
            Ok(left)
        });
        self.dismiss(&expired.await?).await?;
        self.sweep(self.damaged_spools().await?).await
    }

    /// Periodically removes expired jobs and unused spooled files.
    pub(crate) async fn run_cleanup(&self) -> Infallible {
        loop {
            tokio::time::sleep(CLEANUP_INTERVAL).await;
            if let Err(status) = self.clean_up().await {
                tracing::warn!(error = status.message(), "cannot scan spooled files");
            }
        }
    }

    pub(crate) async fn run_dismissal(&self) -> Infallible {
        loop {
            tokio::time::sleep(DISMISSAL_INTERVAL).await;
            self.dismiss_empty().await;
        }
    }

    /// Removes the completed jobs that were spooled automatically and have left nothing to fetch.
    pub(super) async fn dismiss_empty(&self) {
        let mut since = self.undismissed.lock().await;
        match self.dismiss_empty_since(*since).await {
            Ok(next) => *since = next,
            Err(status) => tracing::debug!(error = status.message(), "cannot dismiss jobs"),
        }
    }

    /// Examines the history from the sequence number `since`, and returns the next one.
    async fn dismiss_empty_since(&self, since: u64) -> Result<u64, Status> {
        let request = ListHistoryRequest {
            left: Some(true),
            since: Some(since),
            ..ListHistoryRequest::default()
        };
        let root = self.spool_dir.clone();
        let is_empty = move |HistoryJob { key, cluster, .. }: &HistoryJob| {
            let outputs =
                JobFileAccess::of_cluster(&root, key.cluster, &cluster.template).outputs(*key);
            is_spooled_automatically(&cluster.template)
                && cluster.log(key.proc).is_none()
                && policy_text(&cluster.template, "LeaveJobInQueue").is_none()
                && Path::new(&outputs).try_exists().is_ok_and(|exists| !exists)
        };
        let found = self.read_history(move |reader| {
            let (mut jobs, _) = reader.history(&request, usize::MAX)?;
            let next = jobs.first().map_or(since, |latest| latest.end.sequence + 1);
            jobs.retain(is_empty);
            Ok((jobs, next))
        });
        let (empty, next) = found.await?;
        self.dismiss(&empty).await.map(|()| next)
    }

    /// The output of a spooled job.
    pub(super) async fn output(
        &self,
        caller: &QueueCaller,
        key: JobKey,
    ) -> Result<Streamed<FilePiece>, Status> {
        let ended = self.read_history(move |reader| reader.show(key)).await?;
        // A search without the job's position would make fetching an array quadratic.
        let sequence = ended.as_ref().map(|job| job.end.sequence);
        let request = ListHistoryRequest {
            left: Some(true),
            since: sequence,
            before: Some(sequence.map_or(0, |it| it + 1)),
            ..ListHistoryRequest::default()
        };
        let (mut left, _) = self
            .read_history(move |reader| reader.history(&request, 1))
            .await?;
        let found = left.pop_if(|job| job.key == key && job.cluster.template.spool.is_some());
        let Some(HistoryJob { cluster, .. }) = found else {
            // It may have been dismissed since the caller listed it.
            let template = ended.as_ref().map(|job| &job.cluster.template);
            if template.is_some_and(is_spooled_automatically) {
                return Ok(Box::pin(tokio_stream::empty()));
            }
            let is_unfinished = move |core: &QueueCore| {
                core.job(key).is_some() || core.unmaterialized(key.cluster).contains(key.proc)
            };
            let cause = match template.map(|it| it.spool.is_some()) {
                Some(true) => "it was removed, or its output was fetched or has expired",
                Some(false) => "it is not spooled, so its files are where the job has written them",
                None if self.inspect(is_unfinished).await? => {
                    "it has not ended; wait for it with WaitJobs or `allot job wait`"
                }
                None => "it was not in the history; see `allot job history`",
            };
            return Err(Status::not_found(format!(
                "the queue has no stored output for job {key}: {cause}"
            )));
        };
        caller.check_is_owner(&cluster.owner)?;
        let access = JobFileAccess::of_cluster(&self.spool_dir, key.cluster, &cluster.template);
        Ok(spool_dir::stream_output(
            self.directory.clone(),
            access,
            key,
            cluster.log(key.proc).map(String::from),
        ))
    }
}
