//! Explains why nothing was offered, by applying the eligibility rules again and reporting the
//! result.

use std::collections::BTreeMap;

use allotment_types::{AgentId, Fixed, FrameworkId, ResourceName, Resources, Role, Timestamp};

use super::agents::AllocatorAgent;
use super::bundle::is_unreserved;
use super::eligibility::{
    AllocationPhase, EligibleResources, Ineligible, OfferCandidate, QuotaCut, divisible_amount,
    may_use_lot,
};
use super::order::ChildFilter;
use super::policy::AllocationPolicy;
use super::ranking::ranker;
use super::roles::{ROOT, WalkControl};
use super::slab::SlabSlot;
use super::state::AllocatorState;
use super::sums::{ResourceKind, ShareRatio, amount, fixed};
use crate::{
    AgentReport, Amounts, ClientReport, LimitUsage, OfferEligibility, RoleReport, Unoffered,
};

/// The maximum number of frameworks listed in an agent report. The next constant limits the roles
/// in a role report.
const REPORTED_CLIENTS_MAX: usize = 100;
const REPORTED_ROLES_MAX: usize = 10;

/// How many checks a client passed on an agent. The reason with the highest value is reported.
type ReasonDepth = u8;

impl AllocatorState {
    pub(crate) fn explain(
        &self,
        now: Timestamp,
        framework: &FrameworkId,
        policy: &impl AllocationPolicy,
    ) -> Vec<Unoffered> {
        let known = self.framework(framework);
        let Some(slot) = known.filter(|slot| self.frameworks[*slot].active) else {
            return vec![Unoffered::Inactive];
        };
        if self.paused {
            return vec![Unoffered::Paused];
        }
        let mut reasons = Vec::new();
        let mut active_clients = Vec::new();
        for (role, client) in &self.frameworks[slot].clients {
            let state = &self.clients[*client];
            let Some(subscription) = &state.subscription else {
                continue;
            };
            let role = role.clone();
            if subscription.suppressed {
                reasons.push(Unoffered::Suppressed { role });
            } else if !self.accepts_offers(state) {
                reasons.push(Unoffered::DemandMet { role });
            } else {
                active_clients.push(*client);
            }
        }
        if active_clients.is_empty() {
            return reasons;
        }
        if self.agents.is_empty() {
            reasons.push(Unoffered::NoAgents);
            return reasons;
        }
        let mut with_shortfall: Vec<(ShareRatio, Unoffered)> = Vec::new();
        for (agent, _) in self.agents.iter() {
            let explanations = active_clients
                .iter()
                .map(|client| self.explain_client(now, agent, *client, policy));
            let Some((_, shortfall, reason)) = explanations.max_by_key(|(depth, _, _)| *depth)
            else {
                continue;
            };
            match shortfall {
                Some(shortfall) => with_shortfall.push((shortfall, reason)),
                None => reasons.push(reason),
            }
        }
        with_shortfall.sort_by_key(|(shortfall, _)| *shortfall);
        reasons.extend(with_shortfall.into_iter().map(|(_, reason)| reason));
        reasons
    }

