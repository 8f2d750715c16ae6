//! The progress of DAGs, as reported by their runners.
//!
//! It is for display only and affects no decision. Each DAG has a file in the spool, so that the next
//! leader shows it even if its runner is gone. A runner sends a full report again when the queue
//! does not know its DAG.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allotment_files::internal::{FileMode, replace_unsynced};
use allotment_proto::internal::allot::{DagView, ReportDagRequest};
use prost::Message as _;
use tonic::Status;

use super::permissions::QueueCaller;
use super::serve::{QueueServer, blocking};
use super::spool_dir;

/// The subdirectory of the spool with the latest report of each DAG, named by its cluster.
pub(super) const DAGS_DIRECTORY: &str = "dags";

/// Beyond this number of DAGs, or this many bytes, the least recently reported ones are evicted.
const GRAPHS_MAX: usize = 1000;
const BYTES_MAX: usize = 128 * 1024 * 1024;
/// The approximate memory of one node, and the maximum length of its state name.
const NODE_BYTES: usize = 160;
const STATE_MAX: usize = 16;

/// The reported DAGs, each with its approximate size in bytes.
#[derive(Debug, Default)]
pub(crate) struct DagStatusCache(VecDeque<(DagView, usize)>);

/// The approximate memory of a DAG.
fn size(dag: &DagView) -> usize {
    2 * dag.encoded_len() + dag.nodes.len() * NODE_BYTES
}

impl QueueServer {
    fn dags_directory(&self) -> PathBuf {
        Path::new(&self.spool_dir).join(DAGS_DIRECTORY)
    }

    /// Loads the stored reports in the background. Requests for DAGs wait until that is done.
    pub(super) async fn load_dag_statuses(&self) {
        let mut cache = Arc::clone(&self.dag_statuses).lock_owned().await;
        let (replicas, directory) = (self.directory.clone(), self.dags_directory());
        tokio::task::spawn_blocking(move || {
            let files = fs::read_dir(directory).into_iter().flatten().flatten();
            let files = files.filter(|file| file.path().extension().is_none());
            let dags = files.filter_map(|file| {
                replicas.verify(&file.path()).ok()?;
                let dag = DagView::decode(fs::read(file.path()).ok()?.as_slice()).ok()?;
                let bytes = size(&dag);
                Some((dag, bytes))
            });
            let mut dags: Vec<_> = dags.collect();
            dags.sort_by_key(|(dag, _)| std::cmp::Reverse(dag.cluster));
            cache.0 = dags.into();
        });
    }

    /// Applies a report, and returns once it is stored and replicated.
    pub(super) async fn store_dag_report(
        &self,
        request: ReportDagRequest,
        caller: &QueueCaller,
    ) -> Result<(), Status> {
        let has_changes =
            request.whole || !request.dag.nodes.is_empty() || request.dag.exit_code.is_some();
        let mut cache = Arc::clone(&self.dag_statuses).lock_owned().await;
        let evicted = cache.apply_report(request, |owner| caller.check_may_act_for(owner))?;
        if !has_changes && evicted.is_empty() {
            return Ok(());
        }
        let (replicas, directory) = (self.directory.clone(), self.dags_directory());
        let changed = blocking(move || {
            let path_of = |cluster: u32| directory.join(cluster.to_string());
            let mut changed: Vec<PathBuf> = evicted.into_iter().map(path_of).collect();
            changed
                .iter()
                .for_each(|path| spool_dir::discard(&replicas, path));
            if let Some((dag, _)) = cache.0.front() {
                let path = path_of(dag.cluster);
                let stored = fs::create_dir_all(&directory)
                    .and_then(|()| replace_unsynced(&path, &dag.encode_to_vec(), FileMode::Umask));
                stored.map_err(|error| {
                    Status::internal(format!("cannot write {}: {error}", path.display()))
                })?;
                changed.push(path);
            }
            Ok(changed)
        });
        for path in changed.await? {
            self.mirror(&path).await?;
        }
        Ok(())
    }
}

impl DagStatusCache {
    /// Applies a report, and returns the DAGs that it evicts. `check_owner` checks that the caller
    /// may act for the DAG's owner.
    fn apply_report(
        &mut self,
        ReportDagRequest { dag, whole }: ReportDagRequest,
        check_owner: impl Fn(&str) -> Result<(), Status>,
    ) -> Result<Vec<u32>, Status> {
        let index = self
            .0
            .iter()
            .position(|(cached, _)| cached.cluster == dag.cluster);
        index
            .iter()
            .try_for_each(|index| check_owner(&self.0[*index].0.owner))?;
        let mut parents = dag.nodes.iter().flat_map(|node| &node.parents);
        if parents.any(|parent| *parent as usize >= dag.nodes.len())
            || dag.nodes.iter().any(|node| node.state.len() > STATE_MAX)
        {
            return Err(Status::invalid_argument(
                "a node has an invalid parent or state",
            ));
        }
        let graph = match index.and_then(|index| self.0.remove(index)) {
            _ if whole => {
                let bytes = size(&dag);
                (dag, bytes)
            }
            Some((mut cached, bytes)) => {
                cached.exit_code = dag.exit_code;
                for update in dag.nodes {
                    if let Some(node) = cached.nodes.get_mut(update.index as usize) {
                        (node.state, node.cluster, node.retries) =
                            (update.state, update.cluster, update.retries);
                    }
                }
                (cached, bytes)
            }
            None => {
                return Err(Status::not_found("unknown DAG; send a full report"));
            }
        };
        self.0.push_front(graph);
        let mut remaining_bytes = BYTES_MAX;
        let fit = self
            .0
            .iter()
            .take_while(|(_, bytes)| {
                remaining_bytes = remaining_bytes.saturating_sub(*bytes);
                remaining_bytes > 0
            })
            .count();
        let evicted = self.0.drain(fit.clamp(1, GRAPHS_MAX)..);
        Ok(evicted.map(|(dag, _)| dag.cluster).collect())
    }

    /// The DAG that a cluster runs, or else the DAG of which it is a node.
    pub(super) fn show(&self, cluster: u32) -> Result<DagView, Status> {
        let dags = || self.0.iter().map(|(dag, _)| dag);
        let has_cluster =
            |dag: &&DagView| dag.nodes.iter().any(|node| node.cluster == Some(cluster));
        let found = dags()
            .find(|dag| dag.cluster == cluster)
            .or_else(|| dags().find(has_cluster));
        found.cloned().ok_or_else(|| {
            Status::not_found(format!(
                "cluster {cluster} does not belong to a DAG that has run recently"
            ))
        })
    }
}
