//! Jobs as [summaries](crate::summary).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_framework_sdk::Offer;
use allotment_proto::internal::allot::JobSpec;
use allotment_types::{AgentId, Timestamp};

use super::QueueCore;
use super::actions::HELD_BY_USER;
use super::dependencies::DependencyState;
use super::job::{BatchJob, JobCluster, JobKey, JobSize, n_nodes};
use super::launch::base_name;
use super::record::{HELD_AT_SUBMISSION, StoredEnd};
use crate::internal::job_options::{self, attributes};
use crate::internal::submit::spec::replaces_options;
use crate::summary::{ClusterSummary, JobPhase, JobRow, WaitCause};

/// The number of jobs after which a page ends, because other inputs wait for it.
const PAGE_JOBS: usize = 5000;

/// Which jobs are listed.
#[derive(Debug, Default)]
pub struct SummaryFilter {
    /// The clusters, each with its selected procs or `None` for all. `None` selects all clusters.
    pub jobs: Option<BTreeMap<u32, Option<BTreeSet<u32>>>>,
    /// Empty: all.
    pub owners: BTreeSet<String>,
    /// Empty: all.
    pub names: BTreeSet<String>,
    /// As in the request.
    pub details: bool,
}

fn name(cluster: &JobCluster) -> &str {
    match &*cluster.batch_name {
        "" => base_name(cluster.template.executable()),
        name => name,
    }
}

/// The accounting group of a cluster, without the user.
pub(super) fn account(cluster: &JobCluster) -> Option<String> {
    let (group, _) = cluster.template.accounting_group().rsplit_once('.')?;
    Some(group.to_owned())
}

const fn seconds(at: Timestamp) -> u64 {
    at.as_millis() / 1000
}

impl SummaryFilter {
    pub(super) fn selects(&self, owner: &str, name: &str) -> bool {
        let is_selected = |all: &BTreeSet<String>, text: &str| all.is_empty() || all.contains(text);
        is_selected(&self.owners, owner) && is_selected(&self.names, name)
    }

    /// The summary of a cluster without its rows, if its owner and name are selected.
    pub(crate) fn summary_of(&self, id: u32, cluster: &JobCluster) -> Option<ClusterSummary> {
        if !self.selects(&cluster.owner, name(cluster)) {
            return None;
        }
        let template = &cluster.template;
        let detail = |text: &str| if self.details { text } else { "" }.to_owned();
        let numbered = || (cluster.total > 1).then(|| format!("0-{}", cluster.total - 1));
        Some(ClusterSummary {
            id,
            owner: cluster.owner.to_string(),
            name: name(cluster).to_owned(),
            account: account(cluster),
            submitted: seconds(cluster.submitted),
            array: (cluster.array.as_ref()).map_or_else(numbered, |it| Some(it.to_string())),
            throttle: job_options::throttle(template),
            time_limit: job_options::time_limit(template),
            dependencies: None,
            partition: cluster.partition.as_deref().map(str::to_owned),
            directory: detail(template.initial_dir()),
            command: detail(template.executable()),
            slurm: self.details.then(|| slurm_literal(template)).flatten(),
            rows: Vec::new(),
            nodes: whole(n_nodes(template).unwrap_or(1) * 1000),
        })
    }
}

fn whole(thousandths: u64) -> u32 {
    u32::try_from(thousandths.div_ceil(1000)).unwrap_or(u32::MAX)
}

