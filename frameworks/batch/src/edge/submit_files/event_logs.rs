//! Sends the [backlog](crate::internal::store::backlog) of event-log text to the machines that have the logs.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use allotment_proto::internal::allot::JobSelection;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tonic::Status;

use super::FileHost;
use super::links::ReplicaLinks;
use super::operations::FileOperation;
use crate::edge::database::LOG_RETRY;
use crate::edge::serve::QueueServer;
use crate::internal::core::QueueCore;
use crate::internal::core::submit_machine::SubmitMachine;
use crate::internal::store::backlog::LogBatch;
use crate::local_files::LocalFiles;

/// How long a response waits for the events before it. They usually take one round trip.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(5);

/// The process that sees the files of `machine`. It touches no file.
fn file_host(
    local: &LocalFiles,
    links: &ReplicaLinks,
    machine: &SubmitMachine,
) -> Option<FileHost> {
    match local.sees(machine) {
        true => Some(FileHost::Leader),
        false => links.to(machine).ok(),
    }
}

impl QueueServer {
    pub(in crate::edge) async fn run_event_forwarding(&self) -> Infallible {
        let backlog = &self.local.backlog;
        let (mut texts, mut links) = (backlog.changes(), self.links.open.subscribe());
        let mut writes = FuturesUnordered::new();
        let mut retries = tokio::time::interval(LOG_RETRY);
        loop {
            let batches = backlog.claim(|machine| file_host(&self.local, &self.links, machine));
            writes.extend(
                batches
                    .into_iter()
                    .map(|(host, batch)| self.forward(host, batch)),
            );
            tokio::select! {
                _ = texts.changed() => {}
                _ = links.changed() => backlog.retry(),
                _ = retries.tick() => {
                    let group = self.directory.group();
                    (self.local).set_has_replicas(group.is_some_and(|it| it.members.len() > 1));
                    backlog.retry();
                }
                Some(()) = writes.next() => {}
            }
        }
    }

    async fn forward(&self, host: FileHost, batch: LogBatch) {
        match self.write_batch(&host, batch.clone()).await {
            Ok(n_written) => self.local.backlog.on_written(&batch, n_written),
            Err(error) => {
                if !batch.is_repeated() {
                    tracing::warn!(path = batch.key, %error, "cannot write the event log; retrying");
                }
                self.local.backlog.on_failed(&batch);
            }
        }
    }

    /// Writes the first texts of a batch, and returns their number.
    async fn write_batch(&self, host: &FileHost, batch: LogBatch) -> anyhow::Result<usize> {
        let log = self
            .read_history(move |reader| reader.texts_of(&batch))
            .await?;
        let (n_texts, path, texts) = (log.texts.len(), log.path, log.texts);
        let mut session = host.open_as(log.user);
        (session.call(FileOperation::WriteEvents { path, texts }, Bytes::new())).await?;
        Ok(n_texts)
    }

    /// The remote machines of the selected unfinished jobs, one for each host.
    pub(in crate::edge) async fn remote_machines_of(
        &self,
        selection: &JobSelection,
    ) -> Result<Vec<Arc<SubmitMachine>>, Status> {
        let of_jobs = selection.jobs.iter().map(|job| job.cluster);
        let ids = BTreeSet::from_iter(of_jobs.chain(selection.clusters.iter().copied()));
        let is_all = selection.all();
        let find = move |core: &QueueCore| {
            let selected = core
                .remote_clusters()
                .filter(|(id, _)| is_all || ids.contains(id));
            let by_host = BTreeMap::from_iter(selected.map(|(_, it)| (&it.host, it)));
            by_host.into_values().cloned().collect()
        };
        Ok(self.handle.peek(find).await?)
    }

    /// Waits briefly until the committed events are in their logs on these machines. Returns whether
    /// all of them could be tried. The future does not keep the term's database open.
    pub(in crate::edge) fn await_events(
        &self,
        machines: Vec<Arc<SubmitMachine>>,
    ) -> impl Future<Output = bool> + use<> {
        let (local, links) = (Arc::clone(&self.local), Arc::clone(&self.links));
        let flush = async move {
            let mut are_all_reached = true;
            for machine in machines {
                match file_host(&local, &links, &machine) {
                    Some(_) => local.backlog.flushed(&machine.host).await,
                    None => are_all_reached = false,
                }
            }
            are_all_reached
        };
        async { (tokio::time::timeout(EVENTS_TIMEOUT, flush).await).unwrap_or(false) }
    }
}
