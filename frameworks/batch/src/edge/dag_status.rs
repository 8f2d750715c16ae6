//! The progress of DAGs, as reported by their runners.
//!
//! It is for display only and affects no decision. It is not persisted, because a runner sends a
//! full report again when the queue does not know its DAG.

use std::collections::VecDeque;

use allotment_proto::allot::{DagView, ReportDagRequest};
use prost::Message as _;
use tonic::Status;

/// Beyond this number of DAGs, or this many bytes, the least recently reported ones are evicted.
const GRAPHS_MAX: usize = 1000;
const BYTES_MAX: usize = 128 * 1024 * 1024;
/// The approximate memory of one node, and the maximum length of its state name.
const NODE_BYTES: usize = 160;
const STATE_MAX: usize = 16;

/// The reported DAGs, each with its approximate size in bytes.
#[derive(Debug, Default)]
pub(crate) struct DagStatusCache(VecDeque<(DagView, usize)>);

impl DagStatusCache {
    /// Applies a report. `check_owner` checks that the caller may act for the DAG's owner.
    pub(super) fn apply_report(
        &mut self,
        ReportDagRequest { dag, whole }: ReportDagRequest,
        check_owner: impl Fn(&str) -> Result<(), Status>,
    ) -> Result<(), Status> {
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
                let bytes = 2 * dag.encoded_len() + dag.nodes.len() * NODE_BYTES;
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
        self.0.truncate(fit.clamp(1, GRAPHS_MAX));
        Ok(())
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
                "cluster {cluster} does not belong to a DAG that has run since the queue started"
            ))
        })
    }
}
