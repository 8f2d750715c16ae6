//! The core's inputs and effects, with the released messages of the agent protocol.

use std::net::IpAddr;
use std::time::Duration;

use allotment_proto::{allot, executor};
use allotment_types::{AgentId, Resources, Timestamp};

use super::twin::copy;
use crate::internal::core::shared::SharedVolumeCommand;
use crate::internal::core::{
    self as current, CheckKind, CheckProbe, CheckProbeResult, ContainerId, ContainerLaunch,
    ContainerOutcome, CpuSample, ExecError, ExecutorCallError, NestedCommand, NestedCommandResult,
    NestedId, Nesting, SandboxId, UsageReading,
};

twin_message!(allot::AgentMessage = allotment_proto::internal::allot::AgentMessage);
twin_message!(allot::MasterMessage = allotment_proto::internal::allot::MasterMessage);

twin! {
    /// An input to the agent's core.
    #[derive(Debug)]
    #[allow(clippy::large_enum_variant, reason = "it is released")]
    pub enum AgentInput = current::AgentInput {
        Tick,
        Connected { session: u64 },
        Disconnected { session: u64 },
        Master { session: u64, message: allot::MasterMessage },
        Started { container: ContainerId, pid: i32, address: Option<IpAddr> },
        Preparing { container: ContainerId, message: String },
        ImageResolved { container: ContainerId, image_id: String },
        ExitMessage { container: ContainerId, message: String },
        Ended { container: ContainerId, outcome: ContainerOutcome, sandbox: allot::SandboxSummary },
        ExecutorCall {
            number: u64,
            token: Option<String>,
            caller_container: Option<ContainerId>,
            call: Box<executor::Call>,
        },
        ExecutorClosed { number: u64 },
        Nested { number: u64, id: NestedId, command: NestedCommand },
        Probed { container: ContainerId, kind: CheckKind, probed: CheckProbeResult },
        FilesReplaced { run: ContainerId, answer: allot::FilesReplaced },
        UsageSampled { readings: Vec<(ContainerId, UsageReading)> },
        CpuSampled { at: Timestamp, samples: Vec<CpuSample> },
        SandboxFound { sandbox: SandboxId, agent: AgentId, modified: Timestamp },
        DiskUsage { used_permille: u32 },
        Streams { n_open: usize },
        Unauthenticated { message: String },
        Stop,
        Leave,
    }
}

twin! {
    /// An action for the edge to perform.
    #[derive(Debug, Clone, PartialEq)]
    pub enum AgentEffect = current::AgentEffect {
        Connect { session: u64, master: usize },
        Disconnect { session: u64, reason: String },
        Send { session: u64, message: Box<allot::AgentMessage> },
        Start(launch: Box<ContainerLaunch>),
        Terminate(container: ContainerId),
        Destroy(container: ContainerId),
        Release(container: ContainerId),
        ReleaseNetwork(run: ContainerId),
        SetFirewall { framework: allotment_types::FrameworkId, firewall: allot::Firewall },
        Resize {
            container: ContainerId,
            resources: Resources,
            memory_bytes: u64,
            disk_limit_bytes: Option<u64>,
        },
        AnswerExecutor { number: u64, answer: Result<(), ExecutorCallError> },
        ToExecutor { number: u64, event: Box<executor::Event> },
        CloseExecutor { number: u64 },
        AnswerNested { number: u64, answer: Result<NestedCommandResult, ExecError> },
        RemoveNestedSandbox { sandbox: String, nesting: Nesting },
        Probe { container: ContainerId, kind: CheckKind, probe: CheckProbe, timeout: Duration },
        Shared { run: ContainerId, command: SharedVolumeCommand },
        DeleteSandbox { agent: AgentId, sandbox: SandboxId },
        MakeVolume { directory: String },
        DestroyVolume { directory: String },
        Warn(message: String),
        Stopped,
    }
}

/// Whether an effect reports something that must still be true after a power loss.
pub fn is_externally_visible(effect: &AgentEffect) -> bool {
    current::is_externally_visible(&copy(effect))
}
