//! The core's inputs and effects: the closed enums between it and the edge.

use std::sync::Arc;

use allotment_proto::internal::allot;
use allotment_proto::{mesos, scheduler};
use allotment_types::{AgentId, FrameworkId};

use super::registry::{StoreRecord, StoredEntry};
use super::state::{MasterFrameworkRow, MasterStateChange, MasterStatePage, StateQuery};

/// Identifies a connection of a framework or an agent. The edge never reuses a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

/// Identifies a request that awaits its reply. The edge never reuses a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreRequestId(pub u64);

/// An input to the core.
#[derive(Debug, Clone, PartialEq)]
pub enum MasterInput {
    /// Time has passed; see [`super::MasterCore::next_deadline`].
    Tick,
    /// A framework opened a stream.
    FrameworkOpened {
        /// Its connection.
        conn: ConnId,
    },
    /// A framework sent a call.
    FrameworkCall {
        /// Its connection.
        conn: ConnId,
        /// The call.
        call: scheduler::Call,
    },
    /// A framework's stream ended.
    FrameworkClosed {
        /// Its connection.
        conn: ConnId,
    },
    /// An agent opened a stream.
    AgentOpened {
        /// Its connection.
        conn: ConnId,
    },
    /// An agent sent a message.
    AgentMessage {
        /// Its connection.
        conn: ConnId,
        /// The message.
        message: allot::AgentMessage,
    },
    /// An agent's stream ended.
    AgentClosed {
        /// Its connection.
        conn: ConnId,
    },
    /// The cluster's masters are known, or have changed.
    Masters {
        /// The `host:port` of each.
        addresses: Vec<String>,
    },
    /// An operator or a store client sent a request.
    Request {
        /// The id to reply to.
        id: CoreRequestId,
        /// The request.
        request: MasterRequest,
    },
}

/// An action for the edge to perform once the records of the same step are durable.
#[derive(Debug, Clone, PartialEq)]
pub enum MasterEffect {
    /// Send an event to a framework.
    ToFramework {
        /// Its connection.
        conn: ConnId,
        /// The event.
        event: Box<scheduler::Event>,
    },
    /// Close a framework's stream after delivering its queued events.
    CloseFramework {
        /// Its connection.
        conn: ConnId,
        /// The reason, which is sent to the peer.
        reason: String,
    },
    /// Send a message to an agent.
    ToAgent {
        /// Its connection.
        conn: ConnId,
        /// The message.
        message: allot::MasterMessage,
    },
    /// Close an agent's stream after delivering its queued messages.
    CloseAgent {
        /// Its connection.
        conn: ConnId,
        /// The reason, which is sent to the peer.
        reason: String,
    },
    /// Answer a request.
    Reply {
        /// The request being answered.
        to: CoreRequestId,
        /// The answer.
        reply: Result<MasterReply, MasterRequestError>,
    },
    /// Publish an event to all watchers.
    Publish(Arc<allot::ClusterEvent>),
    /// Publish a store commit to the watchers of its keys.
    StoreChanged(Arc<StoreRecord>),
    /// Send a change to the observers; see [`MasterRequest::Observe`].
    Changed(Arc<MasterStateChange>),
}

/// A request from an operator or a store client.
#[derive(Debug, Clone, PartialEq)]
pub enum MasterRequest {
    /// The cluster's summary figures.
    GetCluster,
    /// Every agent.
    ListAgents,
    /// One agent.
    GetAgent(AgentId),
    /// Every framework.
    ListFrameworks,
    /// Tasks that match.
    ListTasks(allot::ListTasksRequest),
    /// Every role.
    ListRoles,
    /// Usage over a period.
    GetUsage(allot::GetUsageRequest),
    /// Subnets, services and problems of the cluster network.
    GetNetwork(allot::GetNetworkRequest),
    /// Replaces the ingress' settings.
    ConfigureIngress(Box<allotment_routes::internal::wire::ConfigureIngressRequest>),
    /// Passes the nodes' request counts on to frameworks. Each key is `FRAMEWORK/KEY`.
    IngressTraffic(Vec<allotment_routes::internal::wire::DefinitionTraffic>),
    /// Kill a task.
    KillTask(allot::KillTaskRequest),
    /// Remove a framework permanently.
    RemoveFramework(allot::RemoveFrameworkRequest),
    /// Removes an agent that is gone.
    RemoveAgent(allot::RemoveAgentRequest),
    /// Set the weight of a role.
    SetWeight(allot::SetWeightRequest),
    /// Set or remove the quota of a role.
    SetQuota(allot::SetQuotaRequest),
    /// The waiting tasks, and why they wait.
    GetDemand,
    /// Publish the agent pools, and report the demand for them.
    SyncPools(Box<allot::SyncPoolsRequest>),
    /// Turn preemption on or off.
    SetPreemption(allot::SetPreemptionRequest),
    /// Deactivate, drain or activate an agent.
    SetAgent(allot::SetAgentRequest),
    /// Schedule or cancel an agent's maintenance window.
    SetMaintenance(allot::SetMaintenanceRequest),
    /// Reserve resources of an agent.
    Reserve(allot::ReserveRequest),
    /// End reservations on an agent.
    Unreserve(allot::ReserveRequest),
    /// Explain the state of a framework, role, agent or task.
    Why(allot::WhyRequest),
    /// The recent events; from then on the edge forwards every [`MasterEffect::Publish`].
    Events(allot::EventsRequest),
    /// Change the key-value store.
    StoreCommit(allot::StoreCommitRequest),
    /// Read the key-value store.
    StoreList(allot::StoreListRequest),
    /// The initial entries for a watcher. After the reply, the edge forwards every
    /// [`MasterEffect::StoreChanged`] to it.
    StoreWatch(allot::StoreWatchRequest),
    /// Numbers for `/metrics`.
    Metrics,
    /// A query of the web UI.
    UiQuery(super::rows::UiQuery),
    /// One page of the cluster's state.
    State(StateQuery),
    /// Like `State`, and adds an observer. [`MasterEffect::Changed`] is emitted while there are
    /// any.
    Observe(StateQuery),
    /// Removes an observer.
    Unobserve,
    /// One framework, unless it is unknown or removed.
    GetFramework(FrameworkId),
    /// A framework's call whose outcome the framework waits for.
    FrameworkCall(ConnId, Box<scheduler::Call>),
    /// The maintenance schedule and status, by machine.
    GetMaintenance,
    /// A change that Mesos' operator API defines.
    Command(super::MesosOperatorCommand),
}

