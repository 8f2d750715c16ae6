//! Fetches the output of batch runs from their agents, at whichever address those have by then.

use std::time::Duration;

use allotment_types::{AgentId, TaskId};

use super::{InvariantResult, SimWorld, WorldEvent};
use crate::faults::injected_bug::InjectedBug;

/// The retry interval for an unavailable agent.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The transfer of one run's output.
#[derive(Debug, Clone)]
pub(super) struct OutputFetch {
    framework: usize,
    /// The framework's process number.
    process: u64,
    agent: AgentId,
    task: TaskId,
    /// The agent's address when the run ended.
    address: Option<String>,
}

impl SimWorld {
    /// Starts an output transfer for a framework.
    pub(super) fn fetch(&mut self, i: usize, (agent, task): (AgentId, TaskId), takes: Duration) {
        let fetch = OutputFetch {
            framework: i,
            process: self.frameworks.get(i).map_or(0, |node| node.process),
            address: self.address_of(&agent).flatten(),
            agent,
            task,
        };
        self.queue
            .at(self.now() + takes, WorldEvent::Fetched(fetch));
    }

    /// The agent's current address, if it is serving. The outer `None` means that the agent no
    /// longer exists.
    fn address_of(&self, agent: &AgentId) -> Option<Option<String>> {
        let mut machines = self.machines.iter();
        let machine = machines.find(|node| node.actor.id().as_ref() == Some(agent))?;
        Some(machine.actor.address())
    }

    /// Completes a transfer once its duration has passed, or retries if the agent is unavailable.
    pub(super) fn on_fetched(&mut self, fetch: OutputFetch) -> InvariantResult {
        let now = self.now();
        let found = self.address_of(&fetch.agent);
        let i = fetch.framework;
        let node = self.frameworks.get_mut(i);
        let Some(node) = node.filter(|node| node.process == fetch.process && !node.gone) else {
            return Ok(());
        };
        let moved = self.bug_injector.is_active(InjectedBug::AddressKept)
            && found != Some(fetch.address.clone());
        let gone = found.is_none();
        if !gone && (moved || found.flatten().is_none()) {
            self.queue
                .at(now + RETRY_INTERVAL, WorldEvent::Fetched(fetch));
            return Ok(());
        }
        let actions = node.actor.on_fetched(now, fetch.task, gone)?;
        let inputs = self.perform_framework_actions(i, actions)?;
        self.session_steps(i, inputs)
    }
}
