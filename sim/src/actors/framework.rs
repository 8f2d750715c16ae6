//! What sits behind a framework's session: the elastic framework, or the cores of those that
//! ship with Allotment.

use std::time::Duration;

use allotment_framework_sdk::{Call, Event, Extras, Plan, Task};
use allotment_master::core::registry::Registry;
use allotment_proto::allot;
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};

use super::batch::Batch;
use super::elastic::Elastic;
use super::services;
use super::services::Services;
use super::spark::{self, Spark};
use super::task_kinds::Make;
use crate::error::BrokenInvariant;
use crate::experiments::lab::Tenant;
use crate::faults::CrashPoint;

/// What a framework does to the world.
#[derive(Debug)]
pub(crate) enum Deed {
    /// Say this to the master.
    Call(Call),
    /// The same with extras.
    CallWith(Call, Extras),
    /// Make this durable in the masters' store; one at a time, repeated until it is.
    Commit(allot::StoreCommitRequest),
    /// Bring home what a run left on its agent; that takes so long.
    Fetch {
        run: (AgentId, TaskId),
        takes: Duration,
    },
    /// The process dies here, and another begins.
    Die,
}

/// A framework.
#[derive(Debug)]
pub(crate) enum FrameworkActor {
    /// As simple as a framework can be.
    Elastic(Box<Elastic>),
    /// The services framework's core; its state lives in the masters' store.
    Services(Box<Services>),
    /// The batch framework's core; its state lives in a database of its own.
    Batch(Box<Batch>),
    /// The Spark framework's core; its state lives in the masters' store.
    Spark(Box<Spark>),
    /// A framework of the laboratory.
    Tenant(Box<Tenant>),
}

