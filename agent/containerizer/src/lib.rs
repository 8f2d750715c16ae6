//! The agent's containerizer: prepares, starts, isolates and stops containers.
//!
//! Programs use this crate through `allotment-agent`, which re-exports its stable part. The other
//! public items exist for that crate, and may change in any release.
//!
//! There are three kinds of processes, each with its own directory:
//!
//! - [`supervisor`]: runs in the agent. It prepares sandboxes, keeps a launcher alive and reports
//!   the launcher's events.
//! - `launcher`: one small process that starts, monitors and kills containers.
//! - `init`: the first process of each container, and of each additional program in a container.
//!
//! The other modules:
//!
//! - [`spec`]: the plain data that the agent's core and the containerizer exchange.
//! - `isolation`, `provisioning`, `launcher_command`: the operator's settings.
//! - `protocol`: the messages between the three processes and the records that they persist.
//! - `isolators`: the isolation between a container and the host, one file for each isolator.
//! - `fetcher`: downloads, unpacks and caches a task's files.
//! - `unpack`: the process that unpacks images for a non-root agent. `usage`: a container's current
//!   resource usage.
//! - `sys`: all unsafe code. [`clock`]: the current time.
//! - `cpu_time`: cheap CPU samples for oversubscription. `statistics`: Mesos' resource statistics.
//! - `sockets`: finds the container at the other end of a connection.
//! - [`log_index`]: when output was written. `outcomes`: counts of successes and failures.
//! - `former_names`: the method names of release 0.1.0.
//!
//! The agent's core decides which containers to start and kill, and when.

pub mod clock;
mod cpu_time;
mod fetcher;
#[cfg_attr(clippy, deprecated = "only for released programs; use `internal`")]
mod former_names;
mod init;
mod isolation;
mod isolators;
mod launcher;
mod launcher_command;
pub mod log_index;
mod outcomes;
mod protocol;
mod provisioning;
mod sockets;
pub mod spec;
mod statistics;
pub mod supervisor;
mod sys;
mod unpack;
mod usage;

/// For Allotment's own crates. It is not offered, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::fetcher::{has_unpacked_results, stream_results};
    pub use crate::supervisor::destroyed_volumes::DestroyedVolume;
    pub use crate::supervisor::existing_paths::missing_disk;
    pub use crate::supervisor::nfs_mounts::allow_nfs_exports;
    pub use crate::supervisor::user::host_uid;
    pub use crate::supervisor::volume_backups::{last_backup, record_backup, share_volume};
    pub use crate::supervisor::volume_rescue::{RescueError, rescue_volume, stored_volumes};
    pub use crate::supervisor::volume_snapshot::{
        SnapshotError, VolumeSnapshot, is_on_read_only_disk,
    };
}

pub use cpu_time::sample_cpu;
pub use fetcher::{Fetcher, FetcherSettings, Proxies};
pub use isolation::{Isolation, Isolator, IsolatorSettings, LinuxCapabilities};
#[cfg(feature = "benchmarks")]
pub use isolators::CgroupTrial;
pub use launcher::{launcher_main, launcher_main_with};
pub use launcher_command::LauncherCommand;
pub use outcomes::OutcomeCounters;
pub use provisioning::{ProvisionSettings, VolumePluginPaths};
pub use sockets::AcceptedConnection;
pub use statistics::statistics;
pub use supervisor::host_gpus::count_gpus;
pub use supervisor::process::LauncherError;
pub use sys::{StarterInput, WrapperStarter, restore_wrapped_task};
pub use unpack::unpack_main;
pub use usage::{ProcessTreeUsage, UsageSampler, host_usage, process_tree_usage};
