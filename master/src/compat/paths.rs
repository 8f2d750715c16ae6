//! The released paths of the modules that the product has under `internal`.

pub mod core {
    pub use crate::compat::io::{MasterEffect, MasterInput};
    #[doc(hidden)]
    pub use crate::compat::io::{MasterEffect as Effect, MasterInput as Input};
    pub use crate::compat::master_core::MasterCore;
    #[doc(hidden)]
    pub use crate::compat::master_core::MasterCore as Core;
    pub use crate::internal::core::{
        ConnId, CoreConfig, CoreInvariantError, CoreRequestId, DetectionConfig, MasterCounters,
        MasterMetrics, MasterReply, MasterRequest, MasterRequestError, MesosOperatorCommand,
        NetworkConfig, NetworkMetrics, StoredLimits,
    };
    #[doc(hidden)]
    pub use crate::internal::core::{
        CoreRequestId as RequestId, DetectionConfig as Detection, MasterCounters as Counters,
        MasterMetrics as Metrics, MasterReply as Reply, MasterRequest as Request,
        MasterRequestError as Refusal, MesosOperatorCommand as Command,
    };
    pub mod accounting {
        #[doc(hidden)]
        pub use crate::internal::core::accounting::UsageSelection as Selection;
        pub use crate::internal::core::accounting::{NAMESPACE, UsageSelection};
    }
    pub mod io {
        pub use crate::compat::io::{MasterEffect, MasterInput};
        #[doc(hidden)]
        pub use crate::compat::io::{MasterEffect as Effect, MasterInput as Input};
        pub use crate::internal::core::io::{
            ConnId, CoreRequestId, MasterReply, MasterRequest, MasterRequestError,
        };
        #[doc(hidden)]
        pub use crate::internal::core::io::{
            CoreRequestId as RequestId, MasterReply as Reply, MasterRequest as Request,
            MasterRequestError as Refusal,
        };
    }
    pub mod network {
        pub use crate::internal::core::network::{NAMESPACE, NetworkConfig};
    }
    pub mod registry {
        pub use crate::internal::core::registry::{
            AgentRecord, FORMAT, FrameworkRecord, MachinesRecord, MaintenanceRecord,
            MasterRegistry, PreemptionRecord, QuotaRecord, RegistryRecord, StoreChange,
            StoreNamespace, StoreRecord, StoredEntry, WeightRecord,
        };
        #[doc(hidden)]
        pub use crate::internal::core::registry::{
            MasterRegistry as Registry, RegistryRecord as Record, StoreNamespace as Namespace,
        };
    }
    pub mod rows {
        pub use crate::internal::core::rows::{
            AgentOccupancy, ClusterSummary, CpuMemSize, MainResources, RUN_HISTORY_MAX, TaskDetail,
            TaskRunRecord, UiAgentRow, UiFrameworkRow, UiQuery, UiQueryReply, UiTaskRow,
        };
        #[doc(hidden)]
        pub use crate::internal::core::rows::{
            ClusterSummary as Summary, CpuMemSize as Size, RUN_HISTORY_MAX as RUNS_KEPT,
            TaskRunRecord as Run, UiAgentRow as AgentRow, UiFrameworkRow as FrameworkRow,
            UiQuery as Survey, UiQueryReply as Surveyed, UiTaskRow as TaskRow,
        };
    }
    pub mod state {
        pub use crate::internal::core::state::{
            ExecutorRow, LeaderConnectionState, MasterAgentRow, MasterFrameworkRow,
            MasterStateChange, MasterStateCursor, MasterStatePage, MasterStateParts, MasterTaskRow,
            OfferRow, StateQuery, TaskList,
        };
        #[doc(hidden)]
        pub use crate::internal::core::state::{
            LeaderConnectionState as Link, MasterAgentRow as AgentRow,
            MasterFrameworkRow as FrameworkRow, MasterStateChange as Change,
            MasterStateCursor as Cursor, MasterStatePage as State, MasterStateParts as Parts,
            MasterTaskRow as TaskRow,
        };
    }
}

pub mod replica {
    pub use crate::internal::replica::{RegistryReplica, ReplicaEffect, ReplicaInput};
    #[doc(hidden)]
    pub use crate::internal::replica::{
        RegistryReplica as Replica, ReplicaEffect as Effect, ReplicaInput as Input,
    };
    pub mod entry {
        pub use crate::internal::replica::entry::{
            EntryError, RecordEnvelope, RegistryLogEntry, RegistrySnapshot, decode,
            decode_registry, encode, encode_registry,
        };
        #[doc(hidden)]
        pub use crate::internal::replica::entry::{
            RecordEnvelope as Boxed, RegistryLogEntry as Entry, RegistrySnapshot as Snapshot,
        };
    }
    pub mod leadership {
        pub use crate::compat::leadership::Leadership;
        pub use crate::internal::replica::leadership::RegistryProposal;
        #[doc(hidden)]
        pub use crate::internal::replica::leadership::RegistryProposal as Proposal;
    }
}
