//! Holds whose room becomes free while the planner pauses.
//!
//! A large plan is followed by a pause, and held room would stay idle until its end. The last plan
//! has already set the room and its quota aside, so the hold is offered without another one.
//!
//! On a large cluster, most room is freed and offered during a pause. A service's replacement or
//! restart takes such room on any agent, because a plan would put it ahead of every share.

use std::collections::BTreeSet;

use allotment_allocator::Allocation;
use allotment_types::{AgentId, Resources};

use super::devices::without_devices;
use super::{ClusterDemand, DemandHold, HoldStage, PlanningView, quota_charge};
use crate::internal::core::agents::gpus::gpus_of;

/// A hold is compared with at most this many allocations of a round.
const ALLOCATIONS_EXAMINED_MAX: usize = 16;

impl DemandHold {
    /// A ready hold qualifies too, because the offer that obstructs it is likely to be accepted.
    const fn may_take_any_room(&self) -> bool {
        (self.is_replacement || self.is_restart)
            && matches!(self.stage, HoldStage::Waiting | HoldStage::Ready)
            && self.claims.len() == 1
            && !self.preempted
            && !self.has_asked
    }
}

impl ClusterDemand {
    /// Lets the next round review the holds on an agent.
    pub(in crate::internal::core) fn on_room_freed(&mut self, agent: &AgentId) {
        if self.summary.is_large() && !self.holds.is_empty() {
            self.freed.insert(agent.clone());
        }
    }

    /// Makes the holds ready whose room is free, and returns their indexes.
    pub(in crate::internal::core) fn ready_free_holds(
        &mut self,
        view: PlanningView<'_>,
    ) -> BTreeSet<usize> {
        let (mut ready, freed) = (BTreeSet::new(), std::mem::take(&mut self.freed));
        for at in 0..self.holds.len() {
            let hold = &self.holds[at];
            if self.summary.is_large()
                && hold.stage == HoldStage::Waiting
                && !withheld_room(hold).any(|(agent, _)| freed.contains(agent))
            {
                continue;
            }
            let Some(agent) = self.free_room_of(view, at) else {
                continue;
            };
            if !self.has_unit_for(&self.holds[at], &ready) {
                continue;
            }
            self.make_ready(at, agent);
            ready.insert(at);
        }
        ready
    }

    /// Moves the holds of replacements and restarts to room that a round has allocated during a
    /// pause. Returns their indexes, and the allocations that the caller must give back for them.
    pub(in crate::internal::core) fn divert_to_services(
        &mut self,
        view: PlanningView<'_>,
        allocations: &mut Vec<Allocation>,
    ) -> (BTreeSet<usize>, Vec<Allocation>) {
        let (mut ready, mut diverted) = (BTreeSet::new(), Vec::new());
        if !self.summary.is_large() || self.planned_at == view.cluster.now {
            return (ready, diverted);
        }
        for at in 0..self.holds.len() {
            let hold = &self.holds[at];
            if !hold.may_take_any_room() {
                continue;
            }
            let found = (allocations
                .iter()
                .take(ALLOCATIONS_EXAMINED_MAX)
                .enumerate())
            .find_map(|(index, it)| Some((index, self.claim_in(view, hold, it)?)));
            let can_start = || {
                self.has_unit_for(hold, &ready) && !hold.exceeds_limit(view.shares, view.allocator)
            };
            if let Some((index, claim)) = found.filter(|_| can_start()) {
                let allocation = allocations.remove(index);
                self.make_ready(at, allocation.agent.clone());
                self.holds[at].claims[0].resources = claim;
                ready.insert(at);
                diverted.push(allocation);
            }
        }
        (ready, diverted)
    }

    /// The part of an allocation that serves the hold as well as its own room. Every case that needs
    /// a comparison of agents is left to the next plan.
    fn claim_in(
        &self,
        view: PlanningView<'_>,
        hold: &DemandHold,
        allocation: &Allocation,
    ) -> Option<Resources> {
        let (id, held) = (&hold.entry, hold.claims.first()?);
        let (entry, agent) = (self.entry(id)?, view.cluster.agents.get(&allocation.agent)?);
        let shape = entry.waiting.shapes.get(held.shape)?;
        let claim = shape.claim_from(&allocation.resources, &id.role)?;
        let is_in_same_group = shape.eligible.as_ref().is_none_or(|eligible| {
            let group = eligible.group_of.get(&agent.id);
            group.is_some() && group == eligible.group_of.get(&held.agent)
        });
        let has_peer = || {
            let mut keys = (agent.tasks.iter())
                .filter(|(framework, _)| *framework == id.framework)
                .filter_map(|(framework, task)| view.cluster.task(framework, task)?.policy.as_ref())
                .filter_map(|policy| policy.demand.as_deref());
            let mut claims =
                (self.holds.iter().filter(|it| it.entry == *id)).flat_map(withheld_room);
            keys.any(|key| *key == *id.key) || claims.any(|(claimed, _)| *claimed == agent.id)
        };
        let suits = is_in_same_group
            && gpus_of(&agent.total).is_zero()
            && quota_charge(&claim) == quota_charge(&held.resources)
            && agent.maintenance.unavailability.is_none()
            && !entry.declined.contains_key(&agent.id)
            && view.allocator.may_offer(&id.framework, &id.role, &agent.id)
            && !(entry.waiting.spread && has_peer());
        suits.then_some(claim)
    }

