//! Decides whether removing a finished job deletes the output that it has in the spool.

use allotment_proto::internal::allot::{JobActionRequest, JobSpec};

use super::outside_machine::is_spooled_automatically;
use crate::internal::job_options::policy_text;

/// How a removal selects a finished job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SelectedAs {
    /// By its id, in a request that names no unfinished job.
    Named,
    /// With its cluster, all of whose jobs have finished without being removed. A client of 0.3.0
    /// cleans up that way after it has downloaded the output.
    FinishedCluster,
    /// In any other way. The caller cancels jobs, and may not know that this one has just finished.
    Cancelled,
}

/// Whether a finished job stays in the queue, so that its output can still be fetched. With files
/// that the queue sees, a removal would leave the results of finished jobs too.
pub(crate) fn keeps_output(
    template: &JobSpec,
    request: &JobActionRequest,
    selected: SelectedAs,
) -> bool {
    let is_discarded = if is_spooled_automatically(template) {
        (request.discard_output).unwrap_or(selected == SelectedAs::Named)
    } else {
        (request.discard_output).unwrap_or(selected != SelectedAs::Cancelled)
            || request.discard_spooled == Some(true)
    };
    template.spool.is_some() && policy_text(template, "LeaveJobInQueue").is_none() && !is_discarded
}
