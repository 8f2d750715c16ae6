//! Explains a wait for PATH and MOUNT disks.

use allotment_types::AgentId;

use super::{AgentRoom, Brief, VALUES_MAX};
use crate::core::app::App;
use crate::core::constraint::Peers;
use crate::core::{Core, disks, place};

impl Core {
    /// The agents that have disks for the app's next instance, or why there are none.
    pub(super) fn with_disks<'a>(
        &self,
        app: &App,
        rooms: Vec<&'a AgentRoom>,
        lines: &mut Vec<String>,
    ) -> Result<Vec<&'a AgentRoom>, Brief> {
        let is_new = (self.fleet(&app.id)).any(|i| i.task.is_none() && i.home.is_none());
        if !is_new || app.dedicated_volumes().next().is_none() {
            return Ok(rooms);
        }
        let (role, lonely) = (self.role_of(app), Peers::default());
        let (mut able, mut unused, mut missing) = (Vec::new(), Vec::new(), None);
        for room in (rooms.iter()).filter(|room| place::suits(app, &room.place, &lonely)) {
            // Only the plan describes an agent's dedicated disks.
            let planned = room.id.parse().ok();
            let planned = planned.and_then(|id: AgentId| self.scheduler.plan().agents.get(&id));
            let has = planned.map_or(&room.free, |agent| &agent.resources);
            match disks::choose(app, &role, has) {
                Ok(_) => able.push(*room),
                Err(volume) => missing = Some(volume),
            }
            let there = disks::unused(app, &role, has);
            if !there.is_empty() && unused.len() < VALUES_MAX {
                unused.push(format!("{} has {there}", room.hostname));
            }
        }
        let Some(missing) = missing else {
            return Ok(rooms);
        };
        if !able.is_empty() {
            return Ok(able);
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
        Err(Brief::new(cause, next))
    }
}
