//! The entries of a plan: their sizes, their running tasks, and whether they can ever start.

use std::collections::{BTreeMap, BTreeSet};

use allotment_types::packing::{AGENT_LISTS_MAX, TaskSize};
use allotment_types::{FrameworkId, Resources, Role};

use super::division::has_several_clients;
use super::search::SearchScope;
use super::{DemandPlanner, EntryOutcome, PlanningEntry, UNITS_MAX, WaitCause};
use crate::internal::core::demand::{DemandEntry, quota_charge};

impl<'a> DemandPlanner<'a> {
    pub(super) fn planning_entries(
        &mut self,
        entries: Vec<(&'a FrameworkId, &'a Role, &'a DemandEntry)>,
    ) -> Vec<PlanningEntry<'a>> {
        let mut seen = BTreeSet::new();
        let with_reservations: Vec<&Resources> = (self.hosts.iter())
            .filter(|host| host.summary.has_reservations && !self.ledger.quotas.is_empty())
            .map(|host| &*host.total)
            .filter(|total| seen.insert(*total))
            .collect();
        let (mut items, mut spread, mut replaced) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        for (framework, role, entry) in entries {
            let (mut size, mut charge) = (Resources::EMPTY, Resources::EMPTY);
            for shape in &entry.waiting.shapes {
                // Reserved resources count against the quota whether they are used or not.
                let full_charge = quota_charge(&shape.resources);
                let cheaper = with_reservations
                    .iter()
                    .filter_map(|total| Some(quota_charge(&shape.claim_from(total, role)?)));
                let cheapest = cheaper.min_by_key(|charge| self.shares.dominant(charge));
                self.spend(with_reservations.len() + shape.copies as usize);
                for _ in 0..shape.copies {
                    size.add(&full_charge);
                    charge.add(cheapest.as_ref().unwrap_or(&full_charge));
                }
            }
            spread.extend(
                entry
                    .waiting
                    .spread
                    .then_some(((framework, &*entry.waiting.key), items.len())),
            );
            replaced.extend(
                entry
                    .waiting
                    .replaces
                    .iter()
                    .map(|task| ((framework, role, task), items.len())),
            );
            items.push(PlanningEntry {
                framework,
                role,
                entry,
                leaf: self.shares.leaf(framework, role),
                is_feasible: true,
                is_smallest: false,
                n_started: 0,
                first_start: None,
                last_host: None,
                replaced_on: BTreeMap::new(),
                size,
                charge,
                n_replaced: 0,
                credit: Resources::EMPTY,
                n_planned: 0,
                in_group: BTreeMap::new(),
                on_host: BTreeMap::new(),
                guarantee: None,
                held: BTreeSet::new(),
                has_no_room: false,
                is_done: false,
                outcome: EntryOutcome::default(),
            });
        }
        let with_peers =
            (spread.keys()).flat_map(|(framework, key)| self.totals.agents_of(framework, key));
        let with_replaced = (replaced.keys())
            .filter_map(|(framework, _, task)| Some(&self.cluster.task(framework, task)?.agent));
        let agents = with_peers.chain(with_replaced);
        for at in BTreeSet::from_iter(agents.filter_map(|agent| self.host_index(agent))) {
            let occupants = self.hosts[at].occupants();
            self.spend(occupants.len());
            for occupant in occupants {
                if let Some(item) = occupant
                    .tasks
                    .iter()
                    .find_map(|task| replaced.get(&(occupant.framework, occupant.role, *task)))
                {
                    items[*item].n_replaced += 1;
                    *items[*item].replaced_on.entry(at).or_default() += 1;
                    items[*item].credit.add(&quota_charge(&occupant.resources));
                } else if let Some(item) = occupant
                    .policy
                    .demand
                    .as_deref()
                    .and_then(|key| spread.get(&(occupant.framework, key)))
                {
                    *items[*item].on_host.entry(at).or_default() += 1;
                }
            }
        }
        items
    }

    /// Sets aside the entries that can never start, so that they influence no other decision. They
    /// count neither in the order, nor in the mix for packing, nor against the limit on work.
    pub(super) fn screen(&mut self, items: &mut [PlanningEntry<'a>]) {
        for item in items.iter_mut().filter(|it| it.has_more() && it.is_rival()) {
            if !self.would_fit(item, SearchScope::Any, |host| Resources::clone(&host.total)) {
                item.outcome.cause = Some(self.diagnose_misfit(item));
            } else if self
                .permanent
                .check_limits(item.role, &item.charge)
                .is_err()
            {
                let block = self.ledger.check_limits(item.role, &item.charge).err();
                item.outcome.cause = block.map(WaitCause::ExceedsQuota);
            }
            item.is_feasible = item.outcome.cause.is_none();
        }
        self.plan.work += self.work.take();
        self.division.has_rivals = self.allocator.share_policy().is_some()
            && has_several_clients(items.iter().filter(|item| item.is_rival()));

        let mut feasible: Vec<_> = (items.iter_mut().filter(|item| item.is_feasible))
            .map(|item| {
                (
                    self.shares
                        .dominant_resource(self.shares.amounts(&item.size)),
                    item,
                )
            })
            .collect();
        let mut smallest = BTreeMap::new();
        for ((resource, share), item) in &feasible {
            let least = smallest.entry(*resource).or_insert(*share);
            *least = *share.min(least);
            let waiting = &item.entry.waiting;
            for list in waiting
                .shapes
                .iter()
                .filter_map(|it| it.eligible.as_deref())
            {
                if self.agent_lists.len() < AGENT_LISTS_MAX
                    && waiting.needs_gpus()
                    && !self.agent_lists.iter().any(|it| std::ptr::eq(*it, list))
                {
                    self.agent_lists.push(list);
                }
            }
            self.waiting_sizes
                .extend(waiting.shapes.iter().map(|shape| {
                    (
                        TaskSize::of(&shape.resources),
                        waiting.count.min(UNITS_MAX) * shape.copies,
                    )
                }));
        }
        for ((resource, share), item) in &mut feasible {
            item.is_smallest = smallest.get(resource) == Some(share);
        }
    }
}
