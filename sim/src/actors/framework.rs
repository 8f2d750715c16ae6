//! The framework behind a session: the elastic framework, or the core of a built-in framework.

use std::time::Duration;

use allotment_framework_sdk::{Call, Event, Extras, Plan, Task};
use allotment_master::internal::core::registry::MasterRegistry;
use allotment_proto::allot;
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};

use super::batch::BatchActor;
use super::elastic::ElasticFramework;
use super::services;
use super::services::ServicesActor;
use super::spark::{self, SparkActor};
use super::task_kinds::TaskProfile;
use crate::error::BrokenInvariant;
use crate::experiments::lab::ScenarioTenant;
use crate::faults::SimCrashPoint;

/// An effect of a framework on the simulated world.
#[derive(Debug)]
pub(crate) enum FrameworkAction {
    /// Send this call to the master.
    Call(Call),
    /// Send this call with extras.
    CallWith(Call, Extras),
    /// Persist this in the masters' store. Commits run one at a time and are retried until they
    /// succeed.
    Commit(allot::StoreCommitRequest),
    /// Fetch a run's output from its agent, which takes the given time.
    Fetch {
        run: (AgentId, TaskId),
        takes: Duration,
    },
    /// The process crashes at this point and is restarted.
    Die,
}

/// A framework.
#[derive(Debug)]
pub(crate) enum FrameworkActor {
    /// A minimal framework.
    Elastic(Box<ElasticFramework>),
    /// The services framework's core; its state lives in the masters' store.
    Services(Box<ServicesActor>),
    /// The batch framework's core; its state lives in a database of its own.
    Batch(Box<BatchActor>),
    /// The Spark framework's core; its state lives in the masters' store.
    Spark(Box<SparkActor>),
    /// A framework of a scenario file.
    Tenant(Box<ScenarioTenant>),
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

    /// Handles the timers that are due.
    pub(crate) fn on_tick(
        &mut self,
        now: Timestamp,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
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

    /// Handles an event from the session.
    pub(crate) fn on_event(
        &mut self,
        now: Timestamp,
        event: &Event,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        match self {
            Self::Elastic(actor) => Ok(calls(actor.on_event(now, event))),
            Self::Services(actor) => actor.on_event(now, event),
            Self::Spark(actor) => actor.on_event(now, event),
            Self::Batch(actor) => actor.on_event(now, event),
            Self::Tenant(actor) => Ok(calls(actor.on_event(now, event))),
        }
    }

    /// Handles the completion of a commit.
    pub(crate) fn on_stored(
        &mut self,
        now: Timestamp,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        match self {
            Self::Services(actor) => actor.on_stored(now),
            Self::Spark(actor) => actor.on_stored(now),
            Self::Elastic(_) | Self::Batch(_) | Self::Tenant(_) => Ok(Vec::new()),
        }
    }

    /// Handles the end of an output transfer: the output has arrived, or was lost with its agent.
    pub(crate) fn on_fetched(
        &mut self,
        now: Timestamp,
        task: TaskId,
        gone: bool,
    ) -> Result<Vec<FrameworkAction>, BrokenInvariant> {
        match self {
            Self::Batch(actor) => actor.on_fetched(now, task, gone),
            Self::Elastic(_) | Self::Services(_) | Self::Spark(_) | Self::Tenant(_) => {
                Ok(Vec::new())
            }
        }
    }

    /// Makes the process crash in its next step that writes.
    pub(crate) fn die_at(&mut self, at: SimCrashPoint) {
        match self {
            Self::Elastic(_) | Self::Tenant(_) => {}
            Self::Services(actor) => actor.die_at(at),
            Self::Batch(actor) => actor.die_at(at),
            Self::Spark(actor) => actor.die_at = Some(at),
        }
    }

    /// Whether the framework can recover after a crash.
    pub(crate) fn keeps_state(&self) -> bool {
        match self {
            Self::Services(_) | Self::Spark(_) | Self::Batch(_) => true,
            Self::Elastic(_) | Self::Tenant(_) => false,
        }
    }

    /// Starts a new process that recovers the persisted state. Returns the persisted framework ID.
    pub(crate) fn restart(
        &mut self,
        now: Timestamp,
        registry: &MasterRegistry,
    ) -> Result<Option<FrameworkId>, BrokenInvariant> {
        match self {
            Self::Elastic(_) | Self::Tenant(_) => Ok(None),
            Self::Services(actor) => actor.restart(now, registry),
            Self::Spark(actor) => actor.restart(now, registry),
            Self::Batch(actor) => actor.restart(now),
        }
    }

    /// Checks that a framework backed by the masters' store has persisted the tasks that it is
    /// launching.
    pub(crate) fn check_persisted(
        &self,
        launched: &[Task],
        registry: &MasterRegistry,
    ) -> Result<(), BrokenInvariant> {
        match self {
            Self::Services(_) => services::check_persisted(launched, registry),
            Self::Spark(_) => spark::check_persisted(launched, registry),
            Self::Elastic(_) | Self::Batch(_) | Self::Tenant(_) => Ok(()),
        }
    }

    /// Checks that the framework's demand is satisfied after the cluster has settled.
    pub(crate) fn check_settled(&self) -> Result<(), BrokenInvariant> {
        match self {
            Self::Elastic(actor) => actor.check_settled(),
            Self::Services(actor) => actor.check_settled(),
            Self::Spark(actor) => actor.check_settled(),
            Self::Batch(actor) => actor.check_settled(),
            Self::Tenant(_) => Ok(()),
        }
    }

    /// The batch framework, if this is it.
    #[cfg(test)]
    pub(crate) fn batch(&self) -> Option<&BatchActor> {
        match self {
            Self::Batch(actor) => Some(actor),
            Self::Elastic(_) | Self::Services(_) | Self::Spark(_) | Self::Tenant(_) => None,
        }
    }

    /// The Spark framework, if this is it.
    pub(crate) fn spark(&self) -> Option<&SparkActor> {
        match self {
            Self::Spark(actor) => Some(actor),
            Self::Elastic(_) | Self::Services(_) | Self::Batch(_) | Self::Tenant(_) => None,
        }
    }

    /// The elastic framework, if this is one.
    pub(crate) fn elastic(&self) -> Option<&ElasticFramework> {
        match self {
            Self::Elastic(actor) => Some(actor),
            Self::Services(_) | Self::Spark(_) | Self::Batch(_) | Self::Tenant(_) => None,
        }
    }

    /// Sets the profile of future tasks, if the framework's users can choose it.
    pub(crate) fn set_task_profile(&mut self, profile: TaskProfile) {
        match self {
            Self::Elastic(actor) => actor.task_profile = profile,
            Self::Batch(actor) => actor.has_output = profile == TaskProfile::Output,
            Self::Services(_) | Self::Spark(_) | Self::Tenant(_) => {}
        }
    }

    /// The scenario file's framework, if this is one.
    pub(crate) fn tenant(&self) -> Option<&ScenarioTenant> {
        match self {
            Self::Tenant(actor) => Some(actor),
            Self::Elastic(_) | Self::Services(_) | Self::Spark(_) | Self::Batch(_) => None,
        }
    }
}

fn calls(calls: Vec<Call>) -> Vec<FrameworkAction> {
    calls.into_iter().map(FrameworkAction::Call).collect()
}
