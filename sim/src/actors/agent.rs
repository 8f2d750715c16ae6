//! A simulated agent: either the real core, or a model that is cheap enough to run a thousand
//! times.

use std::time::Duration;

use allotment_proto::internal::allot::{AgentMessage, MasterMessage};
use allotment_types::{AgentId, FrameworkId, Resources, TaskId, Timestamp};
use bytes::Bytes;

use super::agent_core::RealAgent;
use super::agent_model::AgentModel;

/// Identifies a task across frameworks.
pub(crate) type SimTaskKey = (FrameworkId, TaskId);

/// An effect of an agent on the simulated world.
#[derive(Debug)]
pub(crate) enum AgentAction {
    /// Open a stream to the master.
    Connect,
    /// Close the stream.
    Disconnect,
    /// Send a message on the stream.
    Send(Box<AgentMessage>),
    /// A container started.
    Started {
        key: SimTaskKey,
        resources: Resources,
    },
    /// A container ended.
    Ended { key: SimTaskKey },
    /// The task produced its next status update.
    Updated { key: SimTaskKey, uuid: Bytes },
    /// The update was lost in a power failure and need not be delivered.
    Withdrawn { key: SimTaskKey, uuid: Bytes },
}

/// One agent with its containers.
#[derive(Debug)]
pub(crate) enum AgentActor {
    /// A minimal implementation of the agent protocol.
    Model(Box<AgentModel>),
    /// The agent's core, with simulated containers.
    Real(Box<RealAgent>),
}

impl AgentActor {
    /// The agent's ID, once a master has assigned one.
    pub(crate) fn id(&self) -> Option<AgentId> {
        match self {
            Self::Model(machine) => machine.id().cloned(),
            Self::Real(agent) => agent.id(),
        }
    }

    /// The agent's total resources.
    pub(crate) fn total(&self) -> &Resources {
        match self {
            Self::Model(machine) => machine.total(),
            Self::Real(agent) => agent.total(),
        }
    }

    /// Whether the agent is currently registered with a master.
    pub(crate) fn is_registered(&self) -> bool {
        match self {
            Self::Model(machine) => machine.is_registered(),
            Self::Real(agent) => agent.is_registered(),
        }
    }

    /// Updates that no framework has acknowledged.
    pub(crate) fn updates_pending(&self) -> usize {
        match self {
            Self::Model(machine) => machine.updates_pending(),
            Self::Real(agent) => agent.updates_pending(),
        }
    }

    /// Crashes the agent process and restarts it after `down`. No effect on the model, which has no
    /// process.
    pub(crate) fn crash(&mut self, now: Timestamp, down: Duration, torn: bool) {
        if let Self::Real(agent) = self {
            agent.crash(now, down, torn);
        }
    }

    /// Powers off the machine, which ends everything running on it.
    pub(crate) fn lose_power(&mut self, now: Timestamp, down: Duration) -> Vec<AgentAction> {
        match self {
            Self::Model(_) => Vec::new(),
            Self::Real(agent) => agent.lose_power(now, down),
        }
    }

    /// Wipes the machine and starts a new agent with `cpus` cores. No effect on the model, whose
    /// experiments have no faults.
    pub(crate) fn reimage(&mut self, now: Timestamp, cpus: u64) {
        if let Self::Real(agent) = self {
            agent.reimage(now, cpus);
        }
    }

    /// Makes the agent listen on a different port from its next start.
    pub(crate) fn move_port(&mut self) {
        if let Self::Real(agent) = self {
            agent.move_port();
        }
    }

    /// The agent's address while its process runs. The model has none.
    pub(crate) fn address(&self) -> Option<String> {
        match self {
            Self::Model(_) => None,
            Self::Real(agent) => agent.address(),
        }
    }

    /// Discards the agent's checkpointed records, for injected bugs.
    pub(crate) fn forget_records(&mut self) {
        if let Self::Real(agent) = self {
            agent.forget_records();
        }
    }

    /// When [`Self::on_tick`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        match self {
            Self::Model(machine) => machine.next_deadline(),
            Self::Real(agent) => agent.next_deadline(),
        }
    }

    /// Handles the timers that are due.
    pub(crate) fn on_tick(&mut self, now: Timestamp) -> Vec<AgentAction> {
        match self {
            Self::Model(machine) => machine.on_tick(now),
            Self::Real(agent) => agent.on_tick(now),
        }
    }

    /// Handles the opening of the stream to the master.
    pub(crate) fn on_connected(&mut self, now: Timestamp) -> Vec<AgentAction> {
        match self {
            Self::Model(machine) => machine.on_connected(),
            Self::Real(agent) => agent.on_connected(now),
        }
    }

    /// Handles the closing of the stream to the master.
    pub(crate) fn on_closed(&mut self, now: Timestamp) -> Vec<AgentAction> {
        match self {
            Self::Model(machine) => {
                machine.on_closed(now);
                Vec::new()
            }
            Self::Real(agent) => agent.on_closed(now),
        }
    }

    /// Handles a message from the master.
    pub(crate) fn on_message(
        &mut self,
        now: Timestamp,
        message: MasterMessage,
    ) -> Vec<AgentAction> {
        match self {
            Self::Model(machine) => machine.on_message(now, message),
            Self::Real(agent) => agent.on_message(now, message),
        }
    }
}
