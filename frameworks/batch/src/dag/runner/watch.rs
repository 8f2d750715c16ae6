//! Polls the queue for the state of a DAG's jobs.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::internal::allot::{
    ClusterSubmission, JobSelection, JobView, ListHistoryRequest,
};

use super::DagRunner;
use crate::dag::manager::{DagAction, DagInput};
use crate::internal::submit::spec::is_late_materialized;

/// The exit value of a node whose jobs were removed.
const REMOVED: i32 = -1002;
/// The attribute and value with which a provisioner reports that it is ready.
const PROVISIONED: (&str, &str) = ("ProvisionerState", "2");

/// The cluster that a node is submitted as.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeSubmission {
    pub(super) cluster: u32,
    /// With late materialization, the number of its jobs. It cannot be derived from the history,
    /// because jobs that are removed before they materialize never appear there.
    pub(super) factory_jobs: Option<u32>,
}

impl NodeSubmission {
    pub(super) fn from_cluster(cluster: &ClusterSubmission) -> Self {
        Self {
            cluster: cluster.cluster(),
            factory_jobs: is_late_materialized(&cluster.template)
                .then(|| super::nodes::n_jobs(cluster)),
        }
    }
}

/// How the jobs of a node ended, for its POST script.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeJobsOutcome {
    pub(super) n_jobs: u32,
    pub(super) n_aborted: u32,
    /// The number of jobs by exit code.
    pub(super) codes: BTreeMap<i32, u32>,
}

impl NodeJobsOutcome {
    fn add(&mut self, job: &JobView) {
        if job.state == "removed" {
            self.n_aborted += 1;
        } else {
            *self.codes.entry(exit_value(job)).or_default() += 1;
        }
    }
}

/// A node's jobs in the queue.
#[derive(Debug, Default)]
pub(super) struct ActiveDagNode {
    pub(super) node_index: usize,
    outcome: NodeJobsOutcome,
    is_factory: bool,
    /// The proc numbers of the jobs that have ended. It is a set because an end may be seen twice
    /// after a crash.
    ended: BTreeSet<u32>,
    pub(super) idle: u32,
    pub(super) held: u32,
    has_run: bool,
}

impl ActiveDagNode {
    pub(super) fn new(node_index: usize, n_jobs: u32, submitted: NodeSubmission) -> Self {
        Self {
            node_index,
            outcome: NodeJobsOutcome {
                n_jobs: submitted.factory_jobs.unwrap_or(n_jobs),
                ..NodeJobsOutcome::default()
            },
            is_factory: submitted.factory_jobs.is_some(),
            ..Self::default()
        }
    }

    /// How many of its jobs have not ended.
    pub(super) fn n_queued(&self) -> usize {
        (self.outcome.n_jobs as usize).saturating_sub(self.ended.len())
    }
}

