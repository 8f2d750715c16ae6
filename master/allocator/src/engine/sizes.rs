//! The task sizes that clients are waiting for, either as reported or as inferred from ended tasks
//! and declines.

use std::sync::Arc;

use allotment_types::{ResourceName, Role, Timestamp};

use super::accumulation::exponential_backoff;
use super::bundle::InternedBundle;
use super::clients::ClientSubscription;
use super::slab::SlabSlot;
use super::state::AllocatorState;
use super::sums::{ClusterTotals, ResourceKind, ResourceKinds, Scalars, contains_amounts};
use crate::{Amounts, PendingTasks};

/// The maximum number of ended task sizes remembered per client.
const ENDED_MAX: usize = 4;

/// The size of a pending task.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TaskSizeInfo {
    pub(crate) amounts: Amounts,
    /// The scalar amounts. Ports are excluded, because they are ranges.
    pub(crate) scalars: Box<Scalars>,
}

/// A shared task size.
pub(crate) type SharedTaskSize = Arc<TaskSizeInfo>;

/// Builds a size from the amounts that a framework reported.
pub(crate) fn reported_size(amounts: &Amounts, kinds: &mut ResourceKinds) -> SharedTaskSize {
    let mut amounts = amounts.clone();
    amounts.retain(|_, amount| !amount.is_zero());
    let mut scalars = amounts.clone();
    scalars.remove(&ResourceName::PORTS);
    Arc::new(TaskSizeInfo {
        scalars: kinds.index_amounts(&scalars).into(),
        amounts,
    })
}

