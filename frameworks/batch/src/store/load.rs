//! Loads the persisted queue and checks its format version.

use allotment_proto::internal::allot::JobSpec;
use allotment_types::FrameworkId;
use redb::{ReadableDatabase as _, ReadableTable, TableError};

use super::{
    CLUSTERS, FAILURES, FRAMEWORK, HISTORY, JOBS, LIVE, META, NEXT_CLUSTER, NEXT_SEQUENCE, ORDER,
    QueueStore, QueueStoreError, READ, database_error, decode, key_of,
};
use crate::internal::core::deferral::has_start_time;
use crate::internal::core::record::{
    QueueRecord, StoredCluster, StoredEnd, StoredJob, StoredQueue, StoredRun,
};
use crate::internal::{job_options, project};

/// The latest format that this version supports.
///
/// It is incremented whenever an earlier version would misread what a later one wrote. New record
/// fields do not require that, unless ignoring them changes what runs.
pub(super) const FORMAT: u32 = 10;
/// Versions up to this format would run a job without its project, and delete the snapshots.
const FORMAT_JOB_OPTIONS: u32 = 9;
/// Versions up to this format would ignore a job's array, dependencies and time limit, and could not
/// run a Slurm script.
const FORMAT_START_TIMES: u32 = 8;
/// Versions up to this format would ignore schedules, and run a job before its start time.
const FORMAT_GPU_FRACTIONS: u32 = 7;
/// Versions up to this format would not find a GPU for a job that requests a fraction.
const FORMAT_KEPT_OUTPUT: u32 = 6;
/// Versions up to this format would run a job again whose output is kept in the spool.
const FORMAT_TABLES: u32 = 5;
/// Versions up to this format do not support job tables, late materialization or Java jobs, and
/// would overwrite the output of runs that write it directly.
const FORMAT_OWNERS: u32 = 4;
/// The initial format, kept until the first container job. Versions without container support would
/// run such a job directly on the agent's host.
pub(super) const FORMAT_PLAIN: u32 = 1;
/// Versions with this format support containers, but would run jobs without their policies, limits
/// and GPUs.
const FORMAT_CONTAINERS: u32 = 2;
/// Versions with this format support policies, limits and GPUs, but would run a job as the queue's
/// user, on one node, or without its files.
const FORMAT_POLICIES: u32 = 3;
/// The key of the queue's format version. A queue without it predates the key and has format 1.
pub(super) const FORMAT_KEY: &str = "format";

/// The key prefix of fair-share accounts.
pub(super) const ACCOUNT_PREFIX: &str = "account/";

/// The key prefix of schedules.
pub(super) const SCHEDULE_PREFIX: &str = "schedule/";

/// The key prefix of factories.
pub(super) const FACTORY_PREFIX: &str = "factory/";

/// The minimum format of a queue that contains this record.
pub(super) fn format_of(record: &QueueRecord) -> u32 {
    let writes = |run: &StoredRun| run.direct.is_some_and(|it| it.output || it.error);
    match record {
        QueueRecord::Cluster(_, cluster) => format_of_cluster(cluster),
        QueueRecord::Factory(..) => FORMAT_TABLES,
        QueueRecord::Schedule(_, Some(it)) if project::is_in(&it.job.template) => FORMAT,
        QueueRecord::Schedule(_, Some(it)) if job_options::has_any(&it.job.template) => {
            FORMAT_JOB_OPTIONS
        }
        QueueRecord::Schedule(..) => FORMAT_START_TIMES,
        QueueRecord::Job(_, job) if job.edits.as_ref().is_some_and(has_start_time) => {
            FORMAT_START_TIMES
        }
        QueueRecord::Job(_, job) if job.has_kept_output => FORMAT_KEPT_OUTPUT,
        QueueRecord::Job(_, job) if job.evicting || job.run.as_ref().is_some_and(writes) => {
            FORMAT_TABLES
        }
        _ => FORMAT_PLAIN,
    }
}

