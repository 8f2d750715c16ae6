//! Read-only access to the agents, frameworks and tasks, for the components that do not own them.

#[cfg(test)]
pub(super) mod fixture;

use std::collections::BTreeMap;

use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};

use super::agents::agent::MasterAgent;
use super::frameworks::framework::MasterFramework;
use super::indexed_map::IndexedMap;
use super::tasks::task::MasterTask;

/// The agents, frameworks and tasks at the time `now`.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterTables<'a> {
    pub(super) now: Timestamp,
    pub(super) agents: &'a IndexedMap<AgentId, MasterAgent>,
    pub(super) frameworks: &'a BTreeMap<FrameworkId, MasterFramework>,
}

impl<'a> ClusterTables<'a> {
    pub(super) const fn new(
        now: Timestamp,
        agents: &'a IndexedMap<AgentId, MasterAgent>,
        frameworks: &'a BTreeMap<FrameworkId, MasterFramework>,
    ) -> Self {
        Self {
            now,
            agents,
            frameworks,
        }
    }

    pub(super) fn task(self, framework: &FrameworkId, task: &TaskId) -> Option<&'a MasterTask> {
        self.frameworks.get(framework)?.tasks.get(task)
    }

    /// An agent's hostname, or its id if the agent is unknown.
    pub(super) fn hostname(self, id: &AgentId) -> String {
        self.agents
            .get(id)
            .map_or_else(|| id.to_string(), |a| a.hostname.to_string())
    }

    /// A framework's name, or its id if the framework is unknown.
    pub(super) fn framework_name(self, id: &FrameworkId) -> String {
        self.frameworks
            .get(id)
            .map_or_else(|| id.to_string(), |f| f.info.name.clone())
    }
}