    /// Explains one client on one agent. Returns how far it got, its demand shortfall if any, and
    /// the reason.
    fn explain_client(
        &self,
        now: Timestamp,
        slot: SlabSlot,
        client: SlabSlot,
        policy: &impl AllocationPolicy,
    ) -> (ReasonDepth, Option<ShareRatio>, Unoffered) {
        let agent = &self.agents[slot];
        let id = || agent.id.clone();
        if !agent.active {
            return (0, None, Unoffered::AgentInactive { agent: id() });
        }
        if agent.free.is_empty() {
            return (1, None, Unoffered::NothingFree { agent: id() });
        }
        let Some(candidate) = self.candidate(now, AllocationPhase::FairShare, slot, client) else {
            return (0, None, Unoffered::Inactive);
        };
        let role = || candidate.role.clone();
        let free = || agent.free.resources.clone();
        let (depth, reason) = match self.eligible_resources(&candidate, &mut QuotaCut::default()) {
            Ok(offer) => (20, self.explain_order(&candidate, &offer, policy)),
            Err(Ineligible::Constraints) => {
                let failing = candidate.subscription.constraints.as_ref();
                let failing = failing.and_then(|c| c.constraints.failing(agent.properties()));
                let reason = Unoffered::Constraint {
                    agent: id(),
                    role: role(),
                    failing: failing.unwrap_or_default(),
                };
                (2, reason)
            }
            Err(Ineligible::Gpus) => (3, Unoffered::Gpus { agent: id() }),
            Err(Ineligible::Region) => {
                let domain = agent.metadata.domain.as_ref();
                let region = domain
                    .map(|domain| domain.region.clone())
                    .unwrap_or_default();
                (
                    4,
                    Unoffered::Region {
                        agent: id(),
                        region,
                    },
                )
            }
            Err(Ineligible::NoUsableLots) => (5, explain_unusable_lots(&candidate)),
            Err(Ineligible::Limit) => (7, self.explain_limit(&candidate)),
            Err(Ineligible::Headroom) => (8, self.explain_headroom(&candidate)),
            Err(Ineligible::HeldForOther) => (9, self.explain_accumulation(slot, agent)),
            Err(Ineligible::Demand | Ineligible::OwnAccumulationIncomplete) => {
                let requested = candidate
                    .subscription
                    .demand
                    .as_ref()
                    .map(|requested| &requested.size);
                if let Some(size) = requested.or_else(|| self.accumulation_size(slot)) {
                    let reason = Unoffered::Demand {
                        agent: id(),
                        role: role(),
                        missing: self.shortfall(&candidate, &size.amounts),
                    };
                    return (
                        10,
                        Some(self.shortfall_ratio(&candidate, &size.amounts)),
                        reason,
                    );
                }
                (10, Unoffered::NothingFree { agent: id() })
            }
            Err(Ineligible::TooSmall | Ineligible::NotGuaranteed) => {
                let reason = Unoffered::TooSmall {
                    agent: id(),
                    free: free(),
                };
                (11, reason)
            }
            Err(Ineligible::Filtered(until)) => {
                let reason = Unoffered::Filtered {
                    agent: id(),
                    role: role(),
                    free: free(),
                    until,
                };
                (12, reason)
            }
        };
        (depth, None, reason)
    }

    /// Explains an eligible client: either another framework comes first, or the next round
    /// decides.
    fn explain_order(
        &self,
        candidate: &OfferCandidate<'_>,
        offer: &EligibleResources,
        policy: &impl AllocationPolicy,
    ) -> Unoffered {
        let (agent, role) = (candidate.agent.id.clone(), candidate.role.clone());
        let until = |client: SlabSlot, offer: &EligibleResources| {
            self.deprioritised_for_offer(candidate.now, candidate.agent_slot, client, offer)
        };
        let eligible = |client: SlabSlot| -> Option<EligibleResources> {
            let other = self.candidate(
                candidate.now,
                AllocationPhase::FairShare,
                candidate.agent_slot,
                client,
            )?;
            self.eligible_resources(&other, &mut QuotaCut::default())
                .ok()
        };
        let first_in_good_standing = policy.first(self, |client| {
            eligible(client).is_some_and(|offer| until(client, &offer).is_none())
        });
        let deprioritised_until =
            until(candidate.client_slot, offer).filter(|_| first_in_good_standing.is_some());
        let first = first_in_good_standing
            .or_else(|| policy.first(self, |client| eligible(client).is_some()));
        let framework = candidate.client.framework;
        let Some(first) = first.filter(|c| self.clients[*c].framework != framework) else {
            return Unoffered::Next { agent, role };
        };
        let other = &self.clients[first];
        let against = self.frameworks[other.framework].id.clone();
        if let Some(until) = deprioritised_until {
            return Unoffered::Aside {
                agent,
                role,
                until,
                against,
            };
        }
        // Clients in the same role are compared by their own shares, others by their roles' shares.
        let (share, their_share) = if other.role == candidate.client.role {
            let share = |client: &super::clients::AllocatorClient| client.held.share(&self.totals);
            (share(candidate.client), share(other))
        } else {
            let share = |role: SlabSlot| self.roles.node(role).held.share(&self.totals);
            (share(candidate.client.role), share(other.role))
        };
        Unoffered::Behind {
            agent,
            role,
            share,
            against,
            their_share,
        }
    }

