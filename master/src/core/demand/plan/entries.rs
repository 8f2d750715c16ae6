//! The entries of a plan: their sizes, their running tasks, and the order of their turns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use allotment_types::{FrameworkId, Resources, Role, Timestamp};

use super::{DemandPlanner, EntryOutcome, PlanningEntry, UNITS_MAX, WORK_MAX};
use crate::core::demand::{DemandEntry, quota_charge};

/// The place of a unit in the serving order: not a replacement, not below its guarantee, the
/// position by shares, and the start of its wait.
type Turn = (bool, bool, Vec<u128>, Timestamp);

/// The entries of one framework in one role.
struct EntryQueue {
    /// Indexes of the entries that may have units left, in the framework's order.
    entries: VecDeque<usize>,
    /// The turn of the first one, while it is among the candidates.
    turn: Option<Turn>,
    /// The top-level role, below which a planned unit changes shares and guarantees.
    root: Option<Role>,
}

impl<'a> DemandPlanner<'a> {
    pub(super) fn planning_entries(
        &self,
        entries: Vec<(&'a FrameworkId, &'a Role, &'a DemandEntry)>,
    ) -> Vec<PlanningEntry<'a>> {
        let mut seen = BTreeSet::new();
        let with_reservations: Vec<&Resources> = (self.hosts.iter())
            .filter(|host| host.summary.has_reservations && !self.ledger.quotas.is_empty())
            .map(|host| &host.total)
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

    /// Serves the units that `is_next` selects: replacements, then roles below their guarantee,
    /// then by share. Each framework's own order is kept.
    pub(super) fn serve_in_order(
        &mut self,
        items: &mut [PlanningEntry<'a>],
        is_next: impl Fn(&PlanningEntry<'a>) -> bool,
    ) {
        let mut by_client: BTreeMap<(&FrameworkId, &Role), VecDeque<usize>> = BTreeMap::new();
        for (at, item) in items.iter().enumerate() {
            let entries = by_client.entry((item.framework, item.role)).or_default();
            entries.push_back(at);
        }
        let queues = by_client
            .into_iter()
            .map(|((_, role), entries)| EntryQueue {
                entries,
                turn: None,
                root: role.path().next(),
            });
        let mut queues: Vec<EntryQueue> = queues.collect();
        let mut by_root: BTreeMap<Option<Role>, Vec<usize>> = BTreeMap::new();
        for (at, queue) in queues.iter().enumerate() {
            by_root.entry(queue.root.clone()).or_default().push(at);
        }
        let mut candidates: BTreeSet<(Turn, usize)> = BTreeSet::new();
        let mut changed = Vec::from_iter(0..queues.len());
        while self.work.get() < WORK_MAX {
            self.spend(changed.len());
            for at in changed {
                let queue = &mut queues[at];
                if let Some(turn) = queue.turn.take() {
                    candidates.remove(&(turn, at));
                }
                while (queue.entries.front().map(|first| &items[*first]))
                    .is_some_and(|item| item.is_done || !item.has_more() || !is_next(item))
                {
                    queue.entries.pop_front();
                }
                queue.turn = (queue.entries.front()).map(|first| self.turn_of(&items[*first]));
                candidates.extend(queue.turn.clone().map(|turn| (turn, at)));
            }
            let Some(&(_, next)) = candidates.first() else {
                return;
            };
            let item = &mut items[queues[next].entries[0]];
            let before = item.n_planned;
            self.serve(item, None);
            if item.n_planned == UNITS_MAX {
                self.budget.refuse(item);
            }
            changed = if item.n_planned == before {
                item.is_done = true;
                vec![next]
            } else {
                by_root[&queues[next].root].clone()
            };
        }
    }

    fn turn_of(&self, item: &PlanningEntry<'a>) -> Turn {
        (
            !item.is_replacement(),
            !self.ledger.is_below_guarantee(item.role),
            self.shares.position(item.framework, item.role),
            item.entry.since,
        )
    }
}