/// The answer to a [`MasterRequest`].
#[derive(Debug, Clone, PartialEq)]
pub enum MasterReply {
    /// The waiting tasks and the preemption setting.
    Demand(allot::DemandView),
    /// To [`MasterRequest::SyncPools`].
    Pools(allot::SyncPoolsResponse),
    /// To [`MasterRequest::GetCluster`].
    Cluster(allot::ClusterView),
    /// To [`MasterRequest::ListAgents`].
    Agents(Vec<allot::AgentView>),
    /// To [`MasterRequest::ListFrameworks`].
    Frameworks(Vec<allot::FrameworkView>),
    /// To [`MasterRequest::ListTasks`].
    Tasks(Vec<allot::TaskView>),
    /// To [`MasterRequest::ListRoles`].
    Roles(Vec<allot::RoleView>),
    /// To [`MasterRequest::GetUsage`].
    Usage(Box<super::accounting::UsageSelection>),
    /// To [`MasterRequest::GetNetwork`].
    Network(Box<allot::NetworkView>),
    /// The ingress' new settings.
    IngressSettings(Box<allotment_routes::internal::wire::IngressSettings>),
    /// To requests that return no data.
    Done,
    /// To requests that change a role.
    Role(Box<allot::RoleView>),
    /// To [`MasterRequest::SetQuota`].
    Quota(Box<allot::SetQuotaResponse>),
    /// To [`MasterRequest::GetAgent`], and to requests that change an agent.
    Agent(Box<allot::AgentView>),
    /// To [`MasterRequest::Why`].
    Why(allot::WhyResponse),
    /// To [`MasterRequest::Events`]: the past events to send first.
    Events(Vec<Arc<allot::ClusterEvent>>),
    /// To [`MasterRequest::StoreCommit`]: the version of every key written.
    Committed(u64),
    /// To [`MasterRequest::StoreList`], in key order.
    Entries(Vec<(Arc<str>, StoredEntry)>),
    /// To [`MasterRequest::StoreWatch`].
    Watched {
        /// In key order.
        entries: Vec<(Arc<str>, StoredEntry)>,
        /// The version of the latest commit.
        version: u64,
    },
    /// To [`MasterRequest::Metrics`].
    Metrics(Box<super::MasterMetrics>),
    /// To [`MasterRequest::UiQuery`].
    UiQuery(super::rows::UiQueryReply),
    /// To [`MasterRequest::State`] and [`MasterRequest::Observe`].
    State(Box<MasterStatePage>),
    /// To [`MasterRequest::GetFramework`].
    Framework(Box<MasterFrameworkRow>),
    /// To [`MasterRequest::GetMaintenance`].
    Maintenance(
        mesos::maintenance::Schedule,
        mesos::maintenance::ClusterStatus,
    ),
}

/// Why a request was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MasterRequestError {
    /// The named object does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The request conflicts with the current state.
    #[error("{0}")]
    Precondition(String),
    /// A key of the store is not at the version that was expected.
    #[error(
        "key {:?} was expected at version {} but is at version {}; read it again and retry",
        .0.key, .0.expected_version, .0.found_version
    )]
    Conflict(allot::StoreConflict),
    /// A size limit was reached.
    #[error("{0}")]
    Exhausted(String),
}
