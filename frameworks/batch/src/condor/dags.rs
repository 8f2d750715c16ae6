//! Which clusters in the queue run DAGs, and which are their nodes.

use std::collections::BTreeMap;

use allotment_classads::{AdExpression, AdValue};
use allotment_proto::internal::allot::{JobClusterView, JobSelection, JobView};

use super::job_filter::first_jobs;
use crate::internal::client::BatchConnection;

/// Node counts of a DAG.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DagNodeCounts {
    pub(super) done: u32,
    pub(super) total: u32,
}

#[derive(Debug, Default)]
pub(super) struct Dags {
    /// By the cluster of the job that runs the DAG.
    progress: BTreeMap<u32, DagNodeCounts>,
    /// The DAG of each node. It always has the lower id.
    parents: BTreeMap<u32, u32>,
}

fn attribute<'a>(job: &'a JobView, name: &str) -> Option<&'a str> {
    let mut attributes = job.attributes.iter();
    let found = attributes.find(|one| one.name.eq_ignore_ascii_case(name));
    found.map(|one| one.value.as_str())
}

/// The cluster of the DAG that submitted a job.
pub(super) fn parent(job: &JobView) -> Option<u32> {
    let dag = attribute(job, "DAGManJobId")?.parse().ok();
    dag.filter(|dag| *dag < job.cluster)
}

pub(super) fn node_name(job: &JobView) -> Option<String> {
    match attribute(job, "DAGNodeName")?.parse() {
        Ok(AdExpression::Literal(AdValue::Text(name))) => Some(name.to_string()),
        _ => None,
    }
}

/// Recognizes the command line that [`crate::dag::runner::dag_submit_file`] writes.
fn runs_dag(cluster: &JobClusterView) -> bool {
    let arguments = cluster.command.split_once(" job dag ");
    let id = arguments.and_then(|(_, rest)| rest.split_once(" --id ")?.1.split(' ').next());
    id.and_then(|id| id.parse().ok()) == Some(cluster.cluster)
}

impl Dags {
    /// Reads one job of each cluster that may belong to a DAG.
    pub(super) async fn load(
        batch: &mut BatchConnection,
        all: &[JobClusterView],
    ) -> anyhow::Result<Self> {
        let mut dags = Self::default();
        let (mut by_name, mut candidates) = (BTreeMap::new(), Vec::new());
        for cluster in all {
            let name = (&cluster.owner, &cluster.batch_name);
            // The job that is read below may end first. The batch name then identifies its DAG.
            if let Some(dag) = by_name.get(&name).filter(|_| !runs_dag(cluster)) {
                dags.parents.insert(cluster.cluster, *dag);
            } else if runs_dag(cluster) {
                dags.progress
                    .insert(cluster.cluster, DagNodeCounts::default());
                by_name.entry(name).or_insert(cluster.cluster);
            }
            if !dags.progress.is_empty() {
                candidates.push(cluster);
            }
        }
        for job in first_jobs(batch, &candidates, false).await? {
            match parent(&job).filter(|dag| dags.is_dag(*dag)) {
                Some(dag) => dags.parents.insert(job.cluster, dag),
                None => dags.parents.remove(&job.cluster),
            };
            if let Some(progress) = dags.progress.get_mut(&job.cluster) {
                let count = |name| attribute(&job, name).and_then(|n| n.parse().ok());
                progress.done = count("DAG_NodesDone").unwrap_or(0);
                progress.total = count("DAG_NodesTotal").unwrap_or(0);
            }
        }
        Ok(dags)
    }

    pub(super) fn is_dag(&self, cluster: u32) -> bool {
        self.progress.contains_key(&cluster)
    }

    pub(super) fn progress(&self, cluster: u32) -> Option<DagNodeCounts> {
        self.progress.get(&cluster).copied()
    }

    /// The cluster, its DAG, the DAG of that sub-DAG, and so on.
    pub(super) fn ancestry(&self, cluster: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(cluster), |id| self.parents.get(id).copied())
    }

    /// Adds the nodes of the selected DAGs.
    pub(super) fn add_nodes(&self, selection: &mut JobSelection) {
        let dags = selection
            .jobs
            .extract_if(.., |job| self.is_dag(job.cluster));
        selection.clusters.extend(dags.map(|job| job.cluster));
        let is_selected = |id: &u32| self.ancestry(*id).any(|a| selection.clusters.contains(&a));
        let nodes: Vec<u32> = self.parents.keys().copied().filter(is_selected).collect();
        selection.clusters.extend(nodes);
    }
}

#[cfg(test)]
mod tests {
    use allotment_proto::internal::allot::JobId;

    use super::*;

    #[test]
    fn selecting_a_dag_selects_the_nodes_of_its_sub_dags() {
        let dags = Dags {
            progress: [1, 2, 4].map(|id| (id, DagNodeCounts::default())).into(),
            parents: [(3, 2), (4, 1), (5, 4)].into(),
        };
        let mut selection = JobSelection {
            jobs: vec![JobId {
                cluster: 1,
                proc: 0,
            }],
            ..JobSelection::default()
        };
        dags.add_nodes(&mut selection);
        assert_eq!(
            (selection.clusters, selection.jobs),
            (vec![1, 4, 5], vec![])
        );
    }
}
