//! Carrying out a plan: restrictions for the allocation module, earmarked offers and kills.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_allocator::{Allocation, Allocator, Grant, Recovery, Restrictions};
use allotment_types::ExponentialBackoff;
use allotment_types::{AgentId, Resources, Role, Timestamp};

use super::devices::without_devices;
use super::plan::{self, DemandPlan, PreemptionVictim};
use super::{
    ClusterDemand, DemandEntryId, DemandHold, HoldStage, PlanningView, is_within, quota_charge,
};
use crate::internal::core::agents::agent::MasterAgent;
use crate::internal::core::agents::gpus::{GpuAudience, OfferedGpus, gpus_of};
use crate::internal::core::offers::{OfferBatches, OfferTracker};
use crate::internal::core::operator::shares::RoleWeightsAndQuotas;
use crate::internal::core::tables::ClusterTables;

/// A plan of up to this much work runs before every round. After a larger one the planner pauses
/// in proportion, so that it takes a bounded part of the master's time.
const WORK_WITHOUT_PAUSE: usize = 4000;
const PAUSE_PER_WORK: Duration = Duration::from_micros(4);
/// On a large cluster, room is offered during the pause, and each plan delays those offers.
const LARGE_PAUSE_PER_WORK: Duration = Duration::from_micros(12);
/// For this long, declines alone do not cause another plan.
const PLAN_FRESH_FOR: Duration = Duration::from_millis(100);
/// An ordinary offer that blocks an earmarked one is rescinded at this age. Younger ones are
/// about to be answered, and rescinding them would drop launches.
const RESCIND_AFTER: Duration = Duration::from_secs(1);
/// How long an agent is left out after an unused earmarked offer: at first, and at most.
const DECLINE_BACKOFF_MIN: Duration = Duration::from_secs(1);
const DECLINE_BACKOFF_MAX: Duration = Duration::from_secs(600);

/// How long a hold counts on the end of a task whose replacement has borrowed its room.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(600);

/// The decisions of one planning pass.
#[derive(Debug)]
pub(in crate::internal::core) struct PlanDecisions {
    /// The tasks to preempt.
    pub(in crate::internal::core) victims: Vec<PreemptionVictim>,
    /// Another pass should follow once they are being killed.
    pub(in crate::internal::core) repeat: bool,
}

/// The entry and the holds that an offer is made for.
#[derive(Debug)]
pub(in crate::internal::core) struct OfferEarmark {
    entry: DemandEntryId,
    /// Indices into the holds, valid until [`ClusterDemand::end_offering`].
    holds: BTreeSet<usize>,
}

/// The ready holds whose room or quota is still in outstanding offers.
#[derive(Debug)]
pub(in crate::internal::core) struct ObstructedHolds {
    entries: BTreeSet<DemandEntryId>,
    agents: BTreeSet<AgentId>,
}

impl DemandHold {
    /// Whether its claims would exceed a quota limit, together with the outstanding offers.
    pub(super) fn exceeds_limit(
        &self,
        shares: &RoleWeightsAndQuotas,
        allocator: &dyn Allocator,
    ) -> bool {
        let charge = self.claims.iter().fold(Resources::EMPTY, |sum, claim| {
            sum.plus(&quota_charge(&claim.resources))
        });
        let mut quotas =
            (self.entry.role.path()).filter_map(|node| shares.quotas.get_key_value(&node));
        quotas.any(|(node, quota)| {
            let consumed = allocator.consumed(node);
            charge.scalars().any(|(name, amount)| {
                let used = consumed.get(name).copied().unwrap_or_default();
                (quota.limits.get(name)).is_some_and(|limit| used.saturating_add(amount) > *limit)
            })
        })
    }
}

impl ClusterDemand {
    /// Whether the last plan still holds after declines of ordinary offers.
    pub(in crate::internal::core) fn is_plan_fresh(&self, now: Timestamp) -> bool {
        now < self.planned_at + PLAN_FRESH_FOR
            && self.wake_at.is_none_or(|at| now < at)
            && (self.holds.iter()).all(|hold| hold.stage == HoldStage::Waiting)
            && self.entries().all(|(.., entry)| !entry.outcome.fits)
    }

