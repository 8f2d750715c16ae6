//! Connects an agent's GPU devices with launches, reported tasks and teams.

use std::sync::Arc;

use allotment_types::gpus::is_fraction;
use allotment_types::{AgentId, Fixed, FrameworkId, Role, TaskId};

use crate::internal::core::MasterCore;
use crate::internal::core::agents::gpus::{GpuShare, GpusTaken, gpus_of};

impl MasterCore {
    /// The team whose tasks share GPUs with those of `role`: its top role, if that is a team or has a
    /// weight or quota. All other roles form one group, whose name is empty.
    pub(in crate::internal::core) fn gpu_team(&self, role: &Role) -> Arc<str> {
        fn top(role: &Role) -> &str {
            role.as_str().split('/').next().unwrap_or_default()
        }
        let mut configured = self.shares.weights.keys().chain(self.shares.quotas.keys());
        let is_team = configured.any(|other| top(other) == top(role))
            || self.store.teams().iter().any(|team| team == top(role));
        if is_team { top(role) } else { "" }.into()
    }

    /// Checks that the agent's devices hold a launch, and chooses the device of a fraction.
    pub(in crate::internal::core) fn assign_gpus(
        &self,
        agent: &AgentId,
        role: &Role,
        amount: Fixed,
    ) -> Result<Option<GpuShare>, GpusTaken> {
        match self.agents.get(agent).filter(|_| !amount.is_zero()) {
            Some(agent) if is_fraction(amount) => agent
                .choose_shared_gpu(amount, self.gpu_team(role))
                .map(Some),
            Some(agent) => agent.check_whole_gpus(amount).map(|()| None),
            None => Ok(None),
        }
    }

    /// Records the shared device of a task that its agent reported.
    pub(in crate::internal::core) fn restore_gpu_share(
        &mut self,
        id: &FrameworkId,
        task_id: &TaskId,
        device: u32,
    ) {
        let task = self.frameworks.get(id).and_then(|it| it.tasks.get(task_id));
        let Some(task) = task.filter(|task| task.holds_resources) else {
            return;
        };
        let amount = gpus_of(&task.grant.resources);
        let team = is_fraction(amount).then(|| self.gpu_team(&task.grant.role));
        if let Some((team, agent)) = team.zip(self.agents.get_mut(&task.agent)) {
            let share = GpuShare {
                device,
                amount,
                team,
            };
            agent
                .gpus
                .shares
                .insert((id.clone(), task_id.clone()), share);
        }
    }
}
