//! Jobs as the API shows them.

use std::collections::BTreeSet;

use allotment_classads::AdValue;
use allotment_proto::internal::allot::{
    JobClusterView, JobId, JobSelection, JobSpec, JobVariable, JobView, ListJobsRequest,
};
use allotment_types::Timestamp;

use super::QueueCore;
use super::ads::{HOST_PORT, slots};
use super::job::{BatchJob, BatchJobState, JobCluster, JobKey, RunExit, default_cpus_milli};
use super::record::{StoredEnd, StoredRun};
use crate::internal::job_options;
use crate::internal::submit::spec;

impl From<JobKey> for JobId {
    fn from(key: JobKey) -> Self {
        Self {
            cluster: key.cluster,
            proc: key.proc,
        }
    }
}

impl From<&JobId> for JobKey {
    fn from(id: &JobId) -> Self {
        Self {
            cluster: id.cluster,
            proc: id.proc,
        }
    }
}

/// The API name of a job's state.
fn state_name(job: &BatchJob) -> &'static str {
    match job.state {
        _ if job.hold().is_some() => "held",
        BatchJobState::Running(_) => "running",
        BatchJobState::Idle | BatchJobState::Held { .. } => "idle",
    }
}

/// A job selection, indexed for repeated membership tests.
#[derive(Debug)]
pub struct JobSelectionSet {
    all: bool,
    clusters: BTreeSet<u32>,
    jobs: BTreeSet<JobKey>,
}

impl JobSelectionSet {
    /// Indexes a selection. `None` selects every job.
    pub fn new(selection: Option<&JobSelection>) -> Self {
        Self {
            all: selection.is_none_or(JobSelection::all),
            clusters: selection
                .iter()
                .flat_map(|s| &s.clusters)
                .copied()
                .collect(),
            jobs: selection
                .iter()
                .flat_map(|s| &s.jobs)
                .map(JobKey::from)
                .collect(),
        }
    }

    /// Whether this job is selected.
    pub fn contains(&self, key: JobKey) -> bool {
        self.all || self.clusters.contains(&key.cluster) || self.jobs.contains(&key)
    }

    fn overlaps_cluster(&self, cluster: u32) -> bool {
        let first = JobKey { cluster, proc: 0 };
        self.contains(first)
            || self
                .jobs
                .range(first..)
                .next()
                .is_some_and(|key| key.cluster == cluster)
    }
}

impl QueueCore {
    /// A page of unfinished jobs, and whether there are more.
    pub fn list(&self, request: &ListJobsRequest, limit: usize) -> (Vec<JobView>, bool) {
        let (selected, states) = (
            JobSelectionSet::new(request.selection.as_ref()),
            &request.states,
        );
        let (first, proc) = request
            .after
            .map_or((0, 0), |id| (id.cluster, id.proc.saturating_add(1)));
        let mut page = Vec::new();
        for (id, cluster) in self
            .clusters
            .range(first..)
            .filter(|(id, _)| selected.overlaps_cluster(**id))
        {
            for (key, job) in self
                .jobs
                .of_cluster(*id, if *id == first { proc } else { 0 })
            {
                let is_in_state =
                    states.is_empty() || states.iter().any(|state| state == state_name(job));
                if !selected.contains(key) || !is_in_state {
                    continue;
                }
                if page.len() == limit {
                    return (page, true);
                }
                page.push(self.view(key, job, cluster));
            }
        }
        (page, false)
    }

    /// One unfinished job.
    pub fn show(&self, key: JobKey) -> Option<JobView> {
        let (job, cluster) = (self.jobs.get(&key)?, self.clusters.get(&key.cluster)?);
        Some(self.view(key, job, cluster))
    }

    /// The description of an unfinished job, with the program and files of its latest run.
    pub(crate) fn spec_of_run(&self, key: JobKey) -> Option<JobSpec> {
        Some((self.jobs.get(&key)?).spec_of_run(key, self.clusters.get(&key.cluster)?))
    }

    /// An unfinished job.
    pub fn job(&self, key: JobKey) -> Option<&BatchJob> {
        self.jobs.get(&key)
    }

    /// The ids of the clusters with unfinished jobs, split into those of `owner` and all others.
    pub fn clusters_of(&self, owner: &str) -> (Vec<u32>, Vec<u32>) {
        self.clusters
            .keys()
            .partition(|id| *self.clusters[*id].owner == *owner)
    }

