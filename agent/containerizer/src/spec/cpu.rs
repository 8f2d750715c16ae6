//! CPU samples for oversubscription.

use std::time::Duration;

use allotment_types::Fixed;

use super::sandbox::ContainerId;

/// A running container to sample.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CpuTarget {
    /// Its id.
    pub container: ContainerId,
    /// Its first process.
    pub init: i32,
    /// The cores allocated to it.
    pub cpus: Fixed,
    /// Whether those cores are revocable.
    pub revocable: bool,
}

/// One measurement of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CpuSample {
    /// The container.
    pub target: CpuTarget,
    /// A counter of its CPU time. Only differences are meaningful.
    pub cpu_time: Duration,
    /// Whether a thread is running or waiting for a core. Ignored unless it is revocable.
    pub runnable: bool,
}
