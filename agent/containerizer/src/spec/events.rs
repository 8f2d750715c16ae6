//! The events that the containerizer reports.

use std::net::IpAddr;
use std::num::NonZeroU64;

use allotment_proto::allot;

use super::sandbox::ContainerId;

/// An event of a container. Each becomes the core's input of the same name.
#[derive(Debug)]
pub enum ContainerEvent {
    /// A container's program has started.
    Started {
        /// The container.
        container: ContainerId,
        /// The PID of the container's init.
        pid: i32,
        /// Its own address; `None`: it uses the host's.
        address: Option<IpAddr>,
    },
    /// A container is still being prepared, for example while its image is pulled.
    Preparing {
        /// The container.
        container: ContainerId,
        /// A description of the progress.
        message: String,
    },
    /// The image of a task with a lifecycle is on this machine.
    ImageResolved {
        /// The task's container.
        container: ContainerId,
        /// `NAME@sha256:…`.
        image_id: String,
    },
    /// A container has explained its exit, which is reported next.
    ExitMessage {
        /// The task's container.
        container: ContainerId,
        /// At most a few KiB.
        message: String,
    },
    /// A container has terminated.
    Ended {
        /// The container.
        container: ContainerId,
        /// How it terminated.
        outcome: ContainerOutcome,
        /// The files that the task left in its sandbox.
        sandbox: allot::SandboxSummary,
    },
    /// The files of a shared volume were replaced, or could not be.
    FilesReplaced {
        /// The run of the default executor.
        run: ContainerId,
        /// The result for its framework.
        answer: allot::FilesReplaced,
    },
}

/// How a container terminated.
#[derive(Debug, Clone, PartialEq)]
pub enum ContainerOutcome {
    /// The main process exited.
    Exited {
        /// Its exit status and resource usage.
        exit: allot::TaskExit,
        /// Set if the OOM killer killed one of its processes.
        out_of_memory: Option<OutOfMemory>,
        /// Whether it failed and its sandbox's disk is full.
        disk_full: bool,
        /// Set if it was killed for exceeding its disk limit: the limit and the usage, in bytes.
        disk_exceeded: Option<(u64, u64)>,
    },
    /// It never ran.
    NotStarted {
        /// The step that failed.
        step: allot::LaunchStep,
        /// The error message, one sentence.
        message: String,
    },
    /// No process of it ever existed or can still start, so it may be launched again in another
    /// container.
    NeverStarted,
    /// The agent lost track of it, and it was killed.
    Lost {
        /// The explanation, one sentence.
        message: String,
    },
    /// It was killed with an earlier run of the agent or by a reboot.
    Restarted {
        /// The explanation, one sentence.
        message: String,
    },
}

/// The kernel's OOM killer killed a process of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutOfMemory {
    /// Whether the machine, or a cgroup that contains this agent, ran out of memory. Otherwise the
    /// container reached its own limit.
    pub is_machine_wide: bool,
    /// Its limit.
    pub limit_bytes: u64,
    /// Its peak usage, if known.
    pub peak_bytes: Option<NonZeroU64>,
}

#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "it was a variant")]
impl ContainerOutcome {
    /// Release 0.1.0 has this name.
    pub const NeverBegun: Self = Self::NeverStarted;
}