    /// Prepares a plan. Returns false while planning is paused by its rate limit.
    pub(in crate::internal::core) fn begin_plan(&mut self, view: PlanningView<'_>) -> bool {
        let now = view.cluster.now;
        self.wake_at = Some(self.next_plan).filter(|at| *at > now);
        let is_due = self.wake_at.is_none();
        if is_due {
            self.planned_at = now;
            self.freed.clear();
            self.restrictions.unlent =
                if self.preempt_after.is_some() || self.entries().next().is_some() {
                    self.unlent_roles(view)
                } else {
                    BTreeSet::new()
                };
            self.review_returns(view.cluster);
            self.drop_declined_holds(view);
            self.review_kept_rooms(view);
            for framework_demand in self.frameworks.values_mut() {
                framework_demand.replaced.retain(|_, until| *until > now);
            }
            let declining = self.entries().filter(|(.., it)| !it.declined.is_empty());
            self.division.declining = declining
                .map(|(id, role, _)| (id.clone(), role.clone()))
                .collect();
        } else {
            self.division.awaits_plan |= self.division.is_contended;
        }
        is_due
    }

    /// Tells the allocator what the coming round must leave out of its offers.
    pub(in crate::internal::core) fn restrict(&mut self, allocator: &mut dyn Allocator) {
        self.restrictions.lend = self.preempt_after.is_some();
        allocator.restrict(&self.restrictions);
    }

    /// Runs the planner, and records its holds, restrictions and outcomes.
    pub(in crate::internal::core) fn plan_once(&mut self, view: PlanningView<'_>) -> PlanDecisions {
        let now = view.cluster.now;
        let mut holds = std::mem::take(&mut self.holds);
        holds.retain(|hold| !hold.is_transient);
        let mut summary = std::mem::take(&mut self.summary);
        let plan = self
            .snapshot(view, &mut summary)
            .map_or_else(DemandPlan::default, |snapshot| plan::plan(snapshot, holds));
        self.summary = summary;
        if plan.work > WORK_WITHOUT_PAUSE {
            let pause = if self.summary.is_large() {
                LARGE_PAUSE_PER_WORK
            } else {
                PAUSE_PER_WORK
            };
            self.next_plan =
                self.next_plan.max(now) + pause * u32::try_from(plan.work).unwrap_or(u32::MAX);
        }
        let Restrictions {
            agents,
            limits,
            headroom,
            ..
        } = plan.restrictions;
        self.restrictions = Restrictions {
            agents,
            limits,
            headroom,
            ..std::mem::take(&mut self.restrictions)
        };
        self.holds = plan.holds;
        self.division.deferred = plan.deferred;
        (self.division.is_contended, self.division.awaits_plan) =
            (plan.is_contended, plan.is_partial);
        for (framework, task) in plan.replaced {
            if let Some(framework_demand) = self.frameworks.get_mut(&framework) {
                framework_demand
                    .replaced
                    .insert(task, now + REPLACEMENT_TIMEOUT);
            }
        }
        self.yield_requests = plan.yield_requests;
        for (id, outcome) in plan.outcomes {
            let Some(entry) = self.entry_mut(&id) else {
                continue;
            };
            // Units beyond `startable` have not been looked at, and have waited just as long.
            let is_starved = outcome.is_starved
                || (entry.starved_since.is_some()
                    && outcome.cause.is_none()
                    && entry.waiting.startable < entry.waiting.count);
            entry.starved_since = is_starved.then(|| entry.starved_since.unwrap_or(now));
            entry.fits_since = outcome.fits.then(|| entry.fits_since.unwrap_or(now));
            entry.declined.retain(|_, until| *until > now);
            entry.timed_out.retain(|_, until| *until > now);
            entry.has_waited |= outcome.is_contending();
            entry.outcome = outcome;
            let due = entry
                .starved_since
                .zip(self.preempt_after)
                .map(|(since, delay)| since + delay);
            self.wake_at = self
                .wake_at
                .into_iter()
                .chain(due.filter(|at| *at > now))
                .min();
        }
        for hold in plan.timed_out {
            let until = now
                + view
                    .allocator
                    .plan_settings()
                    .unwrap_or_default()
                    .hold_timeout;
            if let Some(entry) = self.entry_mut(&hold.entry) {
                entry
                    .timed_out
                    .extend(hold.claims.is_empty().then_some((None, until)));
                entry.timed_out.extend(
                    hold.claims
                        .into_iter()
                        .map(|claim| (Some(claim.agent), until)),
                );
            }
        }
        PlanDecisions {
            victims: plan.victims,
            repeat: plan.repeat,
        }
    }