fn format_of_cluster(cluster: &StoredCluster) -> u32 {
    let changes = cluster.runs.iter().filter_map(|run| run.changes.as_ref());
    let all: Vec<&JobSpec> = cluster.template.iter().chain(changes).collect();
    let needs_policies_format = |spec: &&JobSpec| {
        let lists = [&spec.policies, &spec.output_remaps, &spec.limits];
        let shares = spec.gpus.is_some() || spec.max_running.is_some();
        lists.into_iter().any(Option::is_some) || shares || spec.machine_macros.is_some()
    };
    let needs_owners_format = |spec: &&JobSpec| {
        let flags = [spec.numbered, spec.preserve_paths, spec.output_on_success];
        let files =
            spec.spool.is_some() || spec.output_destination.is_some() || spec.plugins.is_some();
        let runs =
            spec.user.is_some() || spec.parallel.is_some() || spec.checkpoint_exit_code.is_some();
        flags.contains(&Some(true)) || files || runs || spec.resources.is_some()
    };
    let needs_tables_format = |spec: &&JobSpec| spec.java.is_some() || spec.output_on_evict();
    let patterns = cluster.tables.iter().flat_map(|table| &table.patterns);
    if cluster.template.as_ref().is_some_and(project::is_in) {
        FORMAT
    } else if cluster.template.as_ref().is_some_and(job_options::has_any) {
        FORMAT_JOB_OPTIONS
    } else if all.iter().copied().chain(patterns).any(has_start_time) {
        FORMAT_START_TIMES
    } else if all
        .iter()
        .any(|spec| crate::internal::submit::spec::gpu_fraction(spec).is_some())
    {
        FORMAT_GPU_FRACTIONS
    } else if !cluster.tables.is_empty() || all.iter().any(needs_tables_format) {
        FORMAT_TABLES
    } else if all.iter().any(needs_owners_format) {
        FORMAT_OWNERS
    } else if all.iter().any(needs_policies_format) {
        FORMAT_POLICIES
    } else if all.iter().any(|spec| spec.container.is_some()) {
        FORMAT_CONTAINERS
    } else {
        FORMAT_PLAIN
    }
}

/// The sequence number of the next history entry, given that of the last one.
pub(super) fn next_sequence(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    last: Option<u64>,
) -> Result<u64, redb::Error> {
    let stored = meta.get(NEXT_SEQUENCE)?;
    let stored = stored.and_then(|bytes| bytes.value().try_into().ok());
    Ok((stored.map_or(0, u64::from_be_bytes)).max(last.map_or(0, |last| last + 1)))
}

impl QueueStore {
    /// Checks the format before anything is written, because a later version may use other tables.
    pub(super) fn check_format(&self) -> Result<(), QueueStoreError> {
        let read: Result<Option<u32>, redb::Error> = (|| {
            let txn = self.db.begin_read()?;
            let meta = match txn.open_table(META) {
                Ok(meta) => meta,
                // The database is new.
                Err(TableError::TableDoesNotExist(_)) => return Ok(None),
                Err(error) => return Err(error.into()),
            };
            let format = meta.get(FORMAT_KEY)?;
            let format = format.and_then(|format| format.value().try_into().ok());
            Ok(format.map(u32::from_be_bytes))
        })();
        match read.map_err(database_error(READ))? {
            Some(found) if found > FORMAT => Err(QueueStoreError::NewerFormat { found }),
            _ => Ok(()),
        }
    }

