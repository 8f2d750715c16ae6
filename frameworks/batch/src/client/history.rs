//! The fields that `allot job history -o json` adds for `allot sim replay`.

use allotment_proto::internal::allot::JobSpec;
use serde::{Deserialize, Serialize};

use crate::internal::submit::spec;

/// The parts of a job's description that a replay needs, and that a `JobView` does not print.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct HistoryJobRequest {
    /// For each node.
    pub gpus: f64,
    pub accounting_group: Option<String>,
    pub runtime_seconds: Option<u64>,
    /// For a parallel job.
    pub nodes: Option<u32>,
    pub requirements: Option<String>,
}

impl From<&JobSpec> for HistoryJobRequest {
    fn from(job: &JobSpec) -> Self {
        let nodes = job.parallel.as_ref().map(|parallel| &parallel.nodes);
        Self {
            gpus: spec::gpus(job).as_f64(),
            accounting_group: job.accounting_group.clone(),
            runtime_seconds: job.runtime_seconds,
            nodes: nodes.map(|nodes| nodes.iter().map(|it| it.count).sum()),
            requirements: job.requirements.clone(),
        }
    }
}
