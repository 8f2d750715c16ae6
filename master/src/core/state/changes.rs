//! Reports changed agents, frameworks and tasks to the observers of the cluster state. Without
//! observers this costs one comparison.

use allotment_types::{AgentId, FrameworkId, TaskId};

use super::super::MasterCore;
use super::rows::{agent_row, framework_row, task_row};
use super::{MasterFrameworkRow, MasterStateChange, MasterTaskRow};

impl MasterCore {
    pub(in super::super) fn task_changed(
        &mut self,
        change: fn(MasterTaskRow) -> MasterStateChange,
        framework: &FrameworkId,
        id: &TaskId,
    ) {
        if self.n_observers > 0
            && let Some(framework) = self.frameworks.get(framework)
            && !framework.is_removed()
            && let Some(task) = framework.tasks.get(id)
        {
            self.out.changed(change(task_row(framework, id, task)));
        }
    }

    /// Reports a framework's live tasks as killed, and then its removal. No further changes are
    /// emitted for them.
    pub(in super::super) fn framework_removed(&mut self, id: &FrameworkId) {
        if self.n_observers > 0
            && let Some(framework) = self.frameworks.get(id)
        {
            for (task_id, task) in framework.tasks.iter().filter(|(_, t)| !t.is_terminal()) {
                let row = task_row(framework, task_id, task);
                self.out.changed(MasterStateChange::TaskUpdated(row));
            }
        }
        self.framework_changed(MasterStateChange::FrameworkRemoved, id);
    }

    pub(in super::super) fn framework_changed(
        &mut self,
        change: fn(Box<MasterFrameworkRow>) -> MasterStateChange,
        id: &FrameworkId,
    ) {
        if self.n_observers > 0
            && let Some(framework) = self.frameworks.get(id)
        {
            self.out.changed(change(Box::new(framework_row(framework))));
        }
    }

    pub(in super::super) fn agent_added(&mut self, id: &AgentId) {
        if self.n_observers > 0
            && let Some(agent) = self.agents.get(id)
        {
            self.out
                .changed(MasterStateChange::AgentAdded(Box::new(agent_row(agent))));
        }
    }

    pub(in super::super) fn agent_removed(&mut self, id: &AgentId) {
        if self.n_observers > 0 {
            self.out
                .changed(MasterStateChange::AgentRemoved(id.clone()));
        }
    }
}
