//! Jobs and nodes as `squeue`, `sacct`, `sinfo` and `scontrol` print them.
//!
//! - `format`: the format languages. `jobs`: the queue's summaries as records.
//! - `queue_fields`, `account_fields`, `node_fields`: the fields of `squeue`, `sacct` and `sinfo`.
//! - `nodes`: agents as nodes. `estimates`: when pending jobs would start.

pub(crate) mod account_fields;
pub(crate) mod estimates;
pub(crate) mod format;
pub(crate) mod jobs;
pub(crate) mod node_fields;
pub(crate) mod nodes;
pub(crate) mod queue_fields;
