//! The event logs that `condor_watch_q` follows.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use allotment_proto::internal::allot::{JobSelection, JobView};

use crate::condor::CondorPool;
use crate::condor::args::CondorArgs;
use crate::condor::dags;
use crate::condor::event_log::EventLogReader;
use crate::condor::job_filter::{JobFilter, for_each_page};
use crate::condor::log_state::LogState;
use crate::internal::client::{BatchClientError, CommandOutput, user};

#[derive(Debug, Default)]
enum WatchedLogKind {
    #[default]
    Jobs,
    /// The log of the job that runs a DAG. It only tells whether more nodes may follow.
    Dag,
    /// The log of a DAG's nodes, with their batch name.
    Nodes(String),
}

#[derive(Debug, Default)]
pub(super) struct WatchedLog {
    pub(super) path: PathBuf,
    pub(super) state: LogState,
    kind: WatchedLogKind,
    /// By cluster.
    batch_names: BTreeMap<u32, String>,
    /// Opened when the file exists.
    reader: Option<EventLogReader>,
}

impl WatchedLog {
    /// Applies the new events.
    pub(super) fn read(&mut self) -> anyhow::Result<()> {
        if self.reader.is_none() && self.path.exists() {
            self.reader = Some(EventLogReader::open(&self.path)?);
        }
        while let Some(reader) = &mut self.reader
            && let Some(event) = reader.read()?
        {
            self.state.apply(&event);
        }
        Ok(())
    }

    pub(super) const fn is_shown(&self) -> bool {
        !matches!(self.kind, WatchedLogKind::Dag)
    }

    /// Whether jobs are still to be submitted.
    pub(super) fn expects_jobs(&self) -> bool {
        match self.kind {
            WatchedLogKind::Dag => self.state.counts.active() > 0,
            WatchedLogKind::Jobs => self.reader.is_none() || self.state.is_materializing(),
            WatchedLogKind::Nodes(_) => self.state.is_materializing(),
        }
    }

    pub(super) fn batch_name(&self, cluster: u32, output: &dyn CommandOutput) -> String {
        match (self.batch_names.get(&cluster), &self.kind) {
            (Some(name), _) | (None, WatchedLogKind::Nodes(name)) => output.sanitize(name),
            (None, WatchedLogKind::Jobs | WatchedLogKind::Dag) => format!("ID: {cluster}"),
        }
    }
}

/// Collects the logs of jobs, which arrive in the order of their ids.
#[derive(Debug, Default)]
struct WatchedLogCollector {
    logs: BTreeMap<PathBuf, WatchedLog>,
    dags: BTreeSet<u32>,
    without_log: BTreeSet<u32>,
}

impl WatchedLogCollector {
    fn log(&mut self, path: &Path) -> &mut WatchedLog {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        self.logs.entry(path.clone()).or_insert_with(|| WatchedLog {
            path,
            ..WatchedLog::default()
        })
    }

    fn is_node(&self, job: &JobView) -> bool {
        dags::parent(job).is_some_and(|dag| self.dags.contains(&dag))
    }

    fn add(&mut self, job: &JobView) {
        if let Some(dag) = job.log.strip_suffix(".dagman.log") {
            self.dags.insert(job.cluster);
            self.log(Path::new(&job.log)).kind = WatchedLogKind::Dag;
            self.log(Path::new(&format!("{dag}.nodes.log"))).kind =
                WatchedLogKind::Nodes(job.batch_name.clone());
        } else if self.is_node(job) {
            // Its events are in the log of its DAG's nodes.
        } else if job.log.is_empty() {
            self.without_log.insert(job.cluster);
        } else {
            let names = &mut self.log(Path::new(&job.log)).batch_names;
            if !job.batch_name.is_empty() {
                names.insert(job.cluster, job.batch_name.clone());
            }
        }
    }
}

/// The logs that the options name; without any, those of the user's jobs.
pub(super) async fn find(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    args: &CondorArgs,
) -> anyhow::Result<Vec<WatchedLog>> {
    if let Some(word) = args.positional.first() {
        let text = format!("unexpected argument {word:?}; use -clusters, -users or -files");
        return Err(BatchClientError::Usage(text).into());
    }
    let mut collector = WatchedLogCollector::default();
    for file in args.values("files") {
        if !collector.log(Path::new(file)).path.exists() {
            let warning = format!("WARNING: waiting for the event log {file} to be created\n");
            output.error_bytes(warning.as_bytes());
        }
    }
    let clusters = args.values("clusters").map(|id| {
        id.parse()
            .map_err(|_| BatchClientError::Usage(format!("-clusters takes numbers, not {id:?}")))
    });
    let clusters: Vec<u32> = clusters.collect::<Result<_, _>>()?;
    let batches: Vec<&str> = args.values("batches").collect();
    let lowest = args.number("larger-than")?;
    let me = user();
    let mut users: Vec<&str> = args.values("users").collect();
    if users.is_empty() && clusters.is_empty() && batches.is_empty() && lowest.is_none() {
        if !collector.logs.is_empty() {
            return Ok(collector.logs.into_values().collect());
        }
        users.push(&me);
    }
    let mut filter = JobFilter::from_args(args, false)?;
    filter.limit_attributes(None);
    if users.is_empty() && batches.is_empty() && lowest.is_none() {
        filter.selection = Some(JobSelection {
            clusters: clusters.clone(),
            ..JobSelection::default()
        });
    }
    for_each_page(&mut ctx.connect().await?, &filter, |jobs| {
        for (job, _) in jobs {
            if users.contains(&job.owner.as_str())
                || clusters.contains(&job.cluster)
                || batches.contains(&job.batch_name.as_str())
                || lowest.is_some_and(|lowest| job.cluster as usize >= lowest)
            {
                collector.add(&job);
            }
        }
        Ok(true)
    })
    .await?;
    for cluster in collector.without_log {
        let warning = format!(
            "WARNING: cluster {cluster} has no event log and is not shown; set `log` in its submit file\n"
        );
        output.error_bytes(warning.as_bytes());
    }
    // A DAG's end is read before its nodes' events, so that the last of them are not missed.
    let mut logs: Vec<WatchedLog> = collector.logs.into_values().collect();
    logs.sort_by_key(WatchedLog::is_shown);
    Ok(logs)
}
