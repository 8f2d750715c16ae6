//! The task sizes that clients are waiting for, either as reported or as inferred from ended tasks
//! and declines.

use std::sync::Arc;

use allotment_types::{Name, Role, Timestamp};

use super::accumulation::growing;
use super::books::Books;
use super::bundle::Bundle;
use super::clients::ClientState;
use super::slab::Slot;
use super::sums::{Kind, Kinds, Ratio, Scalars, Totals, holds};
use crate::{Amounts, Pending};

/// The maximum number of ended task sizes remembered per client.
const ENDED_MAX: usize = 4;

/// The size of a pending task.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SizeInfo {
    pub(crate) amounts: Amounts,
    /// The same without ports, which are counted and not measured.
    pub(crate) scalars: Box<Scalars>,
}

/// A shared task size.
pub(crate) type Size = Arc<SizeInfo>;

/// Builds a size from the amounts that a framework reported.
pub(crate) fn stated(amounts: &Amounts, kinds: &mut Kinds) -> Size {
    let mut amounts = amounts.clone();
    amounts.retain(|_, amount| !amount.is_zero());
    let mut scalars = amounts.clone();
    scalars.remove(&Name::PORTS);
    Arc::new(SizeInfo {
        scalars: kinds.numbered(&scalars).into(),
        amounts,
    })
}

/// Groups pending tasks by size, with the count of each. Empty sizes and zero counts are dropped.
pub(crate) fn pending(pending: &[Pending], kinds: &mut Kinds) -> Vec<(Size, u32)> {
    let mut sizes: Vec<(Size, u32)> = Vec::new();
    for Pending { bundle, count } in pending {
        let size = stated(bundle, kinds);
        if *count == 0 || size.amounts.is_empty() {
            continue;
        }
        match sizes.iter_mut().find(|(known, _)| *known == size) {
            Some((_, n)) => *n = n.saturating_add(*count),
            None => sizes.push((size, *count)),
        }
    }
    sizes
}

/// The task sizes inferred for a client that reports none.
#[derive(Debug, Default)]
pub(crate) struct Learned {
    /// The distinct sizes of its ended tasks, oldest first.
    ended: Vec<Size>,
    /// The size to try next while no task has ended: twice what it declined.
    next: Option<Size>,
    /// The number of consecutive accumulations that it declined.
    pub(crate) vain: u32,
}

impl Learned {
    pub(crate) const fn is_empty(&self) -> bool {
        self.ended.is_empty() && self.next.is_none()
    }

    /// The smallest ended task size that does not fit into any bundle the client recently declined.
    fn smallest(
        &self,
        now: Timestamp,
        returned: &[(Bundle, Timestamp)],
        totals: &Totals,
    ) -> Option<&Size> {
        let too_large = |size: &&Size| {
            let mut returned = returned.iter().filter(|(_, until)| now < *until);
            !returned.any(|(bundle, _)| holds(bundle.scalars(), &size.scalars))
        };
        let share = |size: &&Size| Ratio::dominant_of([&size.scalars, &[], &[]], totals, 1);
        self.ended.iter().filter(too_large).min_by_key(share)
    }
}

impl Books {
    /// The size of the task that the client would launch on the agent, if an accumulation may be
    /// started for it.
    pub(crate) fn waits_for(&self, now: Timestamp, client: Slot, agent: Slot) -> Option<&Size> {
        let wants = self.clients[client].wants.as_ref()?;
        if wants.cooling_until.is_some_and(|until| now < until) {
            return None;
        }
        let total = self.agents[agent].total.scalars();
        let fits = |size: &&Size| holds(total, &size.scalars);
        if let Some(asked) = &wants.demand {
            let more = asked.demand.hole && wants.kept.len() < asked.left as usize;
            return Some(&asked.size).filter(|size| more && fits(size));
        }
        if let Some(pending) = &wants.pending {
            let kept = |size: &Size| {
                let kept = wants
                    .kept
                    .iter()
                    .filter_map(|at| self.accumulation_size(*at));
                kept.filter(|other| *other == size).count()
            };
            let mut sizes = pending.iter();
            let first = sizes.find(|(size, n)| fits(&size) && kept(size) < *n as usize);
            return first.map(|(size, _)| size);
        }
        let tries = wants.learned.ended.is_empty();
        let needs = self.seems_to_need(now, wants);
        needs.filter(|size| fits(size) && (!tries || wants.kept.is_empty()))
    }