    /// The limit with the least room.
    fn explain_limit(&self, candidate: &OfferCandidate<'_>) -> Unoffered {
        let usages = self.limit_usages(candidate.client.role);
        let free = candidate.agent.free.unreserved();
        let of_free = |usage: &LimitUsage| {
            let kind = self.bundles.kinds.find(&usage.name);
            kind.is_some_and(|kind| amount(free, kind) > 0)
        };
        let tightest = usages
            .into_iter()
            .filter(of_free)
            .min_by_key(|usage| usage.limit.saturating_sub(usage.consumed));
        match tightest {
            Some(usage) => Unoffered::Limit {
                agent: candidate.agent.id.clone(),
                role: candidate.role.clone(),
                limited: usage.role,
                name: usage.name,
                limit: usage.limit,
                consumed: usage.consumed,
            },
            None => Unoffered::NothingFree {
                agent: candidate.agent.id.clone(),
            },
        }
    }

    /// The usage of every limit of the role and its ancestors.
    fn limit_usages(&self, role: SlabSlot) -> Vec<LimitUsage> {
        let mut usages = Vec::new();
        for at in self.roles.path(role) {
            let node = self.roles.node(at);
            let Some(role) = &node.role else {
                continue;
            };
            for (kind, limit) in node.limits() {
                if let Some(name) = self.bundles.kinds.name(*kind) {
                    usages.push(LimitUsage {
                        role: role.clone(),
                        name: name.clone(),
                        limit: fixed(*limit),
                        consumed: fixed(node.consumed.get(*kind)),
                    });
                }
            }
        }
        usages
    }

    /// Explains a rejection by headroom, naming the scarcest resource and the role with the largest
    /// unsatisfied guarantee.
    fn explain_headroom(&self, candidate: &OfferCandidate<'_>) -> Unoffered {
        let agent = candidate.agent.id.clone();
        let free = candidate.agent.free.unreserved().iter();
        let scarcest = free
            .map(|(kind, _)| *kind)
            .filter(|kind| self.roles.required_headroom().get(*kind) > 0)
            .min_by_key(|kind| self.spare(*kind));
        let Some((kind, name)) = scarcest.and_then(|k| Some((k, self.bundles.kinds.name(k)?)))
        else {
            return Unoffered::NothingFree { agent };
        };
        Unoffered::Headroom {
            agent,
            role: candidate.role.clone(),
            name: name.clone(),
            available: fixed(self.available.get(kind)),
            required: fixed(self.roles.required_headroom().get(kind)),
            guaranteed: self
                .role_with_largest_unmet_guarantee(kind)
                .unwrap_or_else(|| candidate.role.clone()),
        }
    }

    fn role_with_largest_unmet_guarantee(&self, kind: ResourceKind) -> Option<Role> {
        let nodes = self.roles.nodes.iter();
        let guaranteed = nodes.filter(|(_, node)| !node.guarantees().is_empty());
        guaranteed
            .max_by_key(|(_, node)| node.unsatisfied(kind))
            .and_then(|(_, node)| node.role.clone())
    }

    fn explain_accumulation(&self, slot: SlabSlot, agent: &AllocatorAgent) -> Unoffered {
        match self.accumulation_on(slot).map(|held| held.accumulation) {
            Some(accumulation) => Unoffered::HoleKept {
                agent: accumulation.agent,
                framework: accumulation.framework,
                until: accumulation.until,
            },
            None => Unoffered::NothingFree {
                agent: agent.id.clone(),
            },
        }
    }

