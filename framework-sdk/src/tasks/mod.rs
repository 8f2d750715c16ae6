//! Keyed tasks: submit a task under a key, and get its outcome once, also across a failover.
//!
//! The SDK places the task, retries it, and explains it in `allot why`.
//!
//! - [`TaskRunner`] is the async API for a program: `examples/frameworks/mapreduce.rs`.
//! - [`KeyedTasks`] is the same for the pure core of a framework: `examples/frameworks/keeper.rs`.
//! - [`KeyedTask`] and [`RetryPolicy`] describe a task, and [`TaskOutcome`] its end.
//!
//! `table` has the durable state, `attempts` the life of an attempt, `queue` and `placement` the
//! waiting tasks, `constraints` their agents, and `explain` the answers for `allot why`.
//!
//! An *attempt* is one launch of a keyed task. Its *outcome* is the result after the last attempt.

mod attempts;
mod constraints;
mod explain;
mod keyed;
mod outcome;
mod placement;
mod queue;
mod retry;
mod runner;
mod spec;
mod table;

pub use self::constraints::{AgentFilter, InvalidPattern};
pub use self::keyed::{KeyedTasks, TaskCounts};
pub use self::outcome::{AttemptReport, TaskOutcome, TaskResult};
pub use self::retry::RetryPolicy;
pub use self::runner::{RunnerError, TaskRunner};
pub use self::spec::{KeyedTask, SubmitError};
pub use crate::scheduling::{Ranking, RunTime, TaskBuilder};