    /// The inferred task size of a client that reports none. `None` if there is no evidence.
    pub(crate) fn seems_to_need<'a>(
        &'a self,
        now: Timestamp,
        wants: &'a ClientState,
    ) -> Option<&'a Size> {
        let learned = &wants.learned;
        if wants.demand.is_some() || wants.pending.is_some() {
            None
        } else if learned.ended.is_empty() {
            learned.next.as_ref()
        } else {
            learned.smallest(now, &wants.returned, &self.totals)
        }
    }

    /// The pending tasks reported by active clients in the role's subtree, lowest share first.
    pub(crate) fn said_to_wait(&self, role: &Role) -> Vec<Pending> {
        let Some(slot) = self.roles.find(role) else {
            return Vec::new();
        };
        let below = |client: &Slot| {
            let mut path = self.roles.path(self.clients[*client].role);
            path.any(|at| at == slot)
        };
        let mut takers: Vec<Slot> = self.all_takers().filter(below).collect();
        takers.sort_by(|left, right| self.compare(*left, *right));
        let mut waiting = Vec::new();
        for client in takers {
            let Some(wants) = &self.clients[client].wants else {
                continue;
            };
            let tasks = |size: &Size, count| Pending {
                bundle: size.amounts.clone(),
                count,
            };
            match (&wants.demand, &wants.pending) {
                (Some(asked), _) => waiting.push(tasks(&asked.size, asked.left)),
                (None, pending) => {
                    let pending = pending.iter().flatten();
                    waiting.extend(pending.map(|(size, count)| tasks(size, *count)));
                }
            }
        }
        waiting
    }

    /// Learns a task size from the resources that an ended task released.
    pub(crate) fn learn_ended(&mut self, client: Slot, back: &Bundle) {
        let Some(wants) = &mut self.clients[client].wants else {
            return;
        };
        let scalars = back.scalars();
        let known = |size: &Size| *size.scalars == *scalars;
        let learned = &mut wants.learned;
        if scalars.is_empty() || learned.ended.iter().any(known) {
            return;
        }
        if learned.ended.len() == ENDED_MAX {
            learned.ended.remove(0);
        }
        learned.ended.push(size_of(scalars, &self.bundles.kinds));
        learned.next = None;
        self.list_waiting(client);
    }

    /// Learns from a declined offer. `was_kept` is true if the offer was an accumulation for this
    /// client.
    pub(crate) fn learn_declined(
        &mut self,
        now: Timestamp,
        agent: Slot,
        client: Slot,
        back: &Bundle,
        was_kept: bool,
    ) {
        let total = self.agents[agent].total.scalars();
        let Some(wants) = &mut self.clients[client].wants else {
            return;
        };
        let says = wants.demand.is_some() || wants.pending.is_some();
        let in_vain = if says || !wants.learned.ended.is_empty() {
            was_kept
        } else {
            let next = &mut wants.learned.next;
            let declined = back.scalars();
            let tried = next.as_ref().is_none_or(|next| {
                let known =
                    |(kind, _): &(Kind, u128)| super::sums::amount(&next.scalars, *kind) > 0;
                holds(declined, &next.scalars) || !declined.iter().all(known)
            });
            if tried {
                *next = twice(back.scalars(), total).map(|s| size_of(&s, &self.bundles.kinds));
            }
            was_kept && next.is_none()
        };
        if in_vain && wants.cooling_until.is_none_or(|until| until <= now) {
            let pause = growing(self.settings.hole_timeout, wants.learned.vain);
            wants.learned.vain += 1;
            wants.cooling_until = Some(now + pause);
            self.end_accumulations_of(client);
        }
        self.list_waiting(client);
    }

    /// Learns from a used offer. If `was_kept` is true, the offer fit just one task, so the
    /// client's allocation on the agent gives the task's size.
    pub(crate) fn learn_used(&mut self, agent: Slot, client: Slot, was_kept: bool) {
        let held = self.agents[agent].held_by(client).cloned();
        let Some(wants) = &mut self.clients[client].wants else {
            return;
        };
        wants.learned.vain = 0;
        if let Some(held) = held.filter(|_| was_kept && wants.learned.ended.is_empty()) {
            self.learn_ended(client, &held);
        }
    }
}

impl ClientState {
    /// Whether the client may be waiting to launch tasks of a known size.
    pub(crate) fn may_wait(&self) -> bool {
        match (&self.demand, &self.pending) {
            (Some(asked), _) => asked.demand.hole && !asked.size.amounts.is_empty(),
            (None, Some(pending)) => !pending.is_empty(),
            (None, None) => !self.learned.is_empty(),
        }
    }
}

fn size_of(scalars: &Scalars, kinds: &Kinds) -> Size {
    Arc::new(SizeInfo {
        amounts: kinds.named(scalars),
        scalars: scalars.into(),
    })
}

/// Doubles every amount, capped at half of the machine. `None` if that is no increase.
fn twice(declined: &Scalars, total: &Scalars) -> Option<Vec<(Kind, u128)>> {
    let half = |kind| super::sums::amount(total, kind) / 2;
    let next: Vec<(Kind, u128)> = declined
        .iter()
        .map(|(kind, amount)| (*kind, (2 * amount).min(half(*kind))))
        .filter(|(_, amount)| *amount > 0)
        .collect();
    (!holds(declined, &next)).then_some(next)
}
