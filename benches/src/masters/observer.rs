//! How a benchmark follows and commands the simulated agents of a [`Fleet`](super::fleet::Fleet).

use allotment_proto::{allot, mesos};
use bytes::Bytes;

/// The ids of a task's framework and of the task.
pub(crate) type FleetTaskKey = (String, String);

/// Something for one agent to do.
#[derive(Debug)]
pub(crate) enum FleetCommand {
    /// A task exits successfully.
    Finish(FleetTaskKey),
    Report(allot::UsageReport),
}

/// Hears what happens on every agent. `agent` is the agent's index in the fleet.
pub(crate) trait FleetObserver: Send + Sync {
    /// The URL that all agents register with.
    fn url(&self) -> &str;
    /// The report with which an agent that has registered subscribes to the endpoint table.
    fn network_report(&self, agent: usize) -> allot::NetworkReport;
    /// The endpoints that it asks for before that. `None` gets it the whole table.
    fn network_interest(&self, agent: usize) -> Option<allot::NetworkInterest>;
    /// An encoded `MasterMessage` with part of the table. `applied` is set if it completes a revision.
    fn on_network_update(&self, agent: usize, message: &Bytes, applied: Option<u64>);
    fn on_launch(&self, agent: usize, framework: &str, tasks: &[mesos::TaskInfo]);
    /// A task has finished or was killed, and its update is about to be sent.
    fn on_end(&self, agent: usize, task: &str);
    fn on_usage_recorded(&self, agent: usize, sequence: u64);
}

/// A `MasterMessage` without the rows of the table, which a real agent decodes on its own machine.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SkimmedMessage {
    #[prost(message, optional, tag = "70")]
    pub(super) network: Option<SkimmedUpdate>,
}

/// The fields of a `NetworkUpdate` that its acknowledgement needs.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SkimmedUpdate {
    #[prost(uint64, tag = "1")]
    pub(super) revision: u64,
    #[prost(bool, optional, tag = "4")]
    pub(super) more: Option<bool>,
}
