//! Recognises a unit that waits although enough is free, because it is free in the wrong places.

use allotment_types::{Fixed, ResourceName};

use super::{DemandPlanner, PlanningEntry};
use crate::internal::core::agents::gpus::gpus_of;
use crate::internal::core::demand::devices::free_for_other_teams;
use crate::internal::core::demand::summary::MainAmounts;

/// A plan examines about this many agents to explain fragmentation. The entries
/// after that get their cause without it.
const EXAMINED_MAX: usize = 2000;

/// Where a resource is free that a waiting task cannot use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::internal::core::demand) struct Fragmentation {
    /// `gpus` for a task that needs them, and otherwise `cpus`.
    pub(in crate::internal::core::demand) name: ResourceName,
    pub(in crate::internal::core::demand) free: Fixed,
    pub(in crate::internal::core::demand) n_agents: usize,
    /// The part of `free` on agents that lack the task's other resources.
    pub(in crate::internal::core::demand) stranded: Fixed,
    /// The part on GPUs that other teams share.
    pub(in crate::internal::core::demand) of_other_teams: Fixed,
}

impl<'a> DemandPlanner<'a> {
    /// For a single task that fits nowhere now. It counts the agents that could hold it when empty,
    /// without the room that is held for other units.
    pub(super) fn fragmentation(&self, item: &PlanningEntry<'a>) -> Option<Fragmentation> {
        let waiting = &item.entry.waiting;
        let [shape] = waiting.shapes.as_slice() else {
            return None;
        };
        if self.n_examined.get() >= EXAMINED_MAX {
            return None;
        }
        let needs = &shape.resources;
        let name = if gpus_of(needs).is_zero() {
            ResourceName::CPUS
        } else {
            ResourceName::GPUS
        };
        let mut found = Fragmentation {
            name: name.clone(),
            free: Fixed::ZERO,
            n_agents: 0,
            stranded: Fixed::ZERO,
            of_other_teams: Fixed::ZERO,
        };
        let mut mem = Fixed::ZERO;
        let least = MainAmounts::least_of(&name);
        for at in self.hosts_with_idle(least) {
            let host = &self.hosts[at];
            self.spend(1);
            self.n_examined.set(self.n_examined.get() + 1);
            let pool = host.idle.minus(&host.claimed);
            let is_eligible =
                (shape.eligible.as_ref()).is_none_or(|it| it.group_of.contains_key(host.id));
            let free = pool.scalar(&name);
            if free.is_zero()
                || !is_eligible
                || shape
                    .claim_on(&host.total, item.role, &waiting.team)
                    .is_none()
            {
                continue;
            }
            if shape.claim_on(&pool, item.role, &waiting.team).is_some() {
                return None;
            }
            found.free = found.free.saturating_add(free);
            found.n_agents += 1;
            mem = mem.saturating_add(pool.mem());
            if (needs.scalars())
                .any(|(other, amount)| *other != name && pool.scalar(other) < amount)
            {
                found.stranded = found.stranded.saturating_add(free);
            } else if name == ResourceName::GPUS {
                let foreign = free_for_other_teams(&pool, &waiting.team);
                found.of_other_teams = found.of_other_teams.saturating_add(foreign);
            }
        }
        // Free cores without memory are a plain shortage of memory, but GPUs are worth naming.
        let is_enough = found.free >= needs.scalar(&name)
            && (name == ResourceName::GPUS || (found.n_agents > 1 && mem >= needs.mem()));
        (shape.copies == 1 && found.n_agents > 0 && is_enough).then_some(found)
    }
}
