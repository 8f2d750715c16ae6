//! The cluster's own history, from the queue or from the output of `allot job history -o json`.

pub use allotment_batch::internal::client::history::HistoryJobRequest;
use allotment_proto::internal::allot::JobView;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::input::{ROW_MAX_BYTES, ROWS_MAX};
use crate::replay::error::TraceError;
use crate::replay::trace::{ReplaySize, TraceFormat, TraceJob, WorkloadTrace, round_up};

/// A job that has ended. Times are in seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct HistoryJob {
    #[serde(default)]
    cluster: u32,
    #[serde(default)]
    proc: u32,
    owner: String,
    #[serde(default)]
    priority: i32,
    cpus: f64,
    memory_mib: u64,
    submitted_at: f64,
    started_at: Option<f64>,
    ended_at: Option<f64>,
    #[serde(flatten)]
    request: HistoryJobRequest,
}

impl From<JobView> for HistoryJob {
    fn from(view: JobView) -> Self {
        Self {
            request: view.spec.as_deref().map(Into::into).unwrap_or_default(),
            cluster: view.cluster,
            proc: view.proc,
            owner: view.owner,
            priority: view.priority,
            cpus: view.cpus,
            memory_mib: view.memory_mib,
            submitted_at: view.submitted_at,
            started_at: view.started_at,
            ended_at: view.ended_at,
        }
    }
}

impl HistoryJob {
    fn into_trace_job(self) -> Result<TraceJob, String> {
        let request = self.request;
        let end = self.ended_at.ok_or("has not ended")?;
        if self.cpus <= 0.0 {
            return Err("runs on the queue's machine, not on an agent".to_owned());
        }
        let gpus_milli = round_up(request.gpus * 1000.0);
        if gpus_milli > 1000 && !gpus_milli.is_multiple_of(1000) {
            return Err("asks neither for whole GPUs nor for a share of one".to_owned());
        }
        let nodes = request.nodes.unwrap_or(1).max(1);
        let all = |each: u64| each.saturating_mul(nodes.into());
        Ok(TraceJob {
            submit: self.submitted_at,
            run: self.started_at.map(|start| end - start),
            requested: request.runtime_seconds.map(|seconds| seconds as f64),
            recorded_wait: (self.started_at).map(|start| (start - self.submitted_at).max(0.0)),
            size: ReplaySize::of_job(
                all(round_up(self.cpus * 1000.0)),
                all(self.memory_mib),
                all(gpus_milli),
            ),
            nodes,
            requirements: request.requirements,
            priority: self.priority,
            user: self.owner,
            account: request.accounting_group,
            ..TraceJob::default()
        })
    }
}

impl WorkloadTrace {
    /// The trace of these jobs, which may be in any order.
    pub fn from_history(jobs: impl IntoIterator<Item = HistoryJob>) -> Self {
        from_rows(jobs.into_iter().map(Ok))
    }
}

fn from_rows(jobs: impl Iterator<Item = Result<HistoryJob, String>>) -> WorkloadTrace {
    let mut rows: Vec<_> = (1..).zip(jobs).collect();
    // The jobs of a cluster have the same submit time.
    rows.sort_by_key(|(_, job)| job.as_ref().ok().map(|job| (job.cluster, job.proc)));
    let rows = rows.into_iter();
    let rows = rows.map(|(row, job)| (row, job.and_then(HistoryJob::into_trace_job)));
    WorkloadTrace::from_rows(TraceFormat::History, rows)
}

fn parse_job(text: &str) -> serde_json::Result<HistoryJob> {
    let mut fields: serde_json::Map<_, _> = serde_json::from_str(text)?;
    // A data frame writes 3 as `3.0` in a column that has gaps.
    for value in fields.values_mut().filter(|it| it.is_f64()) {
        if let Some(whole) = value
            .as_f64()
            .and_then(|it| it.to_string().parse::<i64>().ok())
        {
            *value = whole.into();
        }
    }
    serde_json::from_value(fields.into())
}

pub(super) fn read(text: &str) -> Result<WorkloadTrace, TraceError> {
    let command = "allot job history -o json";
    let invalid = |reason| TraceError::Json { command, reason };
    let mut rows: Vec<&RawValue> = Vec::new();
    // The text may have several lists, or one job per line as `jq` prints them.
    for value in serde_json::Deserializer::from_str(text).into_iter::<&RawValue>() {
        let value = value.map_err(invalid)?;
        // Counting the items of a list takes no memory.
        let items = serde_json::from_str::<Vec<IgnoredAny>>(value.get()).ok();
        if rows.len() + items.as_ref().map_or(1, Vec::len) > ROWS_MAX {
            return Err(TraceError::TooManyRows { max: ROWS_MAX });
        }
        match items {
            Some(_) => rows.append(&mut serde_json::from_str(value.get()).map_err(invalid)?),
            None => rows.push(value),
        }
    }
    let job = |row: &RawValue| {
        if row.get().len() > ROW_MAX_BYTES {
            return Err(format!("is longer than {} KiB", ROW_MAX_BYTES >> 10));
        }
        parse_job(row.get()).map_err(|_| "is not a job of `allot job history`".to_owned())
    };
    Ok(from_rows(rows.into_iter().map(job)))
}