    /// The clusters with unfinished jobs.
    pub fn clusters(&self) -> Vec<JobClusterView> {
        let view = |(id, cluster): (&u32, &JobCluster)| {
            let unmaterialized = self.unmaterialized(*id).count();
            let (mut idle, mut running, mut held) = (unmaterialized, 0, 0);
            let (mut first, mut last) = (None, None);
            for (key, job) in self.jobs.of_cluster(*id, 0) {
                first = first.or(Some(key.proc));
                last = Some(key.proc);
                match job.state {
                    _ if job.hold().is_some() => held += 1,
                    BatchJobState::Running(_) => running += 1,
                    BatchJobState::Idle | BatchJobState::Held { .. } => idle += 1,
                }
            }
            let index = cluster.array.as_ref().map_or(0, |it| it.bounds().0);
            JobClusterView {
                cluster: *id,
                owner: cluster.owner.to_string(),
                batch_name: cluster.batch_name.to_string(),
                command: command(&spec::of_proc(&cluster.template, None, index)),
                submitted_at: cluster.submitted.as_secs_f64(),
                total: cluster.total,
                idle,
                running,
                held,
                completed: cluster.completed,
                failed: cluster.failed,
                removed: cluster.removed,
                first,
                last,
                unmaterialized: Some(unmaterialized),
            }
        };
        self.clusters.iter().map(view).collect()
    }

    /// For a cluster with unfinished jobs: the total number of jobs, how many have ended, and how
    /// many of those failed or were removed.
    pub fn progress(&self, cluster: u32) -> Option<(u32, u32, u32)> {
        let job_cluster = self.clusters.get(&cluster)?;
        let failed = job_cluster.failed + job_cluster.removed;
        Some((job_cluster.total, job_cluster.completed + failed, failed))
    }

    /// Adds the complete description to each view of an unfinished job.
    pub fn describe(&self, views: &mut [JobView]) {
        for view in views {
            let (cluster, proc) = (view.cluster, view.proc);
            let key = JobKey { cluster, proc };
            if let (Some(job), Some(cluster)) = (self.jobs.get(&key), self.clusters.get(&cluster)) {
                view.spec = Some(Box::new(job.spec(key, cluster)));
            }
        }
    }

    /// The view of an unfinished job, without its complete description.
    pub(super) fn view(&self, key: JobKey, job: &BatchJob, cluster: &JobCluster) -> JobView {
        let spec = job.spec(key, cluster);
        let (services, slurm) = (services(&spec), job_options::slurm_job(&spec));
        let mut view = base_view(key, cluster, spec, self.settings.default_memory_mib);
        view.state = state_name(job).to_owned();
        view.since = job.since.as_secs_f64();
        view.starts = job.starts;
        view.completions = job.completions;
        let waits_for = match &job.state {
            BatchJobState::Running(running) if running.eviction.is_none() => {
                running.waits_for.as_deref()
            }
            _ => None,
        };
        view.reason = waits_for.or(job.reason.as_deref()).map(str::to_owned);
        if let Some(reason) = self.explain_deferral(key) {
            view.reason = Some(reason);
        } else if let Some(machine) = self.awaited_machine(key) {
            view.reason = Some(match job.state {
                BatchJobState::Idle => format!("its files are on machine {}", machine.host),
                _ => format!("its output waits for machine {}", machine.host),
            });
        }
        add_exit(&mut view, job.exit.as_ref());
        if let Some((usage, _)) = job.running().and_then(|running| running.usage) {
            add_usage(&mut view, &usage);
        }
        if let Some((code, subcode)) = job.hold() {
            view.hold_code = Some(code);
            view.hold_subcode = Some(subcode);
        }
        let run = match &job.state {
            BatchJobState::Running(running) => Some(&running.run),
            BatchJobState::Idle | BatchJobState::Held { .. } => job.last_run.as_deref(),
        };
        if let Some(run) = run {
            add_run(&mut view, &run.into(), &services);
        }
        super::slurm::add_outputs(&mut view, cluster, slurm);
        let mut add_attribute = |name: &str, value: AdValue| {
            view.attributes.push(JobVariable {
                name: name.to_owned(),
                value: value.to_string(),
            })
        };
        if let Some(secs) = self
            .start_time(key)
            .and_then(|at| (at.as_millis() / 1000).try_into().ok())
        {
            add_attribute(super::deferral::DEFERRAL_TIME, AdValue::Int(secs));
        }
        if spec::is_late_materialized(&cluster.template) {
            add_attribute("TotalSubmitProcs", AdValue::Int(cluster.total.into()));
        }
        if job.holds > 0 {
            add_attribute("NumHolds", AdValue::Int(job.holds.into()));
        }
        if job.checkpoints > 0 {
            add_attribute("NumCkpts", AdValue::Int(job.checkpoints.into()));
        }
        if let Some(running) = job.running().filter(|_| job.size.nodes > 0) {
            let runs =
                std::iter::once(&running.run).chain(running.nodes.iter().map(|node| &node.run));
            add_attribute(
                "AllRemoteHosts",
                AdValue::Text(slots(runs.map(|run| &*run.host)).into()),
            );
        }
        view
    }
}

