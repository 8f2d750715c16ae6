//! Bugs injected into the system under test, to verify that the checks detect them.
//!
//! The cores are unchanged. Their surroundings misbehave, as a faulty I/O layer, allocation module
//! or disk might. Only tests enable a bug.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use allotment_master::internal::core::registry::RegistryRecord;
use allotment_master::internal::core::{ConnId, MasterEffect, MasterInput};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::{MasterMessage, agent_message, master_message};
use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::{TASK_LEN_MAX, convert, mesos, scheduler};
use bytes::Bytes;

/// One injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum InjectedBug {
    /// No bug.
    #[default]
    None,
    /// The module recovers returned resources twice.
    FreedTwice,
    /// The module is not informed of limits.
    LimitIgnored,
    /// The module never recovers returned resources.
    FreedNever,
    /// The module offers the same resources two times in one round.
    OfferedTwice,
    /// The module offers agents that are not connected.
    InactiveAgentOffered,
    /// The module ignores a framework's revive.
    ReviveForgotten,
    /// The master rescinds an offer without notifying the framework.
    RescindForgotten,
    /// The master acknowledges some terminal updates itself instead of forwarding them.
    UpdateSwallowed,
    /// Some acknowledgements never reach their agent.
    AcknowledgementLost,
    /// Kills of some tasks never reach their agent.
    KillLost,
    /// Some launches never reach their agent.
    LaunchLost,
    /// Some launches reach a second agent.
    LaunchDoubled,
    /// Some offers go to another framework.
    OfferToStranger,
    /// The master sends messages about a decision before its write is durable.
    ToldBeforeWritten,
    /// Frameworks' writes to the store are acknowledged but not persisted.
    StoreWriteLost,
    /// The admission of agents is not persisted.
    AgentWriteLost,
    /// The registration of frameworks is not persisted.
    FrameworkWriteLost,
    /// A master's disk acknowledges a write before it is durable.
    AcknowledgedUnwritten,
    /// A master acts whether its lease is valid or not.
    LeaseIgnored,
    /// A paused master believes that its lease did not run down during the pause.
    LeaseFrozen,
    /// A master grants every vote request.
    VoteGrantedTwice,
    /// Snapshots lack an agent.
    SnapshotIncomplete,
    /// A master that lost its disk restarts with an empty one under its old member ID.
    DiskEmptied,
    /// The master does not answer reconciliation.
    ReconciliationUnanswered,
    /// The master does not notice that a framework is gone.
    FrameworkLossUnnoticed,
    /// The master's timers stop, the failover timer among them.
    TimersForgotten,
    /// The master does not check which SUBSCRIBE of a framework's process is the latest.
    LateSubscribeHeard,
    /// The master does not check which registration of an agent is the latest.
    LateRegistrationHeard,
    /// A master that is asked to step down starts a new leadership in the same term.
    LedTwice,
    /// Frameworks are not notified that their tasks became unreachable.
    AgentLossUntold,
    /// Agents are not notified that a framework was removed.
    ShutdownForgotten,
    /// Agents and frameworks follow any leading master, regardless of its cluster.
    StrangerFollowed,
    /// An agent applies a zero timeout to a health check that has no timeout.
    CheckHasNoTime,
    /// A restarted agent treats the grace periods of its tasks as expired.
    GraceForgotten,
    /// Agents send full task descriptions of the maximum size when they register.
    TasksToldWhole,
    /// The module immediately re-offers resources to a framework that left them unanswered.
    SilenceForgiven,
    /// Frameworks subscribe without a failover timeout.
    FailoverUnasked,
    /// The batch framework treats an external kill as a failure of the job.
    KillBlamed,
    /// Output is fetched from the address that the agent had when the job ended.
    AddressKept,
    /// An agent starts some tasks twice.
    StartedTwice,
    /// An old update of a task is repeated after its last one.
    OldUpdateAgain,
    /// A re-registering agent omits one of its tasks.
    TaskHidden,
    /// An agent does not report how some tasks ended.
    EndUnreported,
    /// An upgraded agent starts without the older version's checkpoint.
    UpgradeForgets,
    /// The services framework acts on state that it has not persisted yet.
    ServicesActEarly,
    /// The batch framework does not persist that a job runs.
    BatchForgetsJobs,
    /// The batch framework acts on state that it has not persisted yet.
    BatchActsEarly,
    /// The batch framework does not persist its ID.
    IdForgotten,
    /// The Spark framework acts on state that it has not persisted yet.
    SparkActsEarly,
    /// The Spark framework reports executors that the cluster took away to drivers as failed.
    SparkBlamesExecutors,
}

