//! The wire protocol: Mesos v1 messages, Allotment's own services, and conversions to the domain
//! types.
//!
//! - [`mesos`]: Mesos' v1 messages, scheduler and executor API, wire-compatible with Mesos 1.11.
//! - [`allot`]: the gRPC services between Allotment's processes.
//! - [`json`]: Mesos messages as JSON, the way Mesos writes and reads it; [`recordio`]: streams.
//! - [`session`]: the metadata of an agent's session.
//! - [`features`]: the task options that an offer's agent and master support.
//! - [`details`]: the parts of a task's description that the operator APIs show.
//! - [`network`]: the labels through which a task takes part in the cluster network.
//! - [`limits`]: the limits that apply to a user or a role.
//! - [`usage`]: limits and arithmetic of usage reports.
//! - [`volumes`]: the label for one writer on a shared volume, and references to volumes.
//! - [`single_user`]: agents that serve one user. [`output_files`]: the names of a task's streams.
//! - [`timed_logs`]: those streams with their times.
//! - [`task_options`]: a task's options beyond Mesos'. [`groups`]: labels for the tasks of a group.
//! - [`convert`]: checked conversions between wire resources and [`allotment_types`].
//!
//! The messages are documented in this crate's `.proto` files.

#[allow(
    clippy::all,
    clippy::cast_possible_truncation,
    clippy::or_fun_call,
    missing_debug_implementations,
    unreachable_pub,
    reason = "generated"
)]
mod generated {
    pub mod mesos {
        pub mod v1 {
            tonic::include_proto!("mesos.v1");
            pub mod scheduler {
                tonic::include_proto!("mesos.v1.scheduler");
            }
            pub mod executor {
                tonic::include_proto!("mesos.v1.executor");
            }
            pub mod agent {
                tonic::include_proto!("mesos.v1.agent");
            }
            pub mod master {
                tonic::include_proto!("mesos.v1.master");
            }
            pub mod maintenance {
                tonic::include_proto!("mesos.v1.maintenance");
            }
            pub mod quota {
                tonic::include_proto!("mesos.v1.quota");
            }
        }
    }
    pub mod allot {
        pub mod v1 {
            tonic::include_proto!("allot.v1");
        }
        pub mod v2 {
            tonic::include_proto!("allot.v2");
        }
    }
}

pub mod attributes;
#[cfg_attr(clippy, deprecated = "only for released programs; use `internal`")]
mod compat;
pub mod convert;
pub mod details;
pub mod features;
pub mod gpus;
pub mod groups;
mod host_user;
#[doc(hidden)]
pub mod internal;
pub mod json;
pub mod limits;
pub mod network;
pub mod output_files;
pub mod partial_table;
pub mod plan;
pub mod policy;
pub mod pools;
pub mod recordio;
pub mod session;
pub mod single_user;
pub mod task_options;
pub mod timed_logs;
pub mod usage;
pub mod volumes;

pub use generated::allot::v1 as allot;
pub use generated::mesos::v1 as mesos;
pub use generated::mesos::v1::agent;
pub use generated::mesos::v1::executor;
pub use generated::mesos::v1::master;
pub use generated::mesos::v1::scheduler;

/// The largest message that an Allotment service accepts, in bytes, except for the two limits
/// below.
///
/// A launch of a few thousand tasks fits, and a hostile peer cannot make a process allocate more.
pub const MESSAGE_LEN_MAX: usize = 16 * 1024 * 1024;

/// The largest message that a master accepts on the stream of a framework or an agent.
///
/// An ACCEPT describes everything to launch on one agent and cannot be split, because the first
/// half would consume its offers. The master's own messages never exceed [`MESSAGE_LEN_MAX`].
pub const CALL_LEN_MAX: usize = 64 * 1024 * 1024;

/// The largest response that an operator client accepts: tens of thousands of tasks with their
/// latest status messages.
pub const ANSWER_LEN_MAX: usize = 512 * 1024 * 1024;

/// The largest description of one task, or of a group with its executor, that a master launches.
///
/// With its accompanying fields, it must fit in one message to the agent, and in one from there to
/// the launcher.
pub const TASK_LEN_MAX: usize = 15 * 1024 * 1024;

/// The software version that every component reports: dotted integers, which Mesos clients parse.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The version that the Mesos HTTP APIs report. Clients enable features based on it.
pub const MESOS_VERSION: &str = "1.11.0";
