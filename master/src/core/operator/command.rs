//! The changes that Mesos' operator API defines and the native API lacks, with Mesos' preconditions.

use std::time::Duration;

use allotment_proto::{allot, mesos};
use allotment_types::AgentId;

use super::super::MasterCore;
use super::super::agents::agent::MasterAgent;
use super::super::io::MasterRequestError;
use super::maintenance::{Activity, DURATION_MAX, DrainOptions};

/// A change by an operator. It is applied completely or not at all.
#[derive(Debug, Clone, PartialEq)]
pub enum MesosOperatorCommand {
    /// Sets several weights.
    SetWeights(Vec<allot::SetWeightRequest>),
    /// Sets several quotas. Guarantees beyond the cluster's size need `force`.
    SetQuotas(Vec<allot::SetQuotaRequest>),
    /// Applies an offer operation to resources that no task uses.
    Convert(AgentId, Box<mesos::offer::Operation>),
    /// Stops offering an agent, and kills its tasks.
    Drain {
        /// The agent.
        agent: AgentId,
        /// The upper limit for each task's grace period.
        grace_max: Option<Duration>,
        /// Mark the agent as gone when it is drained.
        mark_gone: bool,
    },
    /// Stops offering an agent. A drain in progress continues.
    Deactivate(AgentId),
    /// Offers a deactivated or drained agent again.
    Reactivate(AgentId),
    /// Removes an agent, and bans its id.
    MarkGone(AgentId),
    /// Replaces the maintenance schedule.
    SetSchedule(Vec<mesos::maintenance::Window>),
    /// Takes scheduled machines down.
    StartMaintenance(Vec<mesos::MachineId>),
    /// Brings machines up, and removes them from the schedule.
    StopMaintenance(Vec<mesos::MachineId>),
}

impl MasterCore {
    pub(in super::super) fn on_command(
        &mut self,
        command: MesosOperatorCommand,
    ) -> Result<(), MasterRequestError> {
        match command {
            MesosOperatorCommand::SetWeights(weights) => self.operator_set_weights(&weights),
            MesosOperatorCommand::SetQuotas(quotas) => self.operator_set_quotas(&quotas),
            MesosOperatorCommand::Convert(agent, operation) => {
                self.agent_by_id(&agent)?;
                self.convert_by_operator(agent.as_str(), &operation)
                    .map(drop)
            }
            MesosOperatorCommand::Drain {
                agent,
                grace_max,
                mark_gone,
            } => self.drain_agent(&agent, grace_max, mark_gone),
            MesosOperatorCommand::Deactivate(agent) => self.deactivate_agent(&agent),
            MesosOperatorCommand::Reactivate(agent) => self.reactivate_agent(&agent),
            MesosOperatorCommand::MarkGone(agent) => self.mark_agent_gone(&agent),
            MesosOperatorCommand::SetSchedule(windows) => self.set_schedule(windows),
            MesosOperatorCommand::StartMaintenance(machines) => self.start_maintenance(machines),
            MesosOperatorCommand::StopMaintenance(machines) => self.stop_maintenance(machines),
        }
    }

    pub(in super::super) fn agent_by_id(
        &self,
        id: &AgentId,
    ) -> Result<&MasterAgent, MasterRequestError> {
        self.agents.get(id).ok_or_else(|| {
            MasterRequestError::NotFound(format!(
                "field `agent_id`: agent {id} not found; see GET_AGENTS"
            ))
        })
    }

    fn drain_agent(
        &mut self,
        id: &AgentId,
        grace_max: Option<Duration>,
        mark_gone: bool,
    ) -> Result<(), MasterRequestError> {
        if self.machines.window_of(self.agent_by_id(id)?).is_some() {
            return Err(MasterRequestError::Invalid(format!(
                "agent {id} is in the maintenance schedule; use START_MAINTENANCE, or remove it \
                 from the schedule"
            )));
        }
        let grace = grace_max.map(|grace| grace.min(DURATION_MAX));
        let options = DrainOptions {
            is_grace_a_limit: true,
            mark_gone,
            ..DrainOptions::default()
        };
        self.set_activity(id, Activity::Draining { grace }, options);
        Ok(())
    }

    fn deactivate_agent(&mut self, id: &AgentId) -> Result<(), MasterRequestError> {
        if self.agent_by_id(id)?.maintenance.activity == Activity::Active {
            self.set_activity(id, Activity::Deactivated, DrainOptions::default());
        }
        Ok(())
    }

    fn reactivate_agent(&mut self, id: &AgentId) -> Result<(), MasterRequestError> {
        let agent = self.agent_by_id(id)?;
        match agent.maintenance.activity {
            Activity::Active => {
                return Err(MasterRequestError::Invalid(format!(
                    "agent {id} is not deactivated"
                )));
            }
            Activity::Draining { .. } if !agent.tasks.is_empty() => {
                return Err(MasterRequestError::Invalid(format!(
                    "agent {id} is still DRAINING; wait until it is DRAINED"
                )));
            }
            Activity::Deactivated | Activity::Draining { .. } => {}
        }
        self.check_machine_is_up(id)?;
        self.set_activity(id, Activity::Active, DrainOptions::default());
        Ok(())
    }
}