    /// Stops withholding the hold's room and quota, and puts its first claim on `agent`.
    fn make_ready(&mut self, at: usize, agent: AgentId) {
        let before = self.holds[at].clone();
        self.release_agents(&before);
        for role in before.entry.role.path() {
            if let Some(withheld) = self.restrictions.limits.get_mut(&role) {
                (before.claims.iter())
                    .for_each(|it| withheld.subtract(&quota_charge(&it.resources)));
            }
        }
        let hold = &mut self.holds[at];
        hold.claims[0].agent = agent;
        hold.alternates.clear();
        hold.stage = HoldStage::Ready;
    }

    /// The agent for the first claim of a hold, if the room of all its claims is free.
    fn free_room_of(&self, view: PlanningView<'_>, at: usize) -> Option<AgentId> {
        let hold = &self.holds[at];
        let (first, others) = hold.claims.split_first()?;
        if hold.is_transient || !matches!(hold.stage, HoldStage::Waiting | HoldStage::Ready) {
            return None;
        }
        let is_free = |agent: &AgentId, claim: &Resources| {
            let free = view.allocator.free(agent);
            // Only a plan knows which devices are free, so a claim that names some never passes.
            free.contains(claim) && free.minus(&self.claimed_before(at, agent)).contains(claim)
        };
        let mut agents = std::iter::once(&first.agent).chain(&hold.alternates);
        let agent = agents.find(|agent| is_free(agent, &first.resources))?;
        (others.iter())
            .all(|claim| is_free(&claim.agent, &claim.resources))
            .then(|| agent.clone())
    }

    /// The room on an agent that goes to others first: kept room, and that of earlier holds.
    fn claimed_before(&self, at: usize, agent: &AgentId) -> Resources {
        let own = &self.holds[at];
        let kept = (self.kept.iter())
            .filter(|room| room.agent == *agent && room.entry != own.entry)
            .map(|room| &room.resources);
        let earlier = (self.holds[..at].iter())
            .filter(|hold| !matches!(hold.stage, HoldStage::Offered(_)))
            .flat_map(withheld_room)
            .filter_map(|(held, resources)| (held == agent).then_some(resources));
        (kept.chain(earlier)).fold(Resources::EMPTY, |sum, room| sum.plus(room))
    }

    /// Whether the hold's entry has a unit that can start, besides those with an offer and those of
    /// the `ready` holds.
    fn has_unit_for(&self, hold: &DemandHold, ready: &BTreeSet<usize>) -> bool {
        let served = self.holds.iter().enumerate().filter(|(at, other)| {
            (matches!(other.stage, HoldStage::Offered(_)) || ready.contains(at))
                && other.entry == hold.entry
        });
        let n_served = served.count();
        (self.entry(&hold.entry))
            .is_some_and(|it| it.waiting.count.min(it.waiting.startable) as usize > n_served)
    }

    /// Stops withholding the room of a hold that is not offered.
    pub(super) fn release_agents(&mut self, hold: &DemandHold) {
        for (agent, resources) in withheld_room(hold) {
            self.on_room_freed(agent);
            if let Some(withheld) = self.restrictions.agents.get_mut(agent) {
                withheld.subtract(&without_devices(resources));
                if withheld.is_empty() {
                    self.restrictions.agents.remove(agent);
                }
            }
        }
    }
}

/// The claims of a hold, and its first claim once more on each alternate agent.
fn withheld_room(hold: &DemandHold) -> impl Iterator<Item = (&AgentId, &Resources)> {
    let claims = (hold.claims.iter()).map(|claim| (&claim.agent, &claim.resources));
    let alternates = (hold.claims.first().into_iter())
        .flat_map(|claim| (hold.alternates.iter()).map(|agent| (agent, &claim.resources)));
    claims.chain(alternates)
}
