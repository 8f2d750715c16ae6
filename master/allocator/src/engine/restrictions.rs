//! The planner's interface: restrictions on rounds, and direct grants.

use allotment_types::{AgentId, FrameworkId, Role, Timestamp};

use super::eligibility::{AllocationPhase, OfferCandidate};
use super::slab::SlabSlot;
use super::state::AllocatorState;
use super::sums::{ResourceKind, amount};
use crate::{Grant, Restrictions};

impl AllocatorState {
    pub(crate) fn restrict(&mut self, new: &Restrictions) {
        if self.restrictions == *new {
            return;
        }
        let old = std::mem::replace(&mut self.restrictions, new.clone());
        self.pending_changes.everything |= self.roles.any_quota()
            && (old.limits != new.limits
                || old.headroom != new.headroom
                || old.lend != new.lend
                || (new.lend && old.unlent != new.unlent)
                || (new.lend && old.non_borrowers != new.non_borrowers));
        for (id, withheld) in &old.agents {
            if new.agents.get(id) != Some(withheld)
                && let Some(agent) = self.agent(id)
            {
                self.on_resources_freed(agent);
            }
        }
    }

    /// The agent and client slots, if the client is eligible for offers from that agent.
    pub(crate) fn offerable(
        &self,
        framework: &FrameworkId,
        role: &Role,
        agent: &AgentId,
    ) -> Option<(SlabSlot, SlabSlot)> {
        let (agent, client) = (
            self.agent(agent)?,
            self.client(self.framework(framework)?, role)?,
        );
        let candidate =
            self.candidate(Timestamp::ZERO, AllocationPhase::FairShare, agent, client)?;
        let is_open =
            !self.paused && candidate.agent.active && self.accepts_offers(candidate.client);
        (is_open && self.check_agent(&candidate).is_ok()).then_some((agent, client))
    }

    pub(crate) fn grant_directly(&mut self, agent: &AgentId, grant: &Grant) -> bool {
        let Some((agent, client)) = self.offerable(&grant.framework, &grant.role, agent) else {
            return false;
        };
        if !self.agents[agent].free.resources.contains(&grant.resources) {
            return false;
        }
        let bundle = self.bundles.intern(&grant.resources);
        self.hold(agent, client, &bundle);
        self.reposition_client(client);
        true
    }

    /// The room under the role's limits for a kind, after the planner's reservations; `None` if
    /// there is no limit.
    pub(crate) fn limit_room(&self, role: SlabSlot, kind: ResourceKind) -> Option<u128> {
        if self.restrictions.limits.is_empty() {
            return self.roles.amount_below_limits(role, kind);
        }
        let rooms = self.roles.path(role).filter_map(|at| {
            let node = self.roles.node(at);
            let withheld = self.restrictions.limits.get(node.role.as_ref()?);
            let withheld = withheld.map_or(0, |all| amount(&self.scalars_of(all), kind));
            Some(node.own_room(kind)?.saturating_sub(withheld))
        });
        rooms.min()
    }

    /// The amount of a kind that this client may take without using the headroom for guarantees.
    pub(crate) fn spare_for(&self, candidate: &OfferCandidate<'_>, kind: ResourceKind) -> u128 {
        let Restrictions {
            headroom,
            lend,
            non_borrowers,
            unlent,
            ..
        } = &self.restrictions;
        let client = || {
            (
                self.frameworks[candidate.client.framework].id.clone(),
                candidate.role.clone(),
            )
        };
        let required = if *lend
            && candidate.phase == AllocationPhase::FairShare
            && !non_borrowers.contains(&client())
        {
            let owners = unlent.iter().filter_map(|role| self.roles.find(role));
            owners
                .map(|role| self.roles.node(role).unsatisfied(kind))
                .sum()
        } else {
            self.roles.required_headroom().get(kind)
        };
        let withheld = if required == 0 || headroom.is_empty() {
            0
        } else {
            amount(&self.scalars_of(headroom), kind)
        };
        self.available.get(kind).saturating_sub(required + withheld)
    }
}