    /// The largest missing fraction of any resource in the bundle.
    fn shortfall_ratio(&self, candidate: &OfferCandidate<'_>, bundle: &Amounts) -> ShareRatio {
        let free = self.accumulable_part(candidate, &candidate.agent.free.resources);
        let parts = bundle.iter().map(|(name, amount)| {
            let wanted = u128::from(amount.thousandths());
            let missing = wanted.saturating_sub(divisible_amount(&free, name));
            ShareRatio::new(missing, wanted.max(1), 1)
        });
        parts.max().unwrap_or(ShareRatio::ZERO)
    }

    /// The amounts missing on the agent for one bundle.
    fn shortfall(&self, candidate: &OfferCandidate<'_>, bundle: &Amounts) -> Amounts {
        let free = candidate
            .agent
            .free
            .resources
            .filter(|_, lot| may_use_lot(lot, candidate));
        let wanted = bundle.iter();
        wanted
            .map(|(name, amount)| {
                let available = divisible_amount(&free, name);
                let missing = u128::from(amount.thousandths()).saturating_sub(available);
                (name.clone(), fixed(missing))
            })
            .filter(|(_, missing): &(ResourceName, Fixed)| !missing.is_zero())
            .collect()
    }
}

/// Explains why the client may use none of the free lots: they are reserved for other roles or need
/// a capability.
fn explain_unusable_lots(candidate: &OfferCandidate<'_>) -> Unoffered {
    let agent = candidate.agent.id.clone();
    let free: &Resources = &candidate.agent.free.resources;
    let mut owners: BTreeMap<&Role, usize> = BTreeMap::new();
    for (_, lot, _) in free.iter() {
        if let Some(owner) = lot.reserved_for()
            && !lot.is_open_to(candidate.role)
        {
            *owners.entry(owner).or_default() += 1;
        }
    }
    if let Some((owner, _)) = owners.into_iter().max_by_key(|(_, n)| *n) {
        return Unoffered::Reserved {
            agent,
            role: candidate.role.clone(),
            owner: owner.clone(),
            free: free.clone(),
        };
    }
    let revocable = free
        .iter()
        .any(|(_, lot, _)| lot.is_revocable() && is_unreserved_lot(lot));
    Unoffered::Capability {
        agent,
        capability: if revocable && !candidate.capabilities.revocable {
            "REVOCABLE_RESOURCES"
        } else {
            "RESERVATION_REFINEMENT"
        },
        free: free.clone(),
    }
}

fn is_unreserved_lot(lot: &allotment_types::Lot) -> bool {
    lot.reservations().is_empty() && !is_unreserved(lot)
}

/// Reports on roles and agents.
impl AllocatorState {
    pub(crate) fn report_role(&self, role: &Role) -> Option<RoleReport> {
        let slot = self.roles.find(role)?;
        let node = self.roles.node(slot);
        let sort_key = node.sort_key(ranker!(self));
        let mut before: Vec<_> = self
            .roles
            .nodes
            .iter()
            .filter(|(at, other)| {
                *at != ROOT
                    && *at != slot
                    && other.parent == node.parent
                    && other.n_active_clients() > 0
            })
            .map(|(_, other)| (other.sort_key(ranker!(self)), other))
            .filter(|(other, _)| *other < sort_key)
            .collect();
        before.sort_by_key(|(sort_key, _)| *sort_key);
        let n_before = before.len();
        let named = before
            .into_iter()
            .skip(n_before.saturating_sub(REPORTED_ROLES_MAX));
        let guarantees = node.guarantees().iter();
        let unsatisfied: Vec<(ResourceKind, u128)> = guarantees
            .map(|(kind, _)| (*kind, node.unsatisfied(*kind)))
            .collect();
        let mut clients: Vec<ClientReport> = self
            .clients
            .iter()
            .filter(|(_, client)| client.role == slot)
            .map(|(at, _)| self.report_client(at))
            .collect();
        clients.sort_by(|a, b| a.framework.cmp(&b.framework));
        let all_held = self.all_accumulations().into_iter();
        let accumulations = all_held.map(|all_held| all_held.accumulation);
        let accumulations = accumulations.filter(|accumulation| accumulation.role == *role);
        Some(RoleReport {
            role: role.clone(),
            weight: node.weight(),
            share: self.role_share(role),
            count: sort_key.0.count,
            quota: self.quota(role),
            consumed: self.consumed(role),
            unsatisfied: self.bundles.kinds.named_amounts(&unsatisfied),
            rooms: self.limit_usages(slot),
            before: named
                .filter_map(|(_, other)| {
                    let share = other.held.share(&self.totals);
                    Some((other.role.clone()?, share))
                })
                .collect(),
            n_before,
            clients,
            holes: accumulations.collect(),
        })
    }

