//! The messages of [`SUMMARIZE_PATH`], which lists many jobs cheaply for `squeue` and `sacct`.
//! `summaries.proto` defines them.

pub use crate::wire::{
    ClusterSummary, JobPhase, JobReference, JobRow, NodeClass, SiteSummary, SummaryPage,
    SummaryRequest, WaitCause,
};

/// The server-streaming gRPC method from [`SummaryRequest`] to [`SummaryPage`].
pub const SUMMARIZE_PATH: &str = "/allot.batch.Summaries/Summarize";

/// The metadata of a summary that tells a queue which enforces the limits of users from an older one.
pub(crate) const USER_LIMITS_HEADER: &str = "allot-user-limits";
