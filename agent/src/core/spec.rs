//! The modules of the core whose contents are defined below it, in the containerizer's `spec`.

/// A task's container settings beyond its command and resources: limits above the request,
/// capabilities, POSIX limits and volumes.
pub mod confinement {
    pub(crate) use allotment_containerizer::spec::confinement::stays_inside_base;
    pub use allotment_containerizer::spec::confinement::{
        Confinement, ConfinementError, ContainerVolume, MountSource, PluginVolume, Rlimit,
        TerminalDimensions,
    };
}

/// The types for a task's Docker `parameters`.
pub mod docker {
    pub use allotment_containerizer::spec::docker::{DockerOptionsError, Sysctl, Tmpfs};
    pub(crate) use allotment_containerizer::spec::docker::{
        RunOptions, ignored_parameters_warning, options,
    };
}

/// Container names and sandbox paths, in Mesos' layout.
pub mod sandbox {
    pub use allotment_containerizer::spec::sandbox::{ContainerId, SandboxId, SandboxOwner};
}
