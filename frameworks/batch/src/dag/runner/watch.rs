//! Polls the queue for the state of a DAG's jobs.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::allot::{ClusterSubmission, JobSelection, JobView, ListHistoryRequest};

use super::DagRunner;
use crate::dag::manager::{DagAction, DagInput};
use crate::submit::spec::is_late_materialized;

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
    pub(super) fn of(cluster: &ClusterSubmission) -> Self {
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
    pub(super) at: usize,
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
    pub(super) fn new(at: usize, n_jobs: u32, submitted: NodeSubmission) -> Self {
        Self {
            at,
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
        self.since = self.queue.history(request).await?.next_since();
        Ok(())
    }

    /// Polls the queue and returns the inputs since the last poll.
    pub(super) async fn poll(&mut self) -> anyhow::Result<Vec<DagInput>> {
        let mut inputs = Vec::new();
        if let Some(cluster) = self
            .manager
            .pending_provisioner()
            .and_then(|at| self.clusters.get(&at))
            && let Some(job) = self.queue.first_job(*cluster).await
            && job.attributes.iter().any(|one| {
                one.name.eq_ignore_ascii_case(PROVISIONED.0) && one.value == PROVISIONED.1
            })
        {
            inputs.push(DagInput::Provisioned);
        }
        let gone = self.poll_job_counts().await?;
        let request = ListHistoryRequest {
            since: Some(self.since),
            ..ListHistoryRequest::default()
        };
        let ends = self.queue.history(request).await?;
        self.since = ends.next_since.unwrap_or(self.since);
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
            .any(|active| graph.nodes[active.at].hold.is_some());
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
            let (at, graph) = (active.at, &self.manager.graph);
            active.idle = cluster.idle.saturating_sub(cluster.unmaterialized());
            active.is_factory |= cluster.unmaterialized() > 0;
            self.n_idle += (active.idle + cluster.held) as usize;
            if cluster.running > 0 && !std::mem::replace(&mut active.has_run, true) {
                self.reports.jobstate.job(graph, at, "EXECUTE");
            }
            let before = std::mem::replace(&mut active.held, cluster.held);
            if cluster.held < before {
                self.reports.jobstate.job(graph, at, "JOB_RELEASED");
            } else if cluster.held > before {
                self.reports.jobstate.job(graph, at, "JOB_HELD");
                self.start_script(at, graph.nodes[at].hold.clone(), None);
            }
        }
        Ok(gone)
    }

    /// Stops watching a cluster. Returns the input that ends its node's jobs with `value`.
    fn close(&mut self, cluster: u32, value: i32) -> Option<DagInput> {
        let mut active = self.active.remove(&cluster)?;
        if self.manager.graph.nodes[active.at].post.is_some() {
            active.outcome.n_aborted += u32::try_from(active.n_queued()).unwrap_or(0);
            self.outcomes.insert(active.at, active.outcome);
        }
        Some(DagInput::Jobs(active.at, value))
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
        let nodes = actions.iter().filter_map(|order| match order {
            DagAction::Post(at) => Some((*self.clusters.get(at)?, *at)),
            DagAction::Pre(_) | DagAction::Jobs(_) | DagAction::Remove(_) => None,
        });
        let nodes: BTreeMap<u32, usize> = nodes.collect();
        if nodes.is_empty() {
            return Ok(());
        }
        for job in self.finished_jobs(nodes.keys().copied().collect()).await? {
            if let Some(at) = nodes.get(&job.cluster) {
                let outcome = self.outcomes.entry(*at).or_default();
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
            let (at, value, is_last) = (active.at, exit_value(job), active.n_queued() == 0);
            if job.starts > 0 && !std::mem::replace(&mut active.has_run, true) {
                self.reports
                    .jobstate
                    .job(&self.manager.graph, at, "EXECUTE");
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
        let past = self.finished_jobs(clusters.collect()).await?;
        let mut totals: BTreeMap<u32, u32> = BTreeMap::new();
        for job in &past {
            *totals.entry(job.cluster).or_default() += 1;
        }
        totals.extend(
            unfinished
                .iter()
                .map(|cluster| (cluster.cluster, cluster.total)),
        );
        for (at, submitted) in nodes {
            let cluster = submitted.cluster;
            match totals.get(&cluster) {
                Some(total) => {
                    self.reports.jobstate.set_cluster(at, cluster);
                    self.active
                        .insert(cluster, ActiveDagNode::new(at, *total, submitted));
                }
                None => self.to_submit.push_back(at),
            }
        }
        let inputs = self.on_jobs_ended(&past).await?;
        self.handle_inputs(inputs).await
    }
}

/// A job's exit value for its node, where 0 is success. As in DAGMan, `success_exit_code` does not
/// change that.
fn exit_value(job: &JobView) -> i32 {
    if job.state == "removed" {
        REMOVED
    } else {
        let code = job.exit_code.unwrap_or_else(|| i32::from(!job.success()));
        job.exit_signal.map_or(code, |signal| -signal)
    }
}
