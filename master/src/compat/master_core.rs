//! The core for released inputs and effects.

use std::collections::BTreeSet;

use allotment_allocator::Allocator;
use allotment_proto::allot::{NetworkInterest, TaskView};
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_types::{AgentId, Effects, FrameworkId, Timestamp};

use super::io::{MasterEffect, MasterInput};
use super::twin::convert;
use crate::internal::core::registry::{MasterRegistry, RegistryRecord};
use crate::internal::core::{self as current, ConnId, CoreConfig, CoreInvariantError};

/// The master's state.
#[derive(Debug)]
pub struct MasterCore(current::MasterCore);

impl MasterCore {
    /// Creates a master that starts at `now` and recovers its state from the registry.
    pub fn new(
        config: CoreConfig,
        now: Timestamp,
        registry: MasterRegistry,
        allocator: Box<dyn Allocator>,
    ) -> Self {
        Self(current::MasterCore::new(config, now, registry, allocator))
    }

    /// Processes one input. Send [`MasterInput::Tick`] whenever [`Self::next_deadline`] is reached.
    pub fn step(
        &mut self,
        now: Timestamp,
        input: MasterInput,
    ) -> Effects<RegistryRecord, MasterEffect> {
        let Effects { persist, then } = self.0.step(now, convert(input));
        let then = convert(then);
        Effects { persist, then }
    }

    /// An agent has changed the endpoints that it follows. The answer is an effect of the step at
    /// [`Self::next_deadline`].
    pub fn on_network_interest(&mut self, conn: ConnId, interest: &NetworkInterest) {
        if let Some(agent) = self.0.agent_on(conn).cloned() {
            let message = AgentMessageKind::NetworkInterest(interest.clone());
            self.0.on_registered_agent_message(conn, &agent, message);
        }
    }

    /// Sets whether the launches and new states of tasks are published as they happen.
    pub fn set_publishes_task_events(&mut self, publishes: bool) {
        self.0.set_publishes_task_events(publishes);
    }

    /// When the next [`MasterInput::Tick`] matters; may lie in the past when a round is due.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.0.next_deadline()
    }

    /// How many agents get only the endpoints that they use.
    pub fn n_partial_tables(&self) -> usize {
        self.0.n_partial_tables()
    }

    /// Checks every invariant.
    pub fn check(&self) -> Result<(), CoreInvariantError> {
        self.0.check()
    }

    /// Like [`Self::check`], but examines only these agents.
    pub fn check_some(&self, agents: &BTreeSet<AgentId>) -> Result<(), CoreInvariantError> {
        self.0.check_some(agents)
    }

    #[doc(hidden)]
    pub fn ended_tasks(&self, framework: &FrameworkId) -> Vec<TaskView> {
        self.0.ended_tasks(framework)
    }
}