impl DagRunner<'_> {
    /// Moves the history cursor past all jobs that have already ended.
    pub(super) async fn skip_history(&mut self) -> anyhow::Result<()> {
        let request = ListHistoryRequest {
            limit: Some(1),
            ..ListHistoryRequest::default()
        };
        self.history_cursor = self.queue.history(request).await?.next_since();
        Ok(())
    }

    /// Polls the queue and returns the inputs since the last poll.
    pub(super) async fn poll(&mut self) -> anyhow::Result<Vec<DagInput>> {
        let mut inputs = Vec::new();
        if let Some(cluster) = self
            .manager
            .pending_provisioner()
            .and_then(|node_index| self.clusters.get(&node_index))
            && let Some(job) = self.queue.first_job(*cluster).await
            && job.attributes.iter().any(|attribute| {
                attribute.name.eq_ignore_ascii_case(PROVISIONED.0)
                    && attribute.value == PROVISIONED.1
            })
        {
            inputs.push(DagInput::Provisioned);
        }
        let gone = self.poll_job_counts().await?;
        let request = ListHistoryRequest {
            since: Some(self.history_cursor),
            ..ListHistoryRequest::default()
        };
        let ends = self.queue.history(request).await?;
        self.history_cursor = ends.next_since.unwrap_or(self.history_cursor);
        inputs.extend(self.on_jobs_ended(&ends.jobs).await?);
        // Factories that left the queue but are still active here: their materialized jobs
        // succeeded, and the others were removed.
        inputs.extend(gone.into_iter().filter_map(|id| self.close(id, REMOVED)));
        Ok(inputs)
    }

    /// Updates the counts of idle, running and held jobs, if a limit, script or report needs them.
    /// Returns the clusters with late materialization that have left the queue.
    async fn poll_job_counts(&mut self) -> anyhow::Result<BTreeSet<u32>> {
        let graph = &self.manager.graph;
        let factories = self.active.iter().filter(|(_, active)| active.is_factory);
        let mut gone: BTreeSet<u32> = factories.map(|(cluster, _)| *cluster).collect();
        let has_script = self
            .active
            .values()
            .any(|active| graph.nodes[active.node_index].hold.is_some());
        let has_report = graph.jobstate_log.is_some() || graph.status_file.is_some();
        if self.manager.limits.idle == 0 && !has_report && !has_script && gone.is_empty() {
            return Ok(gone);
        }
        self.n_idle = 0;
        for cluster in self.queue.clusters().await? {
            let Some(active) = self.active.get_mut(&cluster.cluster) else {
                continue;
            };
            gone.remove(&cluster.cluster);
            let (node_index, graph) = (active.node_index, &self.manager.graph);
            active.idle = cluster.idle.saturating_sub(cluster.unmaterialized());
            active.is_factory |= cluster.unmaterialized() > 0;
            self.n_idle += (active.idle + cluster.held) as usize;
            if cluster.running > 0 && !std::mem::replace(&mut active.has_run, true) {
                self.reports
                    .jobstate
                    .log_job_event(graph, node_index, "EXECUTE");
            }
            let before = std::mem::replace(&mut active.held, cluster.held);
            if cluster.held < before {
                self.reports
                    .jobstate
                    .log_job_event(graph, node_index, "JOB_RELEASED");
            } else if cluster.held > before {
                self.reports
                    .jobstate
                    .log_job_event(graph, node_index, "JOB_HELD");
                self.start_script(node_index, graph.nodes[node_index].hold.clone(), None);
            }
        }
        Ok(gone)
    }

    /// Stops watching a cluster. Returns the input that ends its node's jobs with `value`.
    fn close(&mut self, cluster: u32, value: i32) -> Option<DagInput> {
        let mut active = self.active.remove(&cluster)?;
        if self.manager.graph.nodes[active.node_index].post.is_some() {
            active.outcome.n_aborted += u32::try_from(active.n_queued()).unwrap_or(0);
            self.outcomes.insert(active.node_index, active.outcome);
        }
        Some(DagInput::Jobs(active.node_index, value))
    }

    /// The jobs of these clusters that have ended, the newest first.
    async fn finished_jobs(&mut self, clusters: Vec<u32>) -> anyhow::Result<Vec<JobView>> {
        let request = ListHistoryRequest {
            selection: Some(JobSelection {
                clusters,
                ..JobSelection::default()
            }),
            ..ListHistoryRequest::default()
        };
        Ok(self.queue.history(request).await?.jobs)
    }

    /// Reads the outcomes for POST scripts that an interrupted run had started.
    pub(super) async fn recover_outcomes(&mut self, actions: &[DagAction]) -> anyhow::Result<()> {
        let nodes = actions.iter().filter_map(|action| match action {
            DagAction::Post(node_index) => Some((*self.clusters.get(node_index)?, *node_index)),
            DagAction::Pre(_) | DagAction::Jobs(_) | DagAction::Remove(_) => None,
        });
        let nodes: BTreeMap<u32, usize> = nodes.collect();
        if nodes.is_empty() {
            return Ok(());
        }
        for job in self.finished_jobs(nodes.keys().copied().collect()).await? {
            if let Some(node_index) = nodes.get(&job.cluster) {
                let outcome = self.outcomes.entry(*node_index).or_default();
                outcome.n_jobs += 1;
                outcome.add(&job);
            }
        }
        Ok(())
    }

    /// Applies finished jobs, given newest first. Returns an input for each node whose last job
    /// ended or that had a failed job.
    async fn on_jobs_ended(&mut self, jobs: &[JobView]) -> anyhow::Result<Vec<DagInput>> {
        let mut inputs = Vec::new();
        for job in jobs.iter().rev() {
            let Some(active) = self.active.get_mut(&job.cluster) else {
                continue;
            };
            if active.ended.insert(job.proc) {
                active.outcome.add(job);
            }
            let (node_index, value, is_last) =
                (active.node_index, exit_value(job), active.n_queued() == 0);
            if job.starts > 0 && !std::mem::replace(&mut active.has_run, true) {
                self.reports
                    .jobstate
                    .log_job_event(&self.manager.graph, node_index, "EXECUTE");
            }
            if is_last || value != 0 {
                if !is_last {
                    self.queue.remove(job.cluster).await?;
                }
                inputs.extend(self.close(job.cluster, value));
            }
        }
        Ok(inputs)
    }

    /// Recovers nodes that may have been submitted as these clusters. Those that never reached the
    /// queue are submitted again.
    pub(super) async fn recover_submissions(
        &mut self,
        nodes: Vec<(usize, NodeSubmission)>,
    ) -> anyhow::Result<()> {
        if nodes.is_empty() {
            return Ok(());
        }
        // In this order a cluster that ends meanwhile is seen at least once.
        let unfinished = self.queue.clusters().await?;
        let clusters = nodes.iter().map(|(_, submitted)| submitted.cluster);
        let finished = self.finished_jobs(clusters.collect()).await?;
        let mut totals: BTreeMap<u32, u32> = BTreeMap::new();
        for job in &finished {
            *totals.entry(job.cluster).or_default() += 1;
        }
        totals.extend(
            unfinished
                .iter()
                .map(|cluster| (cluster.cluster, cluster.total)),
        );
        for (node_index, submitted) in nodes {
            let cluster = submitted.cluster;
            match totals.get(&cluster) {
                Some(total) => {
                    self.reports.jobstate.set_cluster(node_index, cluster);
                    self.active
                        .insert(cluster, ActiveDagNode::new(node_index, *total, submitted));
                }
                None => self.to_submit.push_back(node_index),
            }
        }
        let inputs = self.on_jobs_ended(&finished).await?;
        self.handle_inputs(inputs).await
    }
}

/// A job's exit value for its node, where 0 is success. As in DAGMan, `success_exit_code` does not
/// change that.
fn exit_value(job: &JobView) -> i32 {
    if job.state == "removed" {
        REMOVED
    } else if job.exit_code == Some(0) && !job.success() && job.reason.is_some() {
        // It was stopped at its time limit, and has only handled the signal.
        -nix::libc::SIGTERM
    } else {
        let code = job.exit_code.unwrap_or_else(|| i32::from(!job.success()));
        job.exit_signal.map_or(code, |signal| -signal)
    }
}