/// A row with the resources of all nodes of a job whose first node has `size`.
fn sized_row(template: &JobSpec, edits: Option<&JobSpec>, size: JobSize, priority: i32) -> JobRow {
    let mut total = [size.cpus_milli, size.memory_mib, size.gpus_milli];
    if let Some(parallel) = edits
        .into_iter()
        .chain([template])
        .find_map(|it| it.parallel.as_ref())
    {
        let first = std::mem::take(&mut total);
        for nodes in &parallel.nodes {
            let own = nodes.changes.as_ref().map_or([None; 3], |it| {
                let gpus = it.gpus.map(|n| u64::from(n) * 1000);
                [it.cpus_milli, it.memory_mib, gpus]
            });
            for ((sum, own), first) in total.iter_mut().zip(own).zip(first) {
                *sum += own.unwrap_or(first) * u64::from(nodes.count);
            }
        }
    }
    JobRow {
        cpus: whole(total[0]),
        memory: total[1],
        gpus: whole(total[2]),
        priority,
        ..JobRow::default()
    }
}

/// The summaries of one cluster. Jobs whose nodes or options differ from its own have separate ones.
#[derive(Debug)]
pub(crate) struct ClusterSummaries {
    plain: ClusterSummary,
    edited: Vec<ClusterSummary>,
}

impl ClusterSummaries {
    pub(crate) const fn new(plain: ClusterSummary) -> Self {
        Self {
            plain,
            edited: Vec::new(),
        }
    }

    /// The summary that describes job `proc` of the cluster after these edits.
    pub(crate) fn of(
        &mut self,
        cluster: &JobCluster,
        proc: u32,
        edits: Option<&JobSpec>,
    ) -> &mut ClusterSummary {
        let is_shown = |it: &JobSpec| {
            replaces_options(it) || it.parallel.is_some() || it.max_running.is_some()
        };
        if !cluster.changes(proc).into_iter().chain(edits).any(is_shown) {
            return &mut self.plain;
        }
        let layers = || (edits.into_iter().chain(cluster.changes(proc))).chain([&cluster.template]);
        let with_options = layers().find(|it| replaces_options(it));
        let with_options = with_options.unwrap_or(&cluster.template);
        let rows = std::mem::take(&mut self.plain.rows);
        let mut own = self.plain.clone();
        self.plain.rows = rows;
        own.nodes = (layers().find_map(n_nodes)).map_or(own.nodes, |n| whole(n * 1000));
        let max_running = layers().find_map(|it| it.max_running);
        own.throttle = job_options::lower_throttle(max_running, job_options::of(with_options));
        own.time_limit = job_options::time_limit(with_options);
        own.slurm = own.slurm.and_then(|_| slurm_literal(with_options));
        let is_same = |it: &ClusterSummary| {
            (it.nodes, it.throttle, it.time_limit, &it.slurm)
                == (own.nodes, own.throttle, own.time_limit, &own.slurm)
        };
        if is_same(&self.plain) {
            return &mut self.plain;
        }
        if !self.edited.last().is_some_and(is_same) {
            self.edited.push(own);
        }
        self.edited.last_mut().unwrap_or(&mut self.plain)
    }

    pub(crate) fn finish(self) -> impl Iterator<Item = ClusterSummary> {
        let is_needed = self.edited.is_empty() || !self.plain.rows.is_empty();
        is_needed
            .then_some(self.plain)
            .into_iter()
            .chain(self.edited)
    }
}

impl ClusterSummary {
    /// Adds a job, to a recent row if it is equal and the job has never run.
    fn add(&mut self, proc: u32, mut row: JobRow) {
        const ROWS_SEARCHED: usize = 4;
        let n_searched = if row.starts == 0 { ROWS_SEARCHED } else { 0 };
        for other in self.rows.iter_mut().rev().take(n_searched) {
            let indices = std::mem::take(&mut other.indices);
            let is_equal = *other == row;
            other.indices = indices;
            if is_equal {
                return other.indices.push(proc);
            }
        }
        row.indices = vec![proc];
        self.rows.push(row);
    }