impl InjectedBug {
    /// Every bug, excluding `None`.
    pub const ALL: [Self; 50] = [
        Self::FreedTwice,
        Self::FreedNever,
        Self::LimitIgnored,
        Self::OfferedTwice,
        Self::InactiveAgentOffered,
        Self::ReviveForgotten,
        Self::RescindForgotten,
        Self::UpdateSwallowed,
        Self::AcknowledgementLost,
        Self::KillLost,
        Self::LaunchLost,
        Self::LaunchDoubled,
        Self::OfferToStranger,
        Self::ToldBeforeWritten,
        Self::StoreWriteLost,
        Self::AgentWriteLost,
        Self::FrameworkWriteLost,
        Self::AcknowledgedUnwritten,
        Self::LeaseIgnored,
        Self::LeaseFrozen,
        Self::VoteGrantedTwice,
        Self::SnapshotIncomplete,
        Self::DiskEmptied,
        Self::ReconciliationUnanswered,
        Self::FrameworkLossUnnoticed,
        Self::TimersForgotten,
        Self::LateSubscribeHeard,
        Self::LateRegistrationHeard,
        Self::LedTwice,
        Self::AgentLossUntold,
        Self::ShutdownForgotten,
        Self::StrangerFollowed,
        Self::CheckHasNoTime,
        Self::GraceForgotten,
        Self::TasksToldWhole,
        Self::SilenceForgiven,
        Self::FailoverUnasked,
        Self::KillBlamed,
        Self::AddressKept,
        Self::StartedTwice,
        Self::OldUpdateAgain,
        Self::TaskHidden,
        Self::EndUnreported,
        Self::UpgradeForgets,
        Self::ServicesActEarly,
        Self::BatchForgetsJobs,
        Self::BatchActsEarly,
        Self::IdForgotten,
        Self::SparkActsEarly,
        Self::SparkBlamesExecutors,
    ];
}

/// Deterministically selects one in `n` names.
fn is_selected(name: &[u8], n: u8) -> bool {
    let sum = name
        .iter()
        .fold(7_u8, |sum, byte| sum.wrapping_mul(31).wrapping_add(*byte));
    sum.is_multiple_of(n)
}

/// A task description of the maximum size. It is built lazily, so that it does not bloat the
/// binary.
static MAX_SIZE_TASK_DATA: LazyLock<Bytes> = LazyLock::new(|| vec![0; TASK_LEN_MAX].into());

/// Applies an injected bug to the master's streams.
#[derive(Debug, Default)]
pub(crate) struct BugInjector {
    bug: InjectedBug,
    /// The first update of each task, for [`InjectedBug::OldUpdateAgain`].
    first: BTreeMap<String, Box<scheduler::Event>>,
}

/// The kind of a Raft message that answers a request for a vote.
const VOTE: u32 = 6;

impl BugInjector {
    pub(crate) fn new(bug: InjectedBug) -> Self {
        Self {
            bug,
            first: BTreeMap::new(),
        }
    }

    /// Transforms an effect according to the bug. `other_connection` finds another connection of
    /// the same kind.
    pub(crate) fn effects(
        &mut self,
        effect: MasterEffect,
        other_connection: impl Fn(ConnId) -> Option<ConnId>,
    ) -> Vec<MasterEffect> {
        match effect {
            MasterEffect::ToFramework { conn, event } => {
                self.event_to_framework(conn, event, other_connection)
            }
            MasterEffect::ToAgent { conn, message } => {
                self.message_to_agent(conn, message, other_connection)
            }
            other => vec![other],
        }
    }

    fn event_to_framework(
        &mut self,
        conn: ConnId,
        event: Box<scheduler::Event>,
        other_connection: impl Fn(ConnId) -> Option<ConnId>,
    ) -> Vec<MasterEffect> {
        let status = event.update.as_ref().map(|update| &update.status);
        let lost = match self.bug {
            InjectedBug::RescindForgotten => event.rescind.is_some(),
            InjectedBug::ReconciliationUnanswered => status.is_some_and(|status| {
                status.uuid.is_none() && status.reason() == Reason::Reconciliation
            }),
            InjectedBug::AgentLossUntold => status.is_some_and(|status| {
                matches!(
                    status.state(),
                    TaskState::TaskUnreachable | TaskState::TaskLost
                )
            }),
            _ => false,
        };
        if lost {
            return Vec::new();
        }
        if self.bug == InjectedBug::OfferToStranger
            && let Some(offers) = &event.offers
            && let Some(offer) = offers.offers.first()
            && is_selected(offer.id.value.as_bytes(), 8)
            && let Some(conn) = other_connection(conn)
        {
            return vec![MasterEffect::ToFramework { conn, event }];
        }
        if self.bug == InjectedBug::OldUpdateAgain
            && let Some(status) = status.filter(|status| status.uuid.is_some())
        {
            let first = self.first.entry(status.task_id.value.clone());
            let first = first.or_insert_with(|| event.clone()).clone();
            if convert::is_terminal(status.state()) {
                return vec![
                    MasterEffect::ToFramework { conn, event },
                    MasterEffect::ToFramework { conn, event: first },
                ];
            }
        }
        vec![MasterEffect::ToFramework { conn, event }]
    }

