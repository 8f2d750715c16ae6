//! Holds whose room becomes free while the planner pauses.
//!
//! A large plan is followed by a pause, and held room would stay idle until its end. The last plan
//! has already set the room and its quota aside, so the hold is offered without another one.

use std::collections::BTreeSet;

use allotment_types::{AgentId, Resources};

use super::devices::without_devices;
use super::{ClusterDemand, DemandHold, HoldStage, PlanningView, quota_charge};

impl ClusterDemand {
    /// Makes the holds ready whose room is free, and returns their indexes.
    pub(in crate::core) fn ready_free_holds(&mut self, view: PlanningView<'_>) -> BTreeSet<usize> {
        let mut ready = BTreeSet::new();
        for at in 0..self.holds.len() {
            let Some(agent) = self.free_room_of(view, at) else {
                continue;
            };
            if !self.has_unit_for(&self.holds[at], &ready) {
                continue;
            }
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
            ready.insert(at);
        }
        ready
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