    /// Adds a job of the history. Call it in the order of the procs.
    pub(crate) fn push_ended(
        &mut self,
        cluster: &JobCluster,
        proc: u32,
        end: StoredEnd,
        default_mib: u64,
    ) {
        let (size, priority) = cluster.size_and_priority(proc, end.edits.as_ref(), default_mib);
        let mut row = JobRow {
            phase: end.final_phase().into(),
            starts: end.starts,
            end: Some(seconds(Timestamp::from_nanos(end.at))),
            exit: end.exit,
            cancelled_by: end.cancelled_by,
            reason: end.reason,
            ..sized_row(&cluster.template, end.edits.as_ref(), size, priority)
        };
        if let Some(run) = end.run {
            let start = Timestamp::from_nanos(run.started.unwrap_or(run.launched));
            row.start = Some(seconds(start));
            row.hosts = [run.host].into_iter().chain(run.other_hosts).collect();
        }
        self.add(proc, row);
    }
}

impl QueueCore {
    /// The selected unfinished jobs of the clusters from `first` on, and the `first` of the next page.
    pub fn summarize(
        &self,
        filter: &SummaryFilter,
        first: u32,
    ) -> (Vec<ClusterSummary>, Option<u32>) {
        let selected: Box<dyn Iterator<Item = _>> = match &filter.jobs {
            None => Box::new(self.clusters.range(first..).map(|(id, it)| (*id, it, None))),
            Some(jobs) => Box::new(
                jobs.range(first..)
                    .filter_map(|(id, procs)| Some((*id, self.clusters.get(id)?, procs.as_ref()))),
            ),
        };
        let (mut page, mut n_jobs, mut causes) = (Vec::new(), 0, BTreeMap::new());
        for (id, cluster, procs) in selected {
            if n_jobs >= PAGE_JOBS {
                return (page, Some(id));
            }
            n_jobs += 1;
            let Some(mut summary) = filter.summary_of(id, cluster) else {
                continue;
            };
            summary.dependencies = self.open_dependencies(id);
            let is_array = summary.array.is_some();
            let mut summaries = ClusterSummaries::new(summary);
            let key = |proc: &u32| JobKey {
                cluster: id,
                proc: *proc,
            };
            let jobs: Box<dyn Iterator<Item = _>> = match procs {
                None => Box::new(self.jobs.of_cluster(id, 0)),
                Some(procs) => {
                    Box::new((procs.iter().map(key)).filter_map(|k| Some((k, self.jobs.get(&k)?))))
                }
            };
            for (key, job) in jobs {
                let row = self.row(key, job, cluster, &mut causes);
                summaries
                    .of(cluster, key.proc, job.edits.as_deref())
                    .add(key.proc, row);
                n_jobs += usize::from(is_array);
            }
            let is_selected = |proc: &u32| procs.is_none_or(|procs| procs.contains(proc));
            let indices: Vec<u32> = self
                .unmaterialized(id)
                .procs()
                .filter(is_selected)
                .collect();
            if let Some(&proc) = indices.first() {
                let (edits, default_mib) = (
                    self.pending_edits(id, proc),
                    self.settings.default_memory_mib,
                );
                let (size, priority) = cluster.size_and_priority(proc, edits.as_ref(), default_mib);
                summaries
                    .of(cluster, proc, edits.as_ref())
                    .rows
                    .push(JobRow {
                        indices,
                        cause: WaitCause::Throttle.into(),
                        ..sized_row(&cluster.template, edits.as_ref(), size, priority)
                    });
            }
            page.extend(summaries.finish());
        }
        (page, None)
    }

    /// The summary of one unfinished job, with its details.
    pub(super) fn summarize_job(&self, key: JobKey) -> Option<ClusterSummary> {
        let (job, cluster) = (self.jobs.get(&key)?, self.clusters.get(&key.cluster)?);
        let filter = SummaryFilter {
            details: true,
            ..SummaryFilter::default()
        };
        let mut summaries = ClusterSummaries::new(filter.summary_of(key.cluster, cluster)?);
        let row = self.row(key, job, cluster, &mut BTreeMap::new());
        summaries
            .of(cluster, key.proc, job.edits.as_deref())
            .add(key.proc, row);
        summaries.finish().next()
    }

