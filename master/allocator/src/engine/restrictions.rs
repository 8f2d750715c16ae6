//! The planner's interface: restrictions on rounds, and direct grants.

use allotment_types::{AgentId, FrameworkId, Role, Timestamp};

use super::books::Books;
use super::eligible::{Case, Phase};
use super::slab::Slot;
use super::sums::{Kind, amount};
use crate::{Grant, Restrictions};

impl Books {
    pub(crate) fn restrict(&mut self, new: &Restrictions) {
        if self.restrictions == *new {
            return;
        }
        let old = std::mem::replace(&mut self.restrictions, new.clone());
        self.news.everything |= self.roles.any_quota()
            && (old.limits != new.limits
                || old.headroom != new.headroom
                || old.lend != new.lend
                || (new.lend && old.unlent != new.unlent)
                || (new.lend && old.non_borrowers != new.non_borrowers));
        for (id, withheld) in &old.agents {
            if new.agents.get(id) != Some(withheld)
                && let Some(agent) = self.agent(id)
            {
                self.more_is_free(agent);
            }
        }
    }

    /// The agent and client slots, if the client is eligible for offers from that agent.
    pub(crate) fn offerable(
        &self,
        framework: &FrameworkId,
        role: &Role,
        agent: &AgentId,
    ) -> Option<(Slot, Slot)> {
        let (agent, client) = (
            self.agent(agent)?,
            self.client(self.framework(framework)?, role)?,
        );
        let case = self.case(Timestamp::ZERO, Phase::FairShare, agent, client)?;
        let is_open = !self.paused && case.agent.active && self.takes_offers(case.client);
        (is_open && self.is_for(&case).is_ok()).then_some((agent, client))
    }

    pub(crate) fn grant_directly(&mut self, agent: &AgentId, grant: &Grant) -> bool {
        let Some((agent, client)) = self.offerable(&grant.framework, &grant.role, agent) else {
            return false;
        };
        if !self.agents[agent].free.resources.contains(&grant.resources) {
            return false;
        }
        let what = self.bundles.keep(&grant.resources);
        self.hold(agent, client, &what);
        self.place(client);
        true
    }

    /// The room under the role's limits for a kind, after the planner's reservations; `None` if
    /// there is no limit.
    pub(crate) fn limit_room(&self, role: Slot, kind: Kind) -> Option<u128> {
        if self.restrictions.limits.is_empty() {
            return self.roles.room(role, kind);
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
    pub(crate) fn spare_for(&self, case: &Case<'_>, kind: Kind) -> u128 {
        let Restrictions {
            headroom,
            lend,
            non_borrowers,
            unlent,
            ..
        } = &self.restrictions;
        let client = || {
            (
                self.frameworks[case.client.framework].id.clone(),
                case.role.clone(),
            )
        };
        let required =
            if *lend && case.phase == Phase::FairShare && !non_borrowers.contains(&client()) {
                let owners = unlent.iter().filter_map(|role| self.roles.find(role));
                owners
                    .map(|role| self.roles.node(role).unsatisfied(kind))
                    .sum()
            } else {
                self.roles.required().get(kind)
            };
        let withheld = if required == 0 || headroom.is_empty() {
            0
        } else {
            amount(&self.scalars_of(headroom), kind)
        };
        self.available.get(kind).saturating_sub(required + withheld)
    }
}
