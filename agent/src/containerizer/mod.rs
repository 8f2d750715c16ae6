//! The containerizer: three kinds of processes, a folder each.
//!
//! - `supervisor`: in the agent. It prepares sandboxes, keeps a launcher alive and turns its news
//!   into facts for the core.
//! - `launcher`: one small process that starts, watches and ends containers.
//! - `init`: the first process of each container, and of each further program in one.
//! - `protocol`: what they say to each other and write down.
//! - `isolators`: what stands between a container and the machine, one file each.
//! - `unpack`: one that unpacks images where the agent is not root. `usage`: what a container uses now.
//! - `sys`: all unsafe code. `floor`: what benchmarks compare with.
//! - `cpu_time`: cheap CPU samples for oversubscription. `statistics`: Mesos' resource statistics.
//! - `sockets`: which container is at the other end of a connection.
//!
//! What is started and ended, and when, is decided by [`crate::core`].

mod cpu_time;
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
#[cfg(feature = "benchmarks")]
pub use isolators::CgroupTrial;
pub use launcher::launcher_main;
pub(crate) use sockets::Connection;
pub(crate) use statistics::statistics;
pub use supervisor::process::LauncherError;
pub use sys::restore_wrapped_task;
pub(crate) use sys::{act_as, with_fs_user};
pub use unpack::unpack_main;
pub(crate) use usage::usage_below;
