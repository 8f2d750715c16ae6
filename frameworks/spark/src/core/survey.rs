//! What the cluster has, and who has it. What is launched where is told by offers alone.

use allotment_framework_sdk::cluster::{AgentDetails, Share};
use allotment_framework_sdk::{Resources, Role};

use super::pod::Shape;

/// One look at the cluster.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// The agents that take tasks.
    pub rooms: Vec<Room>,
    /// All roles.
    pub shares: Vec<Share>,
}

/// What one agent has, reservations included.
#[derive(Debug, Clone)]
pub struct Room {
    /// Everything.
    pub total: Resources,
    /// What no task uses.
    pub unused: Resources,
}

impl Survey {
    /// From what the master says.
    pub fn of(agents: &[AgentDetails], shares: Vec<Share>) -> Self {
        let rooms = agents.iter().filter(|of| of.agent.active).map(|of| Room {
            total: of.agent.total.plus(&of.reserved),
            unused: of.agent.unused.plus(&of.reserved_unused),
        });
        Self {
            rooms: rooms.collect(),
            shares,
        }
    }

    /// A role and those above it: all their quotas hold for it.
    pub(super) fn above(&self, role: &Role) -> impl Iterator<Item = &Share> {
        role.path()
            .filter_map(|role| self.shares.iter().find(|share| share.role == role.as_str()))
    }

    /// Of what is open to a role in one `part` of each room: one that holds the shape, else the one
    /// that holds most of it.
    pub(super) fn nearest(
        &self,
        part: fn(&Room) -> &Resources,
        role: &Role,
        shape: Shape,
    ) -> Option<Resources> {
        let open = || {
            self.rooms
                .iter()
                .map(|room| part(room).filter(|_, lot| lot.is_open_to(role)).flattened())
        };
        open().find(|room| shape.fits(room)).or_else(|| {
            open().max_by_key(|room| {
                let cpus = room.cpus().thousandths().saturating_mul(1000) / shape.milli_cpus;
                cpus.min(room.mem().thousandths() / shape.mem_mib)
            })
        })
    }
}