/// Groups pending tasks by size, with the count of each. Empty sizes and zero counts are dropped.
pub(crate) fn group_pending(
    pending: &[PendingTasks],
    kinds: &mut ResourceKinds,
) -> Vec<(SharedTaskSize, u32)> {
    let mut sizes: Vec<(SharedTaskSize, u32)> = Vec::new();
    for PendingTasks { bundle, count } in pending {
        let size = reported_size(bundle, kinds);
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
pub(crate) struct InferredSizes {
    /// The distinct sizes of its ended tasks, oldest first.
    ended: Vec<SharedTaskSize>,
    /// The size to try next while no task has ended: twice what it declined.
    next_guess: Option<SharedTaskSize>,
    /// The number of consecutive accumulations that it declined.
    pub(crate) n_declined_accumulations: u32,
}

impl InferredSizes {
    pub(crate) const fn is_empty(&self) -> bool {
        self.ended.is_empty() && self.next_guess.is_none()
    }

    /// The smallest ended task size that does not fit into any bundle the client recently declined.
    fn smallest(
        &self,
        now: Timestamp,
        declined_bundles: &[(InternedBundle, Timestamp)],
        totals: &ClusterTotals,
    ) -> Option<&SharedTaskSize> {
        let too_large = |size: &&SharedTaskSize| {
            let mut declined_bundles = declined_bundles.iter().filter(|(_, until)| now < *until);
            !declined_bundles.any(|(bundle, _)| contains_amounts(bundle.scalars(), &size.scalars))
        };
        let share = |size: &&SharedTaskSize| totals.dominant(&size.scalars, 1);
        self.ended.iter().filter(too_large).min_by_key(share)
    }
}

impl AllocatorState {
    /// The size of the task that the client would launch on the agent, if an accumulation may be
    /// started for it.
    pub(crate) fn awaited_size(
        &self,
        now: Timestamp,
        client: SlabSlot,
        agent: SlabSlot,
    ) -> Option<&SharedTaskSize> {
        let subscription = self.clients[client].subscription.as_ref()?;
        if subscription.cooldown_until.is_some_and(|until| now < until) {
            return None;
        }
        let total = self.agents[agent].total.scalars();
        let fits = |size: &&SharedTaskSize| contains_amounts(total, &size.scalars);
        if let Some(demand) = &subscription.demand {
            let may_accumulate = demand.demand.hole
                && subscription.accumulation_agents.len() < demand.remaining as usize;
            return Some(&demand.size).filter(|size| may_accumulate && fits(size));
        }
        if let Some(pending) = &subscription.pending {
            let accumulated = |size: &SharedTaskSize| {
                let accumulated = subscription
                    .accumulation_agents
                    .iter()
                    .filter_map(|at| self.accumulation_size(*at));
                accumulated.filter(|other| *other == size).count()
            };
            let mut sizes = pending.iter();
            let first = sizes.find(|(size, n)| fits(&size) && accumulated(size) < *n as usize);
            return first.map(|(size, _)| size);
        }
        let is_guessing = subscription.inferred_sizes.ended.is_empty();
        let needs = self.inferred_size(now, subscription);
        needs.filter(|size| {
            fits(size) && (!is_guessing || subscription.accumulation_agents.is_empty())
        })
    }

    /// The inferred task size of a client that reports none. `None` if there is no evidence.
    pub(crate) fn inferred_size<'a>(
        &'a self,
        now: Timestamp,
        subscription: &'a ClientSubscription,
    ) -> Option<&'a SharedTaskSize> {
        let inferred = &subscription.inferred_sizes;
        if subscription.demand.is_some() || subscription.pending.is_some() {
            None
        } else if inferred.ended.is_empty() {
            inferred.next_guess.as_ref()
        } else {
            inferred.smallest(now, &subscription.declined, &self.totals)
        }
    }

    /// The pending tasks reported by active clients in the role's subtree, lowest share first.
    pub(crate) fn reported_pending(&self, role: &Role) -> Vec<PendingTasks> {
        let Some(slot) = self.roles.find(role) else {
            return Vec::new();
        };
        let below = |client: &SlabSlot| {
            let mut path = self.roles.path(self.clients[*client].role);
            path.any(|at| at == slot)
        };
        let mut clients: Vec<SlabSlot> = self.all_active_clients().filter(below).collect();
        clients.sort_by(|left, right| self.compare_clients(*left, *right));
        let mut waiting = Vec::new();
        for client in clients {
            let Some(subscription) = &self.clients[client].subscription else {
                continue;
            };
            let tasks = |size: &SharedTaskSize, count| PendingTasks {
                bundle: size.amounts.clone(),
                count,
            };
            match (&subscription.demand, &subscription.pending) {
                (Some(demand), _) => waiting.push(tasks(&demand.size, demand.remaining)),
                (None, pending) => {
                    let pending = pending.iter().flatten();
                    waiting.extend(pending.map(|(size, count)| tasks(size, *count)));
                }
            }
        }
        waiting
    }

    /// Learns a task size from the resources that an ended task released.
    pub(crate) fn learn_ended(&mut self, client: SlabSlot, released: &InternedBundle) {
        let Some(subscription) = &mut self.clients[client].subscription else {
            return;
        };
        let scalars = released.scalars();
        let known = |size: &SharedTaskSize| *size.scalars == *scalars;
        let inferred = &mut subscription.inferred_sizes;
        if scalars.is_empty() || inferred.ended.iter().any(known) {
            return;
        }
        if inferred.ended.len() == ENDED_MAX {
            inferred.ended.remove(0);
        }
        inferred.ended.push(size_of(scalars, &self.bundles.kinds));
        inferred.next_guess = None;
        self.update_waiting(client);
    }

    /// Learns from a declined offer. `was_accumulated` is true if the offer was an accumulation for
    /// this client.
    pub(crate) fn learn_declined(
        &mut self,
        now: Timestamp,
        agent: SlabSlot,
        client: SlabSlot,
        released: &InternedBundle,
        was_accumulated: bool,
    ) {
        let total = self.agents[agent].total.scalars();
        let Some(subscription) = &mut self.clients[client].subscription else {
            return;
        };
        let reports_sizes = subscription.demand.is_some() || subscription.pending.is_some();
        let wasted = if reports_sizes || !subscription.inferred_sizes.ended.is_empty() {
            was_accumulated
        } else {
            let next = &mut subscription.inferred_sizes.next_guess;
            let declined = released.scalars();
            let guess_was_offered = next.as_ref().is_none_or(|next| {
                let known = |(kind, _): &(ResourceKind, u128)| {
                    super::sums::amount(&next.scalars, *kind) > 0
                };
                contains_amounts(declined, &next.scalars) || !declined.iter().all(known)
            });
            if guess_was_offered {
                *next =
                    doubled(released.scalars(), total).map(|s| size_of(&s, &self.bundles.kinds));
            }
            was_accumulated && next.is_none()
        };
        if wasted && subscription.cooldown_until.is_none_or(|until| until <= now) {
            let cooldown = exponential_backoff(
                self.settings.hole_timeout,
                subscription.inferred_sizes.n_declined_accumulations,
            );
            subscription.inferred_sizes.n_declined_accumulations += 1;
            subscription.cooldown_until = Some(now + cooldown);
            self.end_accumulations_of(client);
        }
        self.update_waiting(client);
    }

    /// Learns from a used offer. If `was_accumulated` is true, the offer fit just one task, so the
    /// client's allocation on the agent gives the task's size.
    pub(crate) fn learn_used(&mut self, agent: SlabSlot, client: SlabSlot, was_accumulated: bool) {
        let held = self.agents[agent].held_by(client).cloned();
        let Some(subscription) = &mut self.clients[client].subscription else {
            return;
        };
        subscription.inferred_sizes.n_declined_accumulations = 0;
        if let Some(held) =
            held.filter(|_| was_accumulated && subscription.inferred_sizes.ended.is_empty())
        {
            self.learn_ended(client, &held);
        }
    }
}

impl ClientSubscription {
    /// Whether the client may be waiting to launch tasks of a known size.
    pub(crate) fn may_wait(&self) -> bool {
        match (&self.demand, &self.pending) {
            (Some(demand), _) => demand.demand.hole && !demand.size.amounts.is_empty(),
            (None, Some(pending)) => !pending.is_empty(),
            (None, None) => !self.inferred_sizes.is_empty(),
        }
    }
}

fn size_of(scalars: &Scalars, kinds: &ResourceKinds) -> SharedTaskSize {
    Arc::new(TaskSizeInfo {
        amounts: kinds.named_amounts(scalars),
        scalars: scalars.into(),
    })
}

/// Doubles every amount, capped at half of the machine. `None` if that is no increase.
fn doubled(declined: &Scalars, total: &Scalars) -> Option<Vec<(ResourceKind, u128)>> {
    let half = |kind| super::sums::amount(total, kind) / 2;
    let next: Vec<(ResourceKind, u128)> = declined
        .iter()
        .map(|(kind, amount)| (*kind, (2 * amount).min(half(*kind))))
        .filter(|(_, amount)| *amount > 0)
        .collect();
    (!contains_amounts(declined, &next)).then_some(next)
}
