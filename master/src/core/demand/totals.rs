//! Running totals over the agents' summaries.

use std::collections::BTreeMap;

use allotment_types::packing::TaskSize;
use allotment_types::{AgentId, FrameworkId, Resources, Role};

use super::quota_charge;
use super::summary::{AgentSummary, OccupantClass};
use crate::internal::core::tally::ScalarTotals;

/// Whether a summary enters the totals or leaves them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Add,
    Remove,
}

impl Change {
    /// Changes a count. A count of zero has no entry.
    fn count<Key: Ord + Clone>(self, counts: &mut BTreeMap<Key, u32>, key: &Key, n: u32) {
        match (self, counts.get_mut(key)) {
            (Self::Add, Some(count)) => *count += n,
            (Self::Add, None) => drop(counts.insert(key.clone(), n)),
            (Self::Remove, Some(count)) if *count > n => *count -= n,
            (Self::Remove, _) => drop(counts.remove(key)),
        }
    }

    /// Changes a count in an inner map. An empty one has no entry.
    fn count_in<Outer: Ord + Clone, Key: Ord + Clone>(
        self,
        maps: &mut BTreeMap<Outer, BTreeMap<Key, u32>>,
        (outer, key): (&Outer, &Key),
        n: u32,
    ) {
        let counts = maps.entry(outer.clone()).or_default();
        self.count(counts, key, n);
        if counts.is_empty() {
            maps.remove(outer);
        }
    }

    fn sum(self, sum: &mut ScalarTotals, resources: &Resources) {
        match self {
            Self::Add => sum.add(resources),
            Self::Remove => sum.subtract(resources),
        }
    }

    /// Changes a role's sum by the quota charge of `n` occupants.
    fn charge(
        self,
        sums: &mut BTreeMap<Role, ScalarTotals>,
        class: &OccupantClass<String>,
        n: u32,
    ) {
        let sum = sums.entry(class.role.clone()).or_default();
        let charge = quota_charge(&class.resources);
        (0..n).for_each(|_| self.sum(sum, &charge));
        if sum.is_empty() {
            sums.remove(&class.role);
        }
    }
}

/// Totals over the agents that take tasks, and over their occupants.
#[derive(Debug, Default)]
pub(super) struct OccupantTotals {
    capacity: ScalarTotals,
    idle_charge: ScalarTotals,
    impermanent: BTreeMap<Role, ScalarTotals>,
    stopping: BTreeMap<Role, ScalarTotals>,
    sizes: BTreeMap<TaskSize, u32>,
    movable: BTreeMap<(FrameworkId, Role), u32>,
    unknown_run_times: BTreeMap<Role, u32>,
    budgets: BTreeMap<FrameworkId, BTreeMap<String, u32>>,
    /// The occupants on each agent, by framework and demand key.
    placements: BTreeMap<(FrameworkId, String), BTreeMap<AgentId, u32>>,
}

impl OccupantTotals {
    pub(super) fn change(&mut self, agent: &AgentSummary, change: Change) {
        change.sum(&mut self.capacity, &agent.total);
        change.sum(&mut self.idle_charge, &quota_charge(&agent.idle));
        for (class, n) in &agent.classes {
            let (framework, n) = (&class.framework, *n);
            change.count(&mut self.sizes, &TaskSize::of(&class.resources), n);
            if !class.is_permanent {
                change.charge(&mut self.impermanent, class, n);
            }
            if class.is_stopping {
                change.charge(&mut self.stopping, class, n);
            }
            if class.is_movable {
                change.count(
                    &mut self.movable,
                    &(framework.clone(), class.role.clone()),
                    n,
                );
            }
            if class.has_unknown_run_time {
                change.count(&mut self.unknown_run_times, &class.role, n);
            }
            if let Some(budget) = &class.budget {
                change.count_in(&mut self.budgets, (framework, budget), n);
            }
            if let Some(key) = &class.key {
                let entry = (framework.clone(), key.clone());
                change.count_in(&mut self.placements, (&entry, &agent.id), n);
            }
        }
    }

    /// The scalars of all agents.
    pub(super) fn capacity(&self) -> Resources {
        self.capacity.to_resources()
    }

    /// The idle resources that count against quotas.
    pub(super) fn idle_charge(&self) -> Resources {
        self.idle_charge.to_resources()
    }

    /// Each role's quota charge for the occupants that will end.
    pub(super) fn impermanent(&self) -> impl Iterator<Item = (&Role, Resources)> {
        (self.impermanent.iter()).map(|(role, sum)| (role, sum.to_resources()))
    }

    /// Each role's quota charge for the occupants that are stopping.
    pub(super) fn stopping(&self) -> impl Iterator<Item = (&Role, Resources)> {
        (self.stopping.iter()).map(|(role, sum)| (role, sum.to_resources()))
    }

    /// The number of occupants of each size.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (TaskSize, u32)> {
        self.sizes.iter().map(|(size, n)| (*size, *n))
    }

    pub(super) fn movable_owners(&self) -> impl Iterator<Item = (&FrameworkId, &Role)> {
        (self.movable.keys()).map(|(framework, role)| (framework, role))
    }

    pub(super) fn roles_with_unknown_run_times(&self) -> impl Iterator<Item = &Role> {
        self.unknown_run_times.keys()
    }

    /// The occupants of a disruption budget that run and are not stopping.
    pub(super) fn n_running(&self, framework: &FrameworkId, budget: &str) -> u32 {
        let n = (self.budgets.get(framework)).and_then(|budgets| budgets.get(budget));
        n.copied().unwrap_or(0)
    }

    /// The agents with occupants that were launched for an entry with this key.
    pub(super) fn agents_of<'a>(
        &'a self,
        framework: &FrameworkId,
        key: &str,
    ) -> impl Iterator<Item = &'a AgentId> + use<'a> {
        let agents = self.placements.get(&(framework.clone(), key.to_owned()));
        agents.into_iter().flat_map(BTreeMap::keys)
    }
}