impl FrameworkActor {
    /// When [`Self::on_tick`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        match self {
            Self::Elastic(actor) => actor.next_deadline(),
            Self::Services(actor) => actor.next_deadline(),
            Self::Spark(actor) => actor.next_deadline(),
            Self::Batch(actor) => actor.next_deadline(),
            Self::Tenant(actor) => actor.next_deadline(),
        }
    }

    /// Time passed.
    pub(crate) fn on_tick(&mut self, now: Timestamp) -> Result<Vec<Deed>, BrokenInvariant> {
        match self {
            Self::Elastic(actor) => Ok(calls(actor.on_tick(now))),
            Self::Services(actor) => actor.on_tick(now),
            Self::Spark(actor) => actor.on_tick(now),
            Self::Batch(actor) => actor.on_tick(now),
            Self::Tenant(actor) => Ok(calls(actor.on_tick(now))),
        }
    }

    /// The master's plan, ahead of a subscription or offers.
    pub(crate) fn on_plan(&mut self, now: Timestamp, plan: Plan) {
        match self {
            Self::Services(actor) => actor.on_plan(now, plan),
            Self::Spark(actor) => actor.on_plan(now, plan),
            Self::Batch(actor) => actor.on_plan(now, plan),
            Self::Elastic(_) | Self::Tenant(_) => {}
        }
    }

    /// The session says something.
    pub(crate) fn on_event(
        &mut self,
        now: Timestamp,
        event: &Event,
    ) -> Result<Vec<Deed>, BrokenInvariant> {
        match self {
            Self::Elastic(actor) => Ok(calls(actor.on_event(now, event))),
            Self::Services(actor) => actor.on_event(now, event),
            Self::Spark(actor) => actor.on_event(now, event),
            Self::Batch(actor) => actor.on_event(now, event),
            Self::Tenant(actor) => Ok(calls(actor.on_event(now, event))),
        }
    }

    /// What was committed is durable.
    pub(crate) fn on_stored(&mut self, now: Timestamp) -> Result<Vec<Deed>, BrokenInvariant> {
        match self {
            Self::Services(actor) => actor.on_stored(now),
            Self::Spark(actor) => actor.on_stored(now),
            Self::Elastic(_) | Self::Batch(_) | Self::Tenant(_) => Ok(Vec::new()),
        }
    }

    /// What a run left has been fetched, or is gone with its agent.
    pub(crate) fn on_fetched(
        &mut self,
        now: Timestamp,
        task: TaskId,
        gone: bool,
    ) -> Result<Vec<Deed>, BrokenInvariant> {
        match self {
            Self::Batch(actor) => actor.on_fetched(now, task, gone),
            Self::Elastic(_) | Self::Services(_) | Self::Spark(_) | Self::Tenant(_) => {
                Ok(Vec::new())
            }
        }
    }

    /// The process dies in its next step that writes.
    pub(crate) fn die_at(&mut self, at: CrashPoint) {
        match self {
            Self::Elastic(_) | Self::Tenant(_) => {}
            Self::Services(actor) => actor.die_at(at),
            Self::Batch(actor) => actor.die_at(at),
            Self::Spark(actor) => actor.die_at = Some(at),
        }
    }

    /// Whether another process can go on where this one died.
    pub(crate) fn keeps_state(&self) -> bool {
        match self {
            Self::Services(_) | Self::Spark(_) | Self::Batch(_) => true,
            Self::Elastic(_) | Self::Tenant(_) => false,
        }
    }

    /// The process died and another begins with what was durable. Returns the framework's id as
    /// it was kept.
    pub(crate) fn restart(
        &mut self,
        now: Timestamp,
        registry: &Registry,
    ) -> Result<Option<FrameworkId>, BrokenInvariant> {
        match self {
            Self::Elastic(_) | Self::Tenant(_) => Ok(None),
            Self::Services(actor) => actor.restart(now, registry),
            Self::Spark(actor) => actor.restart(now, registry),
            Self::Batch(actor) => actor.restart(now),
        }
    }

    /// Whether the masters' store has what a framework that lives from it must know of tasks that
    /// it launches now.
    pub(crate) fn check_kept(
        &self,
        launched: &[Task],
        registry: &Registry,
    ) -> Result<(), BrokenInvariant> {
        match self {
            Self::Services(_) => services::check_kept(launched, registry),
            Self::Spark(_) => spark::check_kept(launched, registry),
            Self::Elastic(_) | Self::Batch(_) | Self::Tenant(_) => Ok(()),
        }
    }

    /// After everything settled: what was wanted is there.
    pub(crate) fn check_settled(&self) -> Result<(), BrokenInvariant> {
        match self {
            Self::Elastic(actor) => actor.check_settled(),
            Self::Services(actor) => actor.check_settled(),
            Self::Spark(actor) => actor.check_settled(),
            Self::Batch(actor) => actor.check_settled(),
            Self::Tenant(_) => Ok(()),
        }
    }

    /// The batch framework, when it is one.
    #[cfg(test)]
    pub(crate) fn batch(&self) -> Option<&Batch> {
        match self {
            Self::Batch(actor) => Some(actor),
            Self::Elastic(_) | Self::Services(_) | Self::Spark(_) | Self::Tenant(_) => None,
        }
    }

    /// The Spark framework, when it is one.
    pub(crate) fn spark(&self) -> Option<&Spark> {
        match self {
            Self::Spark(actor) => Some(actor),
            Self::Elastic(_) | Self::Services(_) | Self::Batch(_) | Self::Tenant(_) => None,
        }
    }

    /// The elastic framework, when it is one.
    pub(crate) fn elastic(&self) -> Option<&Elastic> {
        match self {
            Self::Elastic(actor) => Some(actor),
            Self::Services(_) | Self::Spark(_) | Self::Batch(_) | Self::Tenant(_) => None,
        }
    }

    /// Its tasks are of this make from now on, if it is one that its users can choose.
    pub(crate) fn makes(&mut self, make: Make) {
        match self {
            Self::Elastic(actor) => actor.make = make,
            Self::Batch(actor) => actor.has_output = make == Make::Output,
            Self::Services(_) | Self::Spark(_) | Self::Tenant(_) => {}
        }
    }

    /// The laboratory's framework, when it is one.
    pub(crate) fn tenant(&self) -> Option<&Tenant> {
        match self {
            Self::Tenant(actor) => Some(actor),
            Self::Elastic(_) | Self::Services(_) | Self::Spark(_) | Self::Batch(_) => None,
        }
    }
}

fn calls(calls: Vec<Call>) -> Vec<Deed> {
    calls.into_iter().map(Deed::Call).collect()
}
