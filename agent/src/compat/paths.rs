//! The released paths of the modules that the product has under `internal`.

pub mod core {
    pub use crate::compat::agent_core::AgentCore;
    #[doc(hidden)]
    pub use crate::compat::agent_core::AgentCore as Core;
    pub use crate::compat::io::{AgentEffect, AgentInput, is_externally_visible};
    #[doc(hidden)]
    pub use crate::compat::io::{
        AgentEffect as Effect, AgentInput as Input, is_externally_visible as tells,
    };
    pub use crate::internal::core::{
        AgentCoreSettings, AgentCounters, AgentListing, AgentOverview, AttachableTask, CheckKind,
        CheckProbe, CheckProbeResult, Checkpoint, Confinement, ContainerId, ContainerLaunch,
        ContainerOutcome, ContainerPart, CpuSample, CpuTarget, Departure, ExecCommand, ExecError,
        ExecutorCallError, ExecutorRunIds, ExecutorSettings, ExecutorStates, ExitPolicy,
        LaunchAttempt, ListedContainer, ListedExecutor, ListedFramework, ListedTask,
        ListedTaskStage, LogBound, LogBounds, NestedCommand, NestedCommandResult, NestedEnd,
        NestedId, NestedKillMode, NestedState, NestedView, Nesting, OutOfMemory, Oversubscription,
        ProbeProtocol, ProbeRequest, Record, RecoveredContainer, ResourcesShrunkError, STANDALONE,
        SandboxId, SandboxOwner, TokenlessExecutor, UsagePoint, UsageReading,
        must_survive_power_loss,
    };
    #[doc(hidden)]
    pub use crate::internal::core::{
        AgentCoreSettings as Settings, AgentCounters as Counts, AgentListing as Listing,
        AgentOverview as Overview, AttachableTask as Attachable, CheckKind as Which,
        CheckProbe as Probe, CheckProbeResult as Probed, ContainerLaunch as Launch,
        ContainerOutcome as Outcome, ExecCommand as Command, ExecError as NoEntry,
        ExecutorCallError as CallRefusal, ExecutorRunIds as Run, LaunchAttempt as Attempt,
        ListedTaskStage as Stage, NestedCommand as NestedOrder, NestedCommandResult as Done,
        NestedKillMode as Harshness, ProbeProtocol as Exchange, ProbeRequest as Request,
        RecoveredContainer as Earlier, ResourcesShrunkError as Shrunk, SandboxOwner as Owner,
        UsagePoint as Point, UsageReading as Reading, must_survive_power_loss as outlasts_power,
    };
    pub mod confinement {
        pub use crate::internal::core::confinement::{
            Confinement, ConfinementError, ContainerVolume, MountSource, PluginVolume, Rlimit,
            TerminalDimensions,
        };
        #[doc(hidden)]
        pub use crate::internal::core::confinement::{
            ContainerVolume as Volume, MountSource as Source, PluginVolume as External,
            TerminalDimensions as Terminal,
        };
    }
    pub mod docker {
        pub use crate::internal::core::docker::{DockerOptionsError, Sysctl, Tmpfs};
    }
    pub mod sandbox {
        #[doc(hidden)]
        pub use crate::internal::core::sandbox::SandboxOwner as Owner;
        pub use crate::internal::core::sandbox::{ContainerId, SandboxId, SandboxOwner};
    }
    pub mod check {
        pub use crate::internal::core::check::{CheckKind, CheckProbe, CheckProbeResult};
        #[doc(hidden)]
        pub use crate::internal::core::check::{
            CheckKind as Which, CheckProbe as Probe, CheckProbeResult as Probed,
        };
    }
    pub mod checkpoint {
        #[doc(hidden)]
        pub use crate::internal::core::checkpoint::RecoveredContainer as Earlier;
        pub use crate::internal::core::checkpoint::{
            Checkpoint, CheckpointRecordError, RecoveredContainer,
        };
    }
    pub mod disk_pressure {
        pub use crate::internal::core::disk_pressure::disk_full;
    }
    pub mod exec {
        pub use crate::internal::core::exec::{
            AttachableTask, ExecCommand, ExecCommandError, ExecError,
        };
        #[doc(hidden)]
        pub use crate::internal::core::exec::{
            AttachableTask as Attachable, ExecCommand as Command, ExecError as NoEntry,
        };
    }
    pub mod image {
        #[doc(hidden)]
        pub use crate::internal::core::image::ContainerImageSpec as Image;
        pub use crate::internal::core::image::{ContainerImageSpec, ImageName, SANDBOX};
    }
    pub mod io {
        pub use crate::compat::io::{AgentEffect, AgentInput, is_externally_visible};
        #[doc(hidden)]
        pub use crate::compat::io::{
            AgentEffect as Effect, AgentInput as Input, is_externally_visible as tells,
        };
        pub use crate::internal::core::io::{
            AgentCoreSettings, AgentCounters, AgentOverview, ContainerOutcome, ExecutorStates,
            OutOfMemory, Record, must_survive_power_loss,
        };
        #[doc(hidden)]
        pub use crate::internal::core::io::{
            AgentCoreSettings as Settings, AgentCounters as Counts, AgentOverview as Overview,
            ContainerOutcome as Outcome, must_survive_power_loss as outlasts_power,
        };
    }
    pub mod launch {
        pub use crate::internal::core::launch::{
            ContainerLaunch, EmptyCommandError, EnvVariableError, FetchUri, LaunchRejection,
        };
        #[doc(hidden)]
        pub use crate::internal::core::launch::{
            ContainerLaunch as Launch, FetchUri as Uri, LaunchRejection as Refusal,
        };
    }
    pub mod logs {
        pub use crate::internal::core::logs::{LogBound, LogBounds, LogSizeError};
    }
    pub mod master_session {
        pub use crate::internal::core::master_session::MasterSession;
        #[doc(hidden)]
        pub use crate::internal::core::master_session::MasterSession as Session;
    }
    pub mod nested {
        pub use crate::internal::core::nested::{
            NestedCommand, NestedCommandResult, NestedEnd, NestedId, NestedKillMode, NestedState,
            NestedView, Nesting,
        };
        #[doc(hidden)]
        pub use crate::internal::core::nested::{
            NestedCommand as NestedOrder, NestedCommandResult as Done, NestedKillMode as Harshness,
        };
    }
    pub mod network {
        pub use crate::internal::core::network::ContainerNetworkSpec;
        #[doc(hidden)]
        pub use crate::internal::core::network::ContainerNetworkSpec as Network;
    }
    pub mod random {
        pub use crate::internal::core::random::AgentRandom;
        #[doc(hidden)]
        pub use crate::internal::core::random::AgentRandom as Random;
    }
    pub mod recover {
        pub use crate::internal::core::recover::ResourcesShrunkError;
        #[doc(hidden)]
        pub use crate::internal::core::recover::ResourcesShrunkError as Shrunk;
    }
    pub mod shared {
        pub use crate::internal::core::shared::{
            FilesReplacement, SharedPart, SharedVolumeCommand, SharedVolumeContents,
            SharedVolumeError, SharedVolumeSet, SharedVolumeSpecError, VolumeFile, VolumeFileSet,
            VolumeFilesError, VolumeFilesSize, VolumePathError,
        };
        #[doc(hidden)]
        pub use crate::internal::core::shared::{
            FilesReplacement as Replacement, SharedVolumeCommand as SharedOrder,
            SharedVolumeContents as Contents, SharedVolumeSet as Shared, VolumeFile as File,
            VolumeFileSet as Files, VolumeFilesSize as Size,
        };
    }
    pub mod task {
        pub use crate::internal::core::task::AgentTask;
        #[doc(hidden)]
        pub use crate::internal::core::task::AgentTask as Task;
    }
    pub mod volumes {
        #[doc(hidden)]
        pub use crate::internal::core::volumes::PersistentMount as Mounted;
        pub use crate::internal::core::volumes::{PersistentMount, PersistentMountError};
    }
}