    fn report_client(&self, slot: SlabSlot) -> ClientReport {
        let client = &self.clients[slot];
        let framework = &self.frameworks[client.framework];
        let requested = client
            .subscription
            .as_ref()
            .and_then(|subscription| subscription.demand.as_ref());
        let eligibility = match &client.subscription {
            None => OfferEligibility::Left,
            Some(_) if !framework.active => OfferEligibility::Inactive,
            Some(subscription) if subscription.suppressed => OfferEligibility::Suppressed,
            Some(_) if !self.accepts_offers(client) => OfferEligibility::DemandMet,
            Some(subscription) => subscription
                .deprioritised_until()
                .filter(|_| self.deprioritised.contains(slot))
                .map_or(OfferEligibility::Takes, |until| OfferEligibility::Aside {
                    until,
                }),
        };
        ClientReport {
            framework: framework.id.clone(),
            share: client.held.share(&self.totals),
            count: client
                .subscription
                .as_ref()
                .map_or(0, |subscription| subscription.n_grants),
            standing: eligibility,
            bundles_left: requested.map(|requested| requested.remaining),
        }
    }

    pub(crate) fn report_agent(
        &self,
        now: Timestamp,
        id: &AgentId,
        policy: &impl AllocationPolicy,
    ) -> Option<AgentReport> {
        let slot = self.agent(id)?;
        let agent = &self.agents[slot];
        let mut active_clients: Vec<SlabSlot> = self
            .active_clients
            .ones()
            .map(super::changes::slot_from_index)
            .collect();
        let n_takers = active_clients.len();
        active_clients.sort_by_key(|client| &self.frameworks[self.clients[*client].framework].id);
        active_clients.truncate(REPORTED_CLIENTS_MAX);
        let unoffered = active_clients.into_iter().filter_map(|client| {
            let (_, _, reason) = self.explain_client(now, slot, client, policy);
            let framework = &self.frameworks[self.clients[client].framework].id;
            Some((framework.clone(), self.role_of(client)?.clone(), reason))
        });
        let maintenance = agent.maintenance.as_ref();
        let unanswered_frameworks = maintenance.map(|maintenance| {
            let unanswered = maintenance
                .inverse_offers
                .iter()
                .filter(|(_, until)| until.is_none());
            unanswered.map(|(framework, _)| framework.clone()).collect()
        });
        Some(AgentReport {
            agent: id.clone(),
            active: agent.active,
            free: self.free(id),
            held: self.held(id),
            hole: self.accumulation_on(slot).map(|entry| entry.accumulation),
            unavailability: maintenance.map(|maintenance| maintenance.unavailability),
            asked: unanswered_frameworks.unwrap_or_default(),
            unoffered: unoffered.collect(),
            n_takers,
        })
    }

    /// The first active client by share for which `predicate` is true.
    pub(crate) fn first_by_share(
        &self,
        mut predicate: impl FnMut(SlabSlot) -> bool,
    ) -> Option<SlabSlot> {
        if self.is_stale() {
            let active_clients = self
                .active_clients
                .ones()
                .map(super::changes::slot_from_index);
            let eligible = active_clients.filter(|client| predicate(*client));
            return eligible.min_by(|a, b| self.compare_clients(*a, *b));
        }
        let mut first = None;
        self.roles.walk(ChildFilter::All, &mut |client, _| {
            if predicate(client) {
                first = Some(client);
                return WalkControl::Stop;
            }
            WalkControl::Next
        });
        first
    }
}
