//! The default view of `condor_q`, with one line for each batch or DAG, and the totals below a table.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use allotment_proto::internal::allot::{JobClusterView, JobView};

use super::dags::Dags;
use super::tables::date;
use crate::internal::client::CommandOutput;

/// The number of jobs in the queue by state.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct QueueTotals {
    completed: u32,
    removed: u32,
    idle: u32,
    running: u32,
    held: u32,
}

impl QueueTotals {
    /// Counts the materialized, unfinished jobs of a cluster.
    pub(super) fn from_cluster(cluster: &JobClusterView) -> Self {
        Self {
            idle: cluster.idle.saturating_sub(cluster.unmaterialized()),
            running: cluster.running,
            held: cluster.held,
            ..Self::default()
        }
    }

    pub(super) const fn add(&mut self, other: Self) {
        self.completed += other.completed;
        self.removed += other.removed;
        self.idle += other.idle;
        self.running += other.running;
        self.held += other.held;
    }

    pub(super) fn count(&mut self, state: &str) {
        match state {
            "idle" => self.idle += 1,
            "running" => self.running += 1,
            "held" => self.held += 1,
            "removed" => self.removed += 1,
            _ => self.completed += 1,
        }
    }
}

impl fmt::Display for QueueTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            completed,
            removed,
            idle,
            running,
            held,
        } = self;
        let all = completed + removed + idle + running + held;
        write!(
            f,
            "{all} jobs; {completed} completed, {removed} removed, {idle} idle, {running} running, {held} \
             held, 0 suspended"
        )
    }
}

/// The jobs of a cluster, or of several that share a line.
#[derive(Debug, Clone, Default)]
struct BatchLine {
    owner: String,
    name: String,
    submitted: f64,
    done: u32,
    total: u32,
    jobs: QueueTotals,
    /// The first and the last job id.
    ids: Option<[(u32, u32); 2]>,
}

impl BatchLine {
    fn new(
        cluster: u32,
        owner: &str,
        batch_name: &str,
        submitted: f64,
        output: &dyn CommandOutput,
    ) -> Self {
        Self {
            owner: output.sanitize(owner),
            name: match batch_name {
                "" => format!("ID: {cluster}"),
                name => output.sanitize(name),
            },
            submitted,
            ..Self::default()
        }
    }

    fn include(&mut self, id: (u32, u32)) {
        let [first, last] = self.ids.unwrap_or([id; 2]);
        self.ids = Some([first.min(id), last.max(id)]);
    }

    fn add_jobs(&mut self, other: &Self) {
        self.jobs.add(other.jobs);
        for id in other.ids.into_iter().flatten() {
            self.include(id);
        }
    }
}

/// The jobs that a query matched, counted by cluster.
#[derive(Debug, Default)]
pub(super) struct Batches(BTreeMap<u32, BatchLine>);

impl Batches {
    /// Adds all unfinished jobs of a cluster.
    pub(super) fn add_cluster(&mut self, cluster: &JobClusterView, output: &dyn CommandOutput) {
        let id = cluster.cluster;
        let line = BatchLine {
            done: cluster.completed + cluster.failed + cluster.removed,
            total: cluster.total,
            jobs: QueueTotals::from_cluster(cluster),
            ids: Some([(id, cluster.first()), (id, cluster.last())]),
            ..BatchLine::new(
                id,
                &cluster.owner,
                &cluster.batch_name,
                cluster.submitted_at,
                output,
            )
        };
        self.0.insert(id, line);
    }

    /// Adds one job. `clusters` are those with unfinished jobs, by id.
    pub(super) fn add_job(
        &mut self,
        job: &JobView,
        clusters: &[JobClusterView],
        output: &dyn CommandOutput,
    ) {
        let new = || {
            BatchLine::new(
                job.cluster,
                &job.owner,
                &job.batch_name,
                job.submitted_at,
                output,
            )
        };
        let line = self.0.entry(job.cluster).or_insert_with(new);
        line.jobs.count(&job.state);
        line.include((job.cluster, job.proc));
        if let Ok(index) = clusters.binary_search_by_key(&job.cluster, |known| known.cluster) {
            line.total = clusters[index].total;
        } else {
            line.total += 1;
            line.done += u32::from(job.ended_at.is_some());
        }
    }

