//! The scheduler's messages to the master, and their translation to the session's calls.

use std::time::Duration;

use allotment_proto::allot::ServiceDeclaration;
use allotment_types::{AgentId, OfferId, Role, TaskId};

use crate::api::{Call, Operation, Task};
use crate::extras::Extras;
use crate::runtime::Action;

/// A message for the master.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum SchedulingCall {
    /// Launches tasks on offers of one agent. Plain amounts may use reserved resources.
    #[non_exhaustive]
    Launch {
        /// The offers' agent.
        agent: AgentId,
        /// The offers.
        offers: Vec<OfferId>,
        /// The tasks.
        tasks: Vec<Task>,
        /// Their limits, checks and accounts.
        extras: Extras,
        /// How long the rest is not offered again.
        refuse_for: Duration,
    },
    /// Applies operations to offers of one agent, with exactly the resources that they name.
    #[non_exhaustive]
    Operate {
        /// The offers' agent.
        agent: AgentId,
        /// The offers.
        offers: Vec<OfferId>,
        /// The operations, in order.
        operations: Vec<Operation>,
        /// The limits, checks and accounts of their tasks.
        extras: Extras,
        /// How long the rest is not offered again.
        refuse_for: Duration,
    },
    /// Returns offers.
    #[non_exhaustive]
    Decline {
        /// The offers.
        offers: Vec<OfferId>,
        /// How long they are not offered again.
        refuse_for: Duration,
    },
    /// States the waiting work of one role.
    Demand(DemandUpdate),
    /// Replaces the subscription's roles.
    SetRoles(Vec<Role>),
    /// Asks for offers, and clears all filters.
    #[non_exhaustive]
    Revive {
        /// Whether no offers were wanted until now.
        was_suppressed: bool,
    },
    /// Stops all offers.
    Suppress,
    /// Answers an inverse offer.
    #[non_exhaustive]
    AnswerVacate {
        /// The inverse offer.
        offer: OfferId,
        /// Whether the framework leaves in time.
        is_accepted: bool,
        /// When the master should send the inverse offer again.
        ask_again: Duration,
    },
    /// Asks for the state of these tasks, or of all tasks if there are none.
    Reconcile(Vec<(TaskId, AgentId)>),
    /// Kills a task.
    #[non_exhaustive]
    Kill {
        /// The task.
        task: TaskId,
        /// Its agent, if known.
        agent: Option<AgentId>,
        /// The time from SIGTERM to SIGKILL. `None` is the task's own.
        grace: Option<Duration>,
    },
    /// Reports which tasks may get traffic. See [`Call::readiness`].
    Readiness(Vec<(TaskId, bool)>),
    /// Declares services; see [`Call::declare`].
    Declare(Box<ServiceDeclaration>),
    /// Any other call of the session, such as an acknowledgement or a message for an executor.
    Session(Call),
}

/// The demand of one role, encoded relative to the previous statement.
#[derive(Debug, Clone, PartialEq)]
pub struct DemandUpdate(pub(super) Box<(Call, Extras)>);

impl SchedulingCall {
    /// The arguments for `call_with` of a [`Handle`](crate::Handle), a
    /// [`Session`](crate::session::Session) or the runtime's [`Context`](crate::runtime::Context).
    pub fn into_parts(self) -> (Call, Extras) {
        let call = match self {
            Self::Launch {
                agent,
                offers,
                tasks,
                extras,
                refuse_for,
            } => {
                let call = Call::Accept {
                    agent,
                    offers,
                    tasks,
                    refuse_for: Some(refuse_for),
                };
                return (call, extras);
            }
            Self::Operate {
                agent,
                offers,
                operations,
                extras,
                refuse_for,
            } => {
                let call = Call::Operate {
                    agent,
                    offers,
                    operations,
                    refuse_for: Some(refuse_for),
                };
                return (call, extras);
            }
            Self::Demand(DemandUpdate(parts)) => return *parts,
            Self::Readiness(tasks) => return Call::readiness(tasks),
            Self::Declare(services) => return Call::declare(*services),
            Self::Decline { offers, refuse_for } => Call::Decline {
                offers,
                refuse_for: Some(refuse_for),
            },
            Self::SetRoles(roles) => Call::Update {
                roles,
                wants: Default::default(),
            },
            Self::Revive { .. } => Call::Revive,
            Self::Suppress => Call::Suppress,
            Self::AnswerVacate {
                offer,
                is_accepted,
                ask_again,
            } => {
                let (offers, refuse_for) = (vec![offer], Some(ask_again));
                if is_accepted {
                    Call::AcceptInverse { offers, refuse_for }
                } else {
                    Call::DeclineInverse { offers, refuse_for }
                }
            }
            Self::Reconcile(tasks) => {
                let tasks = tasks.into_iter().map(|(task, agent)| (task, Some(agent)));
                Call::Reconcile(tasks.collect())
            }
            Self::Kill { task, agent, grace } => Call::Kill { task, agent, grace },
            Self::Session(call) => call,
        };
        (call, Extras::default())
    }
}

impl From<Call> for SchedulingCall {
    fn from(call: Call) -> Self {
        Self::Session(call)
    }
}

impl<Response> From<SchedulingCall> for Action<Response> {
    fn from(call: SchedulingCall) -> Self {
        let (call, extras) = call.into_parts();
        Self::Call(call, extras)
    }
}
