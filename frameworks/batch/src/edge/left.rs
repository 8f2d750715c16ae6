//! Completed jobs that are left in the queue (`leave_in_queue`, and spooled jobs with their output)
//! until a user removes them or their expression becomes false.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use allotment_proto::allot::{FilePiece, JobSelection, ListHistoryRequest};
use tonic::Status;

use super::http::Streamed;
use super::rights::Asker;
use super::serve::{Server, blocking};
use super::{QueueRequest, kept};
use crate::core::job::JobKey;
use crate::core::kept::Access;
use crate::core::{Core, job_ad};
use crate::store::Past;
use allotment_framework_sdk::runtime;

/// The cleanup interval. It only delays freeing disk space, because commands evaluate the
/// expressions themselves.
const TIDY_INTERVAL: Duration = Duration::from_secs(600);

fn spools(jobs: &[Past]) -> impl Iterator<Item = String> {
    jobs.iter()
        .filter_map(|past| past.cluster.template.spool.clone())
}

impl Server {
    async fn left(&self, selection: Option<JobSelection>) -> Result<Vec<Past>, Status> {
        let request = ListHistoryRequest {
            selection,
            left: Some(true),
            ..ListHistoryRequest::default()
        };
        Ok(self
            .read(move |reader| reader.history(&request, usize::MAX))
            .await?
            .0)
    }

    /// Returns the selected jobs that are left in the queue and that the caller may remove. Entries
    /// that select nothing else are removed from `selection`.
    pub(super) async fn take_left(
        &self,
        asker: &Asker,
        selection: &mut JobSelection,
    ) -> Result<Vec<Past>, Status> {
        let mut left = self.left(Some(selection.clone())).await?;
        if selection.all() {
            left.retain(|past| asker.touches(&past.cluster.owner).is_ok());
        }
        left.iter()
            .try_for_each(|past| asker.touches(&past.cluster.owner))?;
        if left.is_empty() {
            return Ok(left);
        }
        let keys: BTreeSet<JobKey> = left.iter().map(|past| past.key).collect();
        selection.jobs.retain(|id| !keys.contains(&id.into()));
        let ended = self
            .inspect(move |core| {
                let clusters = keys.iter().map(|key| key.cluster);
                clusters
                    .filter(|id| core.progress(*id).is_none())
                    .collect::<BTreeSet<_>>()
            })
            .await?;
        selection.clusters.retain(|id| !ended.contains(id));
        Ok(left)
    }

    /// Removes these jobs from the queue, and deletes the spooled files of clusters that have no
    /// other jobs.
    pub(super) async fn dismiss(&self, jobs: &[Past]) -> Result<(), Status> {
        if jobs.is_empty() {
            return Ok(());
        }
        let ends = jobs.iter().map(|past| (past.key, past.end.sequence));
        self.ask(QueueRequest::Dismiss(ends.collect())).await?;
        let over: BTreeSet<String> = spools(jobs).collect();
        if over.is_empty() {
            Ok(())
        } else {
            self.sweep(over).await
        }
    }

    async fn sweep(&self, over: BTreeSet<String>) -> Result<(), Status> {
        // In this order a job that ends meanwhile is seen at least once.
        let mut used = self.inspect(Core::folders).await?;
        used.extend(spools(&self.left(None).await?));
        let root = self.kept.clone();
        blocking(move || {
            kept::sweep(&root, &used, &over);
            Ok(())
        })
        .await
    }

    async fn tidy(&self) -> Result<(), Status> {
        let (mut left, server) = (self.left(None).await?, self.clone());
        let expired = blocking(move || {
            left.retain(|past| !job_ad::stays(&server.past(past), runtime::now().as_secs_f64()));
            Ok(left)
        });
        self.dismiss(&expired.await?).await?;
        self.sweep(BTreeSet::new()).await
    }

    /// Periodically removes expired jobs and unused spooled files.
    pub(crate) async fn keep_tidy(&self) -> Infallible {
        loop {
            tokio::time::sleep(TIDY_INTERVAL).await;
            if let Err(status) = self.tidy().await {
                tracing::warn!(error = status.message(), "cannot scan spooled files");
            }
        }
    }

    /// The output of a spooled job.
    pub(super) async fn output(
        &self,
        asker: &Asker,
        key: JobKey,
    ) -> Result<Streamed<FilePiece>, Status> {
        let selection = JobSelection {
            jobs: vec![key.into()],
            ..JobSelection::default()
        };
        let found = self
            .left(Some(selection))
            .await?
            .pop()
            .filter(|past| past.cluster.template.spool.is_some());
        let Some(Past { cluster, .. }) = found else {
            return Err(Status::not_found(format!(
                "the queue has no stored output for job {key}: it has not completed, was \
                 removed, or was submitted without -spool"
            )));
        };
        asker.is(&cluster.owner)?;
        let access = Access::of(&self.kept, key.cluster, &cluster.template);
        Ok(kept::send(
            access,
            key,
            cluster.log(key.proc).map(String::from),
        ))
    }
}