/// The view of a job in the history.
pub fn history_view(
    key: JobKey,
    cluster: &JobCluster,
    end: &StoredEnd,
    default_memory_mib: u64,
) -> JobView {
    let mut spec = cluster.spec(key.proc);
    if let Some(edits) = &end.edits {
        spec = spec::overlay(&spec, edits);
    }
    let (services, slurm) = (services(&spec), job_options::slurm_job(&spec));
    let full_spec = Box::new(spec.clone());
    let mut view = base_view(key, cluster, spec, default_memory_mib);
    view.spec = Some(full_spec);
    let state = if end.removed { "removed" } else { "completed" };
    view.state = state.to_owned();
    let at = Timestamp::from_nanos(end.at).as_secs_f64();
    view.since = at;
    view.ended_at = Some(at);
    view.starts = end.starts;
    view.completions = end.completions;
    view.reason.clone_from(&end.reason);
    view.success = Some(end.success);
    add_exit(&mut view, end.exit.as_ref().map(RunExit::from).as_ref());
    if let Some(run) = &end.run {
        add_run(&mut view, run, &services);
    }
    super::slurm::add_outputs(&mut view, cluster, slurm);
    view
}

/// The names of the services of a job's container.
fn services(spec: &JobSpec) -> Vec<String> {
    let services = spec.container.iter().flat_map(|c| &c.services);
    services.map(|service| service.name.clone()).collect()
}

fn add_run(view: &mut JobView, run: &StoredRun, services: &[String]) {
    view.task_id = Some(run.task.clone());
    view.agent_id = Some(run.agent.clone());
    view.host = Some(run.host.clone());
    view.agent_url = Some(run.agent_url.clone());
    let started = Timestamp::from_nanos(run.started.unwrap_or(run.launched));
    view.started_at = Some(started.as_secs_f64());
    let ports = services.iter().zip(&run.ports);
    view.attributes
        .extend(ports.map(|(name, port)| JobVariable {
            name: format!("{name}{HOST_PORT}"),
            value: port.to_string(),
        }));
}

fn add_exit(view: &mut JobView, exit: Option<&RunExit>) {
    let Some(exit) = exit else {
        return;
    };
    view.exit_code = exit.code;
    view.exit_signal = exit.signal;
    add_usage(view, exit);
}

#[expect(clippy::cast_precision_loss, reason = "seconds for people")]
fn add_usage(view: &mut JobView, exit: &RunExit) {
    view.max_rss_bytes = Some(exit.max_rss_bytes);
    view.user_cpu_seconds = Some(exit.user_cpu_ns as f64 / 1e9);
    view.system_cpu_seconds = Some(exit.system_cpu_ns as f64 / 1e9);
}

/// A command line for display. If the image supplies the program, the image's name is shown
/// instead.
fn command(spec: &JobSpec) -> String {
    let image = spec.container.as_ref().map(|c| c.image.clone());
    let mut line = spec.executable.clone().or(image).unwrap_or_default();
    for argument in spec.arguments.iter().flat_map(|list| &list.items) {
        line.push(' ');
        line.push_str(argument);
    }
    line
}

#[expect(clippy::cast_precision_loss, reason = "cores for people")]
fn base_view(key: JobKey, cluster: &JobCluster, spec: JobSpec, default_memory_mib: u64) -> JobView {
    JobView {
        cluster: key.cluster,
        proc: key.proc,
        owner: cluster.owner.to_string(),
        batch_name: cluster.batch_name.to_string(),
        priority: spec.priority.unwrap_or(0),
        executable: spec.executable.unwrap_or_default(),
        arguments: spec.arguments.map(|list| list.items).unwrap_or_default(),
        initial_dir: spec.initial_dir.unwrap_or_default(),
        input: spec.input.unwrap_or_default(),
        output: spec.output.unwrap_or_default(),
        error: spec.error.unwrap_or_default(),
        log: spec.log.unwrap_or_default(),
        cpus: spec
            .cpus_milli
            .unwrap_or_else(|| default_cpus_milli(spec.universe)) as f64
            / 1000.0,
        memory_mib: spec.memory_mib.unwrap_or(default_memory_mib),
        disk_kib: spec.disk_kib,
        submitted_at: cluster.submitted.as_secs_f64(),
        attributes: spec.attributes.map(|list| list.items).unwrap_or_default(),
        image: spec.container.map(|container| container.image),
        ..JobView::default()
    }
}