    /// As in HTCondor, the jobs that run DAGs are not counted.
    pub(super) fn totals(&self, dags: &Dags) -> QueueTotals {
        let mut totals = QueueTotals::default();
        for (_, line) in self.0.iter().filter(|(id, _)| !dags.is_dag(**id)) {
            totals.add(line.jobs);
        }
        totals
    }

    /// Merges the clusters of each DAG and of each batch name. A DAG's DONE and TOTAL count nodes.
    fn lines(&self, dags: &Dags, output: &dyn CommandOutput) -> Vec<(u32, BatchLine)> {
        let mut lines = BTreeMap::new();
        for (&id, cluster) in &self.0 {
            let is_listed_dag = |id: &u32| dags.is_dag(*id) && self.0.contains_key(id);
            let dag = dags.ancestry(id).filter(is_listed_dag).last();
            let head = dag.and_then(|dag| self.0.get(&dag)).unwrap_or(cluster);
            let new = || {
                (
                    id,
                    BatchLine::new(id, &head.owner, &head.name, head.submitted, output),
                )
            };
            let (_, line) = lines
                .entry((dag, &head.owner, &head.name))
                .or_insert_with(new);
            let progress = dags.progress(id);
            if let Some(progress) = progress {
                line.done += progress.done;
                line.total += progress.total;
            } else if dag.is_none() {
                line.done += cluster.done;
                line.total += cluster.total;
            }
            // The job that runs a DAG is shown only while it is idle or held.
            if progress.is_none() || cluster.jobs.running == 0 {
                line.add_jobs(cluster);
            }
        }
        let mut lines: Vec<(u32, BatchLine)> = lines.into_values().collect();
        lines.sort_by(|(a, left), (b, right)| (&left.owner, a).cmp(&(&right.owner, b)));
        lines
    }

    pub(super) fn table(&self, dags: &Dags, output: &dyn CommandOutput) -> String {
        let lines = self.lines(dags, output);
        let has_held = lines.is_empty() || lines.iter().any(|(_, line)| line.jobs.held > 0);
        let width = |field: fn(&BatchLine) -> &String| {
            let widths = lines.iter().map(|(_, line)| field(line).chars().count());
            widths.max()
        };
        let owners = width(|line| &line.owner).unwrap_or(0).max("OWNER".len());
        let names = width(|line| &line.name)
            .unwrap_or(12)
            .max("BATCH_NAME".len());
        let held = if has_held { "   HOLD" } else { "" };
        let mut text = format!(
            "{:<owners$} {:<names$}    SUBMITTED   DONE   RUN    IDLE{held}  TOTAL JOB_IDS\n",
            "OWNER", "BATCH_NAME"
        );
        for (id, line) in &lines {
            let BatchLine { owner, name, .. } = line;
            let submitted = date(line.submitted);
            let _infallible = write!(text, "{owner:<owners$} {name:<names$} {submitted:>12}");
            let counts = [line.done, line.jobs.running, line.jobs.idle].into_iter();
            let held = has_held.then_some(line.jobs.held);
            for count in counts.chain(held).chain([line.total]) {
                let _infallible = match count {
                    0 => write!(text, " {:>6}", "_"),
                    count => write!(text, " {count:>6}"),
                };
            }
            let _infallible = match line.ids.unwrap_or([(*id, 0); 2]) {
                [first, last] if first == last => writeln!(text, " {}.{}", first.0, first.1),
                [first, last] if first.0 == last.0 => {
                    writeln!(text, " {}.{}-{}", first.0, first.1, last.1)
                }
                [first, last] => {
                    writeln!(text, " {}.{} ... {}.{}", first.0, first.1, last.0, last.1)
                }
            };
        }
        text
    }
}
