//! The containerizer: three kinds of processes, each with its own directory.
//!
//! - `supervisor`: runs in the agent. It prepares sandboxes, keeps a launcher alive and turns the
//!   launcher's events into inputs for the core.
//! - `launcher`: one small process that starts, monitors and kills containers.
//! - `init`: the first process of each container, and of each additional program in a container.
//! - `protocol`: the messages between these processes and the records that they persist.
//! - `isolators`: the isolation between a container and the host, one file for each isolator.
//! - `unpack`: the process that unpacks images for a non-root agent. `usage`: a container's current
//!   resource usage.
//! - `sys`: all unsafe code.
//! - `cpu_time`: cheap CPU samples for oversubscription. `statistics`: Mesos' resource statistics.
//! - `sockets`: finds the container at the other end of a connection. `gpus`: the machine's GPUs.
//!
//! [`crate::core`] decides which containers to start and kill, and when.

mod cpu_time;
mod gpus;
mod init;
mod isolators;
mod launcher;
mod protocol;
mod sockets;
mod statistics;
pub(super) mod supervisor;
mod sys;
mod unpack;
mod usage;

pub(crate) use cpu_time::sample_cpu;
pub(crate) use gpus::nvidia_numbers;
#[cfg(feature = "benchmarks")]
pub use isolators::CgroupTrial;
pub use launcher::launcher_main;
pub(crate) use sockets::AcceptedConnection;
pub(crate) use statistics::statistics;
pub use supervisor::process::LauncherError;
pub use sys::restore_wrapped_task;
pub(crate) use sys::{act_as, with_fs_user};
pub use unpack::unpack_main;
pub(crate) use usage::{ProcessTreeUsage, UsageSampler, host_usage, process_tree_usage};