    fn message_to_agent(
        &self,
        conn: ConnId,
        message: MasterMessage,
        other_connection: impl Fn(ConnId) -> Option<ConnId>,
    ) -> Vec<MasterEffect> {
        use master_message::Message as M;
        let lost = match (self.bug, &message.message) {
            (InjectedBug::AcknowledgementLost, Some(M::Acknowledge(ack))) => {
                is_selected(&ack.uuid, 8)
            }
            (InjectedBug::KillLost, Some(M::Kill(kill))) => {
                is_selected(kill.task_id.value.as_bytes(), 2)
            }
            (InjectedBug::LaunchLost, Some(M::Launch(launch))) => has_selected_task(launch),
            (InjectedBug::ShutdownForgotten, Some(M::ShutdownFramework(_))) => true,
            _ => false,
        };
        if lost {
            return Vec::new();
        }
        if self.bug == InjectedBug::LaunchDoubled
            && let Some(M::Launch(launch)) = &message.message
            && has_selected_task(launch)
            && let Some(second) = other_connection(conn)
        {
            return vec![
                MasterEffect::ToAgent {
                    conn,
                    message: message.clone(),
                },
                MasterEffect::ToAgent {
                    conn: second,
                    message,
                },
            ];
        }
        vec![MasterEffect::ToAgent { conn, message }]
    }

    /// The acknowledgement that the master fabricates instead of forwarding an update.
    pub(crate) fn fabricated_acknowledgement(&self, input: &MasterInput) -> Option<MasterEffect> {
        let MasterInput::AgentMessage { conn, message } = input else {
            return None;
        };
        let Some(agent_message::Message::Update(update)) = &message.message else {
            return None;
        };
        let status = &update.status;
        let uuid = status.uuid.clone()?;
        let chosen = self.bug == InjectedBug::UpdateSwallowed
            && convert::is_terminal(status.state())
            && is_selected(status.task_id.value.as_bytes(), 8);
        chosen.then(|| MasterEffect::ToAgent {
            conn: *conn,
            message: MasterMessage {
                message: Some(master_message::Message::Acknowledge(allot::Acknowledge {
                    framework_id: update.framework_id.clone(),
                    task_id: status.task_id.clone(),
                    uuid,
                })),
                ..MasterMessage::default()
            },
        })
    }

    /// Whether the master's I/O layer drops this input.
    pub(crate) fn ignores(&self, input: &MasterInput) -> bool {
        match self.bug {
            InjectedBug::FrameworkLossUnnoticed => {
                matches!(input, MasterInput::FrameworkClosed { .. })
            }
            _ => false,
        }
    }

    /// Alters a framework's call before the master receives it.
    pub(crate) fn alter_call(&self, call: &mut scheduler::Call) {
        if self.bug == InjectedBug::LateSubscribeHeard
            && let Some(subscribe) = &mut call.subscribe
        {
            subscribe.attempt = None;
        }
        if self.bug == InjectedBug::FailoverUnasked
            && let Some(subscribe) = &mut call.subscribe
        {
            subscribe.framework_info.failover_timeout = None;
        }
    }

    /// Alters an agent's message before the master receives it.
    pub(crate) fn alter_agent_message(&self, message: &mut allot::AgentMessage) {
        if self.bug == InjectedBug::LateRegistrationHeard
            && let Some(agent_message::Message::Register(register)) = &mut message.message
        {
            register.attempt = None;
        }
    }

    /// Whether a record reaches the disk.
    pub(crate) fn writes(&self, record: &RegistryRecord) -> bool {
        match self.bug {
            InjectedBug::StoreWriteLost => !matches!(record, RegistryRecord::Store(_)),
            InjectedBug::AgentWriteLost => !matches!(record, RegistryRecord::Agent(_)),
            InjectedBug::FrameworkWriteLost => !matches!(record, RegistryRecord::Framework(_)),
            _ => true,
        }
    }

    /// Whether an agent sends this message, which may also be altered.
    pub(crate) fn lets_agent_send(&self, message: &mut allot::AgentMessage) -> bool {
        match (self.bug, &mut message.message) {
            (InjectedBug::TaskHidden, Some(agent_message::Message::Register(register))) => {
                register.tasks.pop();
                true
            }
            (InjectedBug::TasksToldWhole, Some(agent_message::Message::Register(register))) => {
                for record in &mut register.tasks {
                    record.task.data = Some(MAX_SIZE_TASK_DATA.clone());
                }
                true
            }
            (InjectedBug::EndUnreported, Some(agent_message::Message::Update(update))) => {
                let status: &mesos::TaskStatus = &update.status;
                !(convert::is_terminal(status.state())
                    && is_selected(status.task_id.value.as_bytes(), 8))
            }
            _ => true,
        }
    }

    /// Alters a message between masters.
    pub(crate) fn alter_raft_message(&self, message: &mut allot::RaftMessage) {
        if self.bug == InjectedBug::VoteGrantedTwice && message.kind == VOTE {
            message.reject = None;
        }
    }

    /// Whether an agent starts a task twice.
    pub(crate) fn starts_twice(&self, task: &str) -> bool {
        self.bug == InjectedBug::StartedTwice && is_selected(task.as_bytes(), 8)
    }

    pub(crate) fn is_active(&self, bug: InjectedBug) -> bool {
        self.bug == bug
    }
}

fn has_selected_task(launch: &allot::Launch) -> bool {
    let mut tasks = launch.tasks.iter();
    tasks.any(|task| is_selected(task.task_id.value.as_bytes(), 8))
}