    /// A launch removes its hold, so one that outlives its offers was not used.
    fn drop_declined_holds(&mut self, view: PlanningView<'_>) {
        let is_declined = |hold: &mut DemandHold| {
            matches!(hold.stage, HoldStage::Offered(_))
                && hold
                    .offers()
                    .iter()
                    .all(|number| view.offers.get(*number).is_none())
        };
        let declined: Vec<DemandHold> = self.holds.extract_if(.., is_declined).collect();
        let mut counted = BTreeSet::new();
        for hold in declined.into_iter().filter(|hold| !hold.is_used) {
            let Some(entry) = self.entry_mut(&hold.entry) else {
                continue;
            };
            entry.n_declines += u32::from(counted.insert(hold.entry));
            // Other tasks were preempted for this offer, so it must not repeat quickly.
            let doublings = entry.n_declines - 1 + if hold.preempted { 6 } else { 0 };
            let backoff = ExponentialBackoff::new(DECLINE_BACKOFF_MIN, DECLINE_BACKOFF_MAX);
            let until = view.cluster.now + backoff.delay(doublings);
            entry
                .declined
                .extend(hold.claims.into_iter().map(|claim| (claim.agent, until)));
        }
    }

    /// Allocates the room of the ready holds whose index `selects` accepts. The caller offers each
    /// allocation, reports it with [`Self::on_offered`], and then calls [`Self::end_offering`].
    pub(in crate::internal::core) fn grant_ready_holds(
        &mut self,
        cluster: ClusterTables<'_>,
        shares: &RoleWeightsAndQuotas,
        allocator: &mut dyn Allocator,
        selects: impl Fn(usize) -> bool,
    ) -> (Vec<(Allocation, OfferEarmark)>, ObstructedHolds) {
        let mut holds = std::mem::take(&mut self.holds);
        let mut granted: BTreeMap<(DemandEntryId, AgentId), (Resources, BTreeSet<usize>)> =
            BTreeMap::new();
        let mut obstructed: BTreeSet<DemandEntryId> = BTreeSet::new();
        let mut agents: BTreeSet<AgentId> = BTreeSet::new();
        for (at, hold) in holds.iter_mut().enumerate().filter(|(at, hold)| {
            matches!(hold.stage, HoldStage::Ready | HoldStage::Backfill) && selects(*at)
        }) {
            let is_silent =
                cluster
                    .frameworks
                    .get(&hold.entry.framework)
                    .is_some_and(|framework| {
                        hold.claims.iter().any(|claim| {
                            framework
                                .expiry_backoffs
                                .withholds(cluster.now, &claim.agent)
                        })
                    });
            if is_silent {
                // It let an offer expire there. The next plan counts this one as declined.
                hold.stage = HoldStage::Offered(Vec::new());
                continue;
            }
            let Some(grants) = self.grant_hold(cluster, shares, allocator, hold) else {
                self.withhold_hold(shares, hold);
                obstructed.insert(hold.entry.clone());
                agents.extend(hold.claims.iter().map(|claim| claim.agent.clone()));
                continue;
            };
            (hold.stage, hold.since) = (HoldStage::Offered(Vec::new()), cluster.now);
            for (agent, grant) in grants {
                let (resources, hold_indexes) =
                    granted.entry((hold.entry.clone(), agent)).or_default();
                resources.add(&grant.resources);
                hold_indexes.insert(at);
            }
        }
        self.holds = holds;
        let earmarked = granted
            .into_iter()
            .map(|((entry, agent), (resources, holds))| {
                let allocation = Allocation {
                    framework: entry.framework.clone(),
                    role: entry.role.clone(),
                    agent,
                    resources,
                };
                (allocation, OfferEarmark { entry, holds })
            });
        (
            earmarked.collect(),
            ObstructedHolds {
                entries: obstructed,
                agents,
            },
        )
    }

    /// Records that the room of `earmark` is in the offer `number`, and tells its framework.
    pub(in crate::internal::core) fn on_offered(
        &mut self,
        offers: &OfferTracker,
        earmark: OfferEarmark,
        number: u64,
        outgoing: &mut OfferBatches,
    ) {
        let DemandEntryId { framework, key, .. } = earmark.entry;
        if let Some(demand) = self
            .frameworks
            .get(&framework)
            .filter(|it| it.receives_plans)
        {
            let update = outgoing
                .entry(framework)
                .or_default()
                .report(demand.version);
            update.earmarks.insert(offers.id(number), key.to_string());
        }
        for at in earmark.holds {
            if let HoldStage::Offered(offers) = &mut self.holds[at].stage {
                offers.push(number);
            }
        }
    }

    /// Returns the offers to rescind, because they obstruct ready holds.
    pub(in crate::internal::core) fn end_offering(
        &mut self,
        now: Timestamp,
        offers: &OfferTracker,
        obstructed: &ObstructedHolds,
    ) -> Vec<u64> {
        self.holds.retain(|hold| hold.stage != HoldStage::Backfill);
        if obstructed.entries.is_empty() {
            return Vec::new();
        }
        let limited: BTreeSet<_> = obstructed
            .entries
            .iter()
            .flat_map(|entry| entry.role.path())
            .filter(|role| self.restrictions.limits.contains_key(role))
            .collect();
        let obstructs = |agent: &AgentId, grant: &Grant| {
            obstructed.agents.contains(agent)
                || limited.iter().any(|root| is_within(&grant.role, root))
        };
        self.ordinary_offers(now, offers, obstructs, RESCIND_AFTER)
    }