    /// `causes` remembers the cause for each line, and the cluster of its first job.
    fn row(
        &self,
        key: JobKey,
        job: &BatchJob,
        cluster: &JobCluster,
        causes: &mut BTreeMap<JobSize, (WaitCause, u32)>,
    ) -> JobRow {
        let mut row = JobRow {
            starts: job.starts,
            ..sized_row(
                &cluster.template,
                job.edits.as_deref(),
                job.size,
                job.priority,
            )
        };
        if let Some(running) = job.running() {
            let (run, others) = (&running.run, &running.nodes);
            let runs = || [run].into_iter().chain(others.iter().map(|node| &node.run));
            if running.is_sent_ahead && running.waits_for.is_some() {
                row.starts = row.starts.saturating_sub(1);
                row.set_cause(WaitCause::Resources);
                return row;
            }
            row.set_phase((running.eviction).map_or(JobPhase::Running, |_| JobPhase::Stopping));
            row.start = Some(seconds(run.started.unwrap_or(run.launched)));
            row.hosts = runs().map(|run| run.host.to_string()).collect();
            if run.started.is_some() {
                row.tasks = runs().map(|run| run.task.to_string()).collect();
            }
            row.exit = running.usage.map(|(usage, _)| usage.into());
            return row;
        }
        let cause = match job.hold() {
            Some((HELD_BY_USER | HELD_AT_SUBMISSION, _)) => WaitCause::HeldByUser,
            Some(_) => {
                row.reason = job.reason.as_deref().map(str::to_owned);
                WaitCause::HeldByQueue
            }
            None if self.idle.is_deferred(key) => match self.dependency_state(key) {
                DependencyState::Waiting => WaitCause::Dependency,
                DependencyState::Unsatisfiable => WaitCause::Unsatisfiable,
                DependencyState::Satisfied => {
                    row.start = self.start_time(key).map(seconds);
                    WaitCause::StartTime
                }
            },
            None => match *(causes.entry(job.size)).or_insert_with(|| self.line_cause(key, job)) {
                (WaitCause::Resources, head) if head != key.cluster => WaitCause::Priority,
                (cause, _) => cause,
            },
        };
        row.set_cause(cause);
        row
    }

    fn line_cause(&self, key: JobKey, job: &BatchJob) -> (WaitCause, u32) {
        let kind = self.wait_reason(key).map(|reason| reason.kind);
        let cause = match (self.exhausted_limit(key), kind.as_deref()) {
            (Some((name, _)), _) if super::limits::is_of_cluster(&name) => WaitCause::Throttle,
            (Some(_), _) => WaitCause::Limit,
            _ if self.is_over_quota(job.size) || self.is_over_usage_limit(job.size) => {
                WaitCause::Quota
            }
            (_, Some("exceeds-quota" | "quota")) => WaitCause::Quota,
            (_, Some("too-large" | "no-agent")) => WaitCause::NoAgent,
            _ => WaitCause::Resources,
        };
        let head = self.idle.head(job.size);
        (cause, head.map_or(0, |(.., head)| head.cluster))
    }

    /// The agents and pools that the master has reported.
    pub fn known_agents(&self) -> Arc<BTreeMap<AgentId, Arc<Offer>>> {
        Arc::clone(&self.scheduler.plan().agents)
    }

    /// The roles that an accounting group can name, and the names of the concurrency limits.
    pub fn roles_and_limits(&self) -> (Vec<String>, Vec<String>) {
        let roles = self.scheduler.plan().configured_roles.iter();
        let roles = roles.chain([&self.settings.role]).map(ToString::to_string);
        (
            roles.collect(),
            self.settings.limits.keys().cloned().collect(),
        )
    }
}

fn slurm_literal(spec: &JobSpec) -> Option<String> {
    let settings = job_options::of(spec).slurm.as_ref()?;
    Some(attributes::slurm_value(settings).to_string())
}
