//! Lets a test decide the order of offers and container events, and assert between them.

use allotment_agent::internal::core::AgentInput;
use allotment_types::TaskId;

use crate::network::VirtualPeer;
use crate::{FrameworkHandle, TestCluster, TestEdge};

/// The next event of a container with [`Behavior::scripted`](crate::Behavior::scripted).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ContainerEvent {
    /// It reports this progress before its start, such as an image pull.
    Preparing(String),
    /// It cannot start, for this reason.
    LaunchFailed(String),
    /// Its process starts.
    Started,
    /// The agent's oldest unanswered probe of it succeeds.
    ProbePassed,
    /// That probe fails, for this reason.
    ProbeFailed(String),
    /// Its process exits with this code.
    Exited(i32),
    /// It vanishes without an exit status.
    Lost,
}

impl TestCluster {
    /// From now on messages and commits take no time, so `run_for(Duration::ZERO)` completes them.
    pub const fn disable_latency(&mut self) {
        self.network.has_latency = false;
    }

    /// Delays the master's allocation rounds, heartbeats and timeouts until
    /// [`Self::resume_master_timers`]. It still handles calls, updates and requests.
    pub const fn pause_master_timers(&mut self) {
        self.master.are_timers_paused = true;
    }

    /// Lets the master's timers run again, starting with those that are overdue.
    pub const fn resume_master_timers(&mut self) {
        self.master.are_timers_paused = false;
    }

    /// Reports an event of a task's container to its agent. Returns false if the task has no
    /// container, or if no probe waits for the result.
    #[must_use]
    pub fn script_task(&mut self, id: &TaskId, event: ContainerEvent) -> bool {
        let Some(task) = self.tasks.all.iter().rposition(|it| it.id == *id) else {
            return false;
        };
        let index = self.agent_index(&self.tasks.all[task].hostname);
        let agent = &mut self.agents[index];
        let Some(input) = agent.containers.script(task, event) else {
            return false;
        };
        match input {
            AgentInput::Started { .. } => self.tasks.on_started(Some(task), self.network.now),
            AgentInput::Ended { .. } => self.tasks.on_ended(Some(task), self.network.now),
            _ => {}
        }
        agent.step(input, &mut self.network, &mut self.tasks);
        true
    }

    /// Closes an agent's connection. It connects again, unless it is partitioned.
    #[track_caller]
    pub fn disconnect_agent(&mut self, hostname: &str) {
        let peer = VirtualPeer::Agent(self.agent_index(hostname));
        self.master.disconnect(peer, &mut self.network);
    }

    /// Closes a framework's connection. It connects again, unless it is partitioned.
    pub fn disconnect_framework<E: TestEdge>(&mut self, framework: FrameworkHandle<E>) {
        let peer = VirtualPeer::Framework(framework.index);
        self.master.disconnect(peer, &mut self.network);
    }

    /// Whether an agent is registered, as far as it knows.
    #[track_caller]
    pub fn is_registered(&self, hostname: &str) -> bool {
        self.agents[self.agent_index(hostname)].is_registered()
    }

    /// As [`Self::core`], for a framework whose edge also changes its core between steps.
    pub fn core_mut<E: TestEdge>(
        &mut self,
        framework: FrameworkHandle<E>,
    ) -> Option<&mut E::Framework> {
        let running = self.typed_mut(framework).0.running.as_mut();
        running.map(|it| &mut it.core)
    }
}