    /// Allocates all claims of a hold, or none while offers hold some of its room or quota.
    fn grant_hold(
        &mut self,
        cluster: ClusterTables<'_>,
        shares: &RoleWeightsAndQuotas,
        allocator: &mut dyn Allocator,
        hold: &DemandHold,
    ) -> Option<Vec<(AgentId, Grant)>> {
        let DemandEntryId {
            framework, role, ..
        } = &hold.entry;
        let wants_volumes = self.entry_mut(&hold.entry)?.waiting.volumes;
        if hold.exceeds_limit(shares, allocator) {
            return None;
        }
        let mut grants = Vec::new();
        for claim in &hold.claims {
            let mut resources = without_devices(&claim.resources);
            if wants_volumes {
                let free = allocator.free(&claim.agent);
                resources.add(&free.filter(|_, lot| {
                    lot.volume().is_some() && !lot.is_shared() && lot.is_open_to(role)
                }));
            }
            let grant = Grant {
                framework: framework.clone(),
                role: role.clone(),
                resources,
            };
            let awaits_volume = wants_volumes
                && cluster.agents.get(&claim.agent).is_some_and(|agent| {
                    agent.offered.volumes().any(|(lot, _)| lot.is_open_to(role))
                        || agent.free().volumes().count()
                            > allocator.free(&claim.agent).volumes().count()
                });
            if awaits_volume || !allocator.grant(&claim.agent, &grant) {
                for (agent, grant) in &grants {
                    allocator.recover(cluster.now, agent, grant, Recovery::Rescinded);
                }
                return None;
            }
            grants.push((claim.agent.clone(), grant));
        }
        Some(grants)
    }

    /// Withholds the room of a ready hold from new offers until the outstanding ones are answered.
    fn withhold_hold(&mut self, shares: &RoleWeightsAndQuotas, hold: &DemandHold) {
        for claim in &hold.claims {
            let resources = without_devices(&claim.resources);
            self.withhold(shares, &hold.entry.role, &claim.agent, &resources);
        }
    }

    /// Withholds resources and their quota from offers until the next plan.
    pub(super) fn withhold(
        &mut self,
        shares: &RoleWeightsAndQuotas,
        role: &Role,
        agent: &AgentId,
        resources: &Resources,
    ) {
        let Restrictions { agents, limits, .. } = &mut self.restrictions;
        agents.entry(agent.clone()).or_default().add(resources);
        let is_limited =
            |role: &Role| (shares.quotas.get(role)).is_some_and(|it| !it.limits.is_empty());
        for role in role.path().filter(is_limited) {
            limits
                .entry(role)
                .or_default()
                .add(&quota_charge(resources));
        }
    }

    /// The GPUs of a new offer, as its framework sees them.
    pub(in crate::internal::core) fn offer_gpus(
        &self,
        agent: &MasterAgent,
        allocation: &Allocation,
        is_earmarked: bool,
    ) -> OfferedGpus {
        if gpus_of(&allocation.resources).is_zero() {
            return OfferedGpus::default();
        }
        let demand = self
            .frameworks
            .get(&allocation.framework)
            .filter(|it| it.receives_plans);
        let audience = demand.map_or(GpuAudience::WholeDevices, |demand| {
            let team = demand.gpu_teams.get(&allocation.role);
            team.map_or(GpuAudience::Informed, |team| GpuAudience::Sharing(team))
        });
        let held = self
            .restrictions
            .agents
            .get(&agent.id)
            .filter(|_| !is_earmarked);
        agent.offer_gpus(
            &allocation.resources,
            audience,
            held.map_or(0, |it| gpus_of(it).whole()),
        )
    }

    /// The selected offers that have reached an age and are not earmarked.
    pub(in crate::internal::core) fn ordinary_offers(
        &self,
        now: Timestamp,
        offers: &OfferTracker,
        selects: impl Fn(&AgentId, &Grant) -> bool,
        age: Duration,
    ) -> Vec<u64> {
        let is_earmarked =
            |number: &u64| self.holds.iter().any(|hold| hold.offers().contains(number));
        let old = offers.older_than(now, age);
        old.filter(|(number, offer)| selects(&offer.agent, &offer.grant) && !is_earmarked(number))
            .map(|(number, _)| number)
            .collect()
    }
}