    pub(super) fn load(&mut self) -> Result<StoredQueue, QueueStoreError> {
        let read: Result<RawQueueRecords, redb::Error> = (|| {
            let txn = self.db.begin_read()?;
            let meta = txn.open_table(META)?;
            let clusters = txn.open_table(CLUSTERS)?;
            let (jobs, history) = (txn.open_table(JOBS)?, txn.open_table(HISTORY)?);
            let mut raw = RawQueueRecords::default();
            if let Some(id) = meta.get(FRAMEWORK)? {
                raw.framework = String::from_utf8_lossy(id.value()).into_owned();
            }
            if let Some(next) = meta.get(NEXT_CLUSTER)?
                && let Ok(bytes) = next.value().try_into()
            {
                raw.next_cluster = u32::from_be_bytes(bytes);
            }
            for (prefix, rows) in [
                (ACCOUNT_PREFIX, &mut raw.accounts),
                (SCHEDULE_PREFIX, &mut raw.schedules),
            ] {
                for row in meta.range(prefix..)? {
                    let (key, value) = row?;
                    let Some(name) = key.value().strip_prefix(prefix) else {
                        break;
                    };
                    rows.push((name.to_owned(), value.value().to_vec()));
                }
            }
            match txn.open_table(FAILURES) {
                Ok(failures) => {
                    for row in failures.iter()? {
                        raw.failures.push(row?.0.value());
                    }
                }
                Err(TableError::TableDoesNotExist(_)) => {}
                Err(error) => return Err(error.into()),
            }
            let last = txn.open_table(ORDER)?.last()?.map(|(last, _)| last.value());
            raw.next_sequence = next_sequence(&meta, last)?;
            for row in txn.open_table(LIVE)?.iter()? {
                let id = row?.0.value();
                if let Some(cluster) = clusters.get(id)? {
                    raw.clusters.push((id, cluster.value().to_vec()));
                }
                if let Some(factory) = meta.get(format!("{FACTORY_PREFIX}{id}").as_str())? {
                    raw.factories.push((id, factory.value().to_vec()));
                }
                let range = (id, 0)..=(id, u32::MAX);
                for row in jobs.range(range.clone())? {
                    let (key, value) = row?;
                    raw.jobs.push((key.value(), value.value().to_vec()));
                }
                for row in history.range(range)? {
                    let (key, value) = row?;
                    raw.ended.push((key.value(), value.value().to_vec()));
                }
            }
            Ok(raw)
        })();
        let raw = read.map_err(database_error(READ))?;
        let mut durable = StoredQueue {
            framework: FrameworkId::parse(&raw.framework).ok(),
            next_cluster: raw.next_cluster,
            next_sequence: raw.next_sequence,
            failures: raw.failures.into_iter().map(key_of).collect(),
            ..StoredQueue::default()
        };
        for (name, bytes) in raw.accounts {
            durable.accounts.insert(name, decode("account", &bytes)?);
        }
        for (name, bytes) in raw.schedules {
            durable.schedules.insert(name, decode("schedule", &bytes)?);
        }
        for (id, bytes) in raw.clusters {
            self.live.insert(id);
            durable.clusters.push((id, decode("cluster", &bytes)?));
        }
        for (id, bytes) in raw.factories {
            durable.factories.insert(id, decode("factory", &bytes)?);
        }
        for (key, bytes) in raw.jobs {
            let stored: StoredJob = decode("job", &bytes)?;
            durable.jobs.insert(key_of(key), stored);
        }
        for (key, bytes) in raw.ended {
            let stored: StoredEnd = decode("job history record", &bytes)?;
            durable.ended.insert(key_of(key), stored.outcome());
        }
        Ok(durable)
    }
}

#[derive(Default)]
struct RawQueueRecords {
    framework: String,
    next_cluster: u32,
    next_sequence: u64,
    accounts: Vec<(String, Vec<u8>)>,
    schedules: Vec<(String, Vec<u8>)>,
    clusters: Vec<(u32, Vec<u8>)>,
    factories: Vec<(u32, Vec<u8>)>,
    jobs: Vec<((u32, u32), Vec<u8>)>,
    ended: Vec<((u32, u32), Vec<u8>)>,
    failures: Vec<(u32, u32)>,
}
