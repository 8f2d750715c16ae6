//! Explains a wait for PATH and MOUNT disks.

use allotment_types::AgentId;

use super::{AgentCapacity, BriefExplanation, VALUES_MAX};
use crate::core::app::AppDefinition;
use crate::core::constraint::PeerInstances;
use crate::core::{ServicesCore, disks, place};

impl ServicesCore {
    /// The agents that have disks for the app's next instance, or why there are none.
    pub(super) fn with_disks<'a>(
        &self,
        app: &AppDefinition,
        capacities: Vec<&'a AgentCapacity>,
        lines: &mut Vec<String>,
    ) -> Result<Vec<&'a AgentCapacity>, BriefExplanation> {
        let is_new =
            (self.instances_of(&app.id)).any(|i| i.task.is_none() && i.volume_location.is_none());
        if !is_new || app.dedicated_volumes().next().is_none() {
            return Ok(capacities);
        }
        let (role, no_peers) = (self.role_of(app), PeerInstances::default());
        let (mut suitable, mut unused, mut missing) = (Vec::new(), Vec::new(), None);
        for capacity in (capacities.iter())
            .filter(|capacity| place::satisfies_constraints(app, &capacity.attributes, &no_peers))
        {
            // Only the plan describes an agent's dedicated disks.
            let planned = capacity.id.parse().ok();
            let planned = planned.and_then(|id: AgentId| self.scheduler.plan().agents.get(&id));
            let available = planned.map_or(&capacity.free, |agent| &agent.resources);
            match disks::choose(app, &role, available) {
                Ok(_) => suitable.push(*capacity),
                Err(volume) => missing = Some(volume),
            }
            let spare = disks::unused(app, &role, available);
            if !spare.is_empty() && unused.len() < VALUES_MAX {
                unused.push(format!("{} has {spare}", capacity.hostname));
            }
        }
        let Some(missing) = missing else {
            return Ok(capacities);
        };
        if !suitable.is_empty() {
            return Ok(suitable);
        }
        let agents = if app.constraints.is_empty() {
            "no agent"
        } else {
            "no agent that its constraints allow"
        };
        let cause = format!("{agents} has an unused {}", disks::describe(missing));
        let next = "add such a disk to an agent's `--resources`, or wipe an instance that has one";
        lines.push(cause.clone());
        if !unused.is_empty() {
            lines.push(format!("unused disks, in MiB: {}", unused.join(", ")));
        }
        lines.push(next.to_owned());
        Err(BriefExplanation::new(cause, next))
    }
}
