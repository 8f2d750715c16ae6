//! Carrying out a plan: restrictions for the allocation module, earmarked offers and kills.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_allocator::{Allocation, Grant, Recovery, Restrictions};
use allotment_types::{AgentId, Resources};

use super::plan::{self, Plan, Victim};
use super::{EntryId, Hold, Stage, is_within, quota_charge};
use crate::core::Core;
use crate::core::offers::Outgoing;
use crate::core::out::About;
use crate::core::tasks::task::PendingKill;

/// A plan of up to this much work runs before every round. After a larger one the planner pauses
/// in proportion, so that it takes a bounded part of the master's time.
const WORK_WITHOUT_PAUSE: usize = 4000;
const PAUSE_PER_WORK: Duration = Duration::from_micros(4);
/// An ordinary offer that blocks an earmarked one is rescinded at this age. Younger ones are
/// about to be answered, and rescinding them would drop launches.
const RESCIND_AFTER: Duration = Duration::from_secs(1);
/// How long an agent is left out after an unused earmarked offer: at first, and at most.
const DECLINED_MIN: Duration = Duration::from_secs(1);
const DECLINED_MAX: Duration = Duration::from_secs(600);

impl Core {
    /// Plans ahead of an allocation round.
    pub(in crate::core) fn plan_round(&mut self, outgoing: &mut Outgoing) {
        let now = self.out.now;
        self.demand.wake = Some(self.demand.next_plan).filter(|at| *at > now);
        if self.demand.wake.is_none() {
            self.demand.restrictions.unlent =
                if self.demand.preempt_after.is_some() || self.demand.entries().next().is_some() {
                    self.unlent_roles()
                } else {
                    BTreeSet::new()
                };
            self.drop_declined_holds();
            if self.plan_once() {
                self.plan_once();
            }
            self.offer_ready_holds(outgoing);
        }
        self.demand.restrictions.lend = self.demand.preempt_after.is_some();
        self.allocator.restrict(&self.demand.restrictions);
    }

    /// Returns whether the plan should be repeated.
    fn plan_once(&mut self) -> bool {
        let now = self.out.now;
        let holds = std::mem::take(&mut self.demand.holds);
        let plan = self
            .snapshot()
            .map_or_else(Plan::default, |snapshot| plan::plan(snapshot, holds));
        if plan.work > WORK_WITHOUT_PAUSE {
            self.demand.next_plan = self.demand.next_plan.max(now)
                + PAUSE_PER_WORK * u32::try_from(plan.work).unwrap_or(u32::MAX);
        }
        let Restrictions {
            agents,
            limits,
            headroom,
            ..
        } = plan.restrictions;
        self.demand.restrictions = Restrictions {
            agents,
            limits,
            headroom,
            ..std::mem::take(&mut self.demand.restrictions)
        };
        self.demand.holds = plan.holds;
        for (id, outcome) in plan.outcomes {
            let Some(entry) = self.demand.entry_mut(&id) else {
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
            entry.outcome = outcome;
            let due = entry
                .starved_since
                .zip(self.demand.preempt_after)
                .map(|(since, delay)| since + delay);
            self.demand.wake = self
                .demand
                .wake
                .into_iter()
                .chain(due.filter(|at| *at > now))
                .min();
        }
        for hold in plan.timed_out {
            let until = now
                + self
                    .allocator
                    .plan_settings()
                    .unwrap_or_default()
                    .hold_timeout;
            if let Some(entry) = self.demand.entry_mut(&hold.entry) {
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
        for victim in plan.victims {
            self.kill_victim(&victim);
        }
        plan.repeat
    }

    fn kill_victim(&mut self, victim: &Victim) {
        let Victim {
            agent,
            framework,
            task,
            for_role,
            for_size,
        } = victim;
        // The plan counts on what is on offer there.
        for number in self.ordinary_offers(|offered, _| offered == agent, Duration::ZERO) {
            self.rescind_offer(number);
        }
        let why =
            format!("preempted for role {for_role}, which needs {for_size} within its guarantee");
        let about = About {
            agent: Some(agent),
            framework: Some(framework),
            task: Some(task),
        };
        self.out
            .publish("task-preempted", about, format!("task {task} is {why}"));
        self.kill_task(
            framework,
            task,
            PendingKill {
                why: Some(why.into()),
                ..PendingKill::default()
            },
        );
    }

    /// A launch removes its hold, so one that outlives its offers was not used.
    fn drop_declined_holds(&mut self) {
        let is_declined = |hold: &mut Hold| {
            matches!(hold.stage, Stage::Offered(_))
                && hold
                    .offers()
                    .iter()
                    .all(|number| self.offers.get(*number).is_none())
        };
        let declined: Vec<Hold> = self.demand.holds.extract_if(.., is_declined).collect();
        let mut counted = BTreeSet::new();
        for hold in declined {
            let Some(entry) = self.demand.entry_mut(&hold.entry) else {
                continue;
            };
            entry.n_declines += u32::from(counted.insert(hold.entry));
            // Other tasks have paid for this offer, which must not repeat quickly.
            let doublings = entry.n_declines - 1 + if hold.preempted { 6 } else { 0 };
            let until = self.out.now + (DECLINED_MIN * (1 << doublings.min(10))).min(DECLINED_MAX);
            entry
                .declined
                .extend(hold.claims.into_iter().map(|claim| (claim.agent, until)));
        }
    }

    /// Offers the room of ready holds, with one offer for each entry and agent.
    fn offer_ready_holds(&mut self, outgoing: &mut Outgoing) {
        let mut holds = std::mem::take(&mut self.demand.holds);
        let mut granted: BTreeMap<(EntryId, AgentId), (Resources, BTreeSet<usize>)> =
            BTreeMap::new();
        let mut obstructed: BTreeSet<EntryId> = BTreeSet::new();
        let mut agents: BTreeSet<AgentId> = BTreeSet::new();
        for (at, hold) in holds
            .iter_mut()
            .enumerate()
            .filter(|(_, hold)| matches!(hold.stage, Stage::Ready | Stage::Backfill))
        {
            let is_silent = self
                .frameworks
                .get(&hold.entry.framework)
                .is_some_and(|framework| {
                    hold.claims
                        .iter()
                        .any(|claim| framework.silences.withholds(self.out.now, &claim.agent))
                });
            if is_silent {
                // It let an offer expire there. The next plan counts this one as declined.
                hold.stage = Stage::Offered(Vec::new());
                continue;
            }
            let Some(grants) = self.grant(hold) else {
                self.withhold(hold);
                obstructed.insert(hold.entry.clone());
                agents.extend(hold.claims.iter().map(|claim| claim.agent.clone()));
                continue;
            };
            hold.stage = Stage::Offered(Vec::new());
            for (agent, grant) in grants {
                let (resources, of) = granted.entry((hold.entry.clone(), agent)).or_default();
                resources.add(&grant.resources);
                of.insert(at);
            }
        }
        for (
            (
                EntryId {
                    framework,
                    role,
                    key,
                },
                agent,
            ),
            (resources, of),
        ) in granted
        {
            let allocation = Allocation {
                framework: framework.clone(),
                role,
                agent,
                resources,
            };
            let Some(number) = self.make_offer(allocation, outgoing) else {
                continue;
            };
            if self
                .demand
                .frameworks
                .get(&framework)
                .is_some_and(|stated| stated.listens)
            {
                let update = outgoing
                    .entry(framework)
                    .or_default()
                    .plan
                    .get_or_insert_default();
                update
                    .earmarks
                    .insert(self.offers.id(number), key.to_string());
            }
            for at in of {
                if let Stage::Offered(offers) = &mut holds[at].stage {
                    offers.push(number);
                }
            }
        }
        holds.retain(|hold| hold.stage != Stage::Backfill);
        self.demand.holds = holds;
        if !obstructed.is_empty() {
            let limited: BTreeSet<_> = obstructed
                .iter()
                .flat_map(|entry| entry.role.path())
                .filter(|role| self.demand.restrictions.limits.contains_key(role))
                .collect();
            let obstructs = |agent: &AgentId, grant: &Grant| {
                agents.contains(agent) || limited.iter().any(|root| is_within(&grant.role, root))
            };
            for number in self.ordinary_offers(obstructs, RESCIND_AFTER) {
                self.rescind_offer(number);
            }
        }
    }

    /// Allocates all claims of a hold, or none while offers hold some of its room or quota.
    fn grant(&mut self, hold: &Hold) -> Option<Vec<(AgentId, Grant)>> {
        let EntryId {
            framework, role, ..
        } = &hold.entry;
        let wants_volumes = self.demand.entry_mut(&hold.entry)?.waiting.volumes;
        let charge = hold.claims.iter().fold(Resources::EMPTY, |sum, claim| {
            sum.plus(&quota_charge(&claim.resources))
        });
        for (node, quota) in role
            .path()
            .filter_map(|node| self.shares.quotas.get_key_value(&node))
        {
            let consumed = self.allocator.consumed(node);
            let exceeds = |(name, amount)| {
                quota.limits.get(name).is_some_and(|limit| {
                    consumed
                        .get(name)
                        .copied()
                        .unwrap_or_default()
                        .saturating_add(amount)
                        > *limit
                })
            };
            if charge.scalars().any(exceeds) {
                return None;
            }
        }
        let mut grants = Vec::new();
        for claim in &hold.claims {
            let mut resources = claim.resources.clone();
            if wants_volumes {
                let free = self.allocator.free(&claim.agent);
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
                && self.agents.get(&claim.agent).is_some_and(|agent| {
                    agent.offered.volumes().any(|(lot, _)| lot.is_open_to(role))
                        || agent.free().volumes().count()
                            > self.allocator.free(&claim.agent).volumes().count()
                });
            if awaits_volume || !self.allocator.grant(&claim.agent, &grant) {
                for (agent, grant) in &grants {
                    self.allocator
                        .recover(self.out.now, agent, grant, Recovery::Rescinded);
                }
                return None;
            }
            grants.push((claim.agent.clone(), grant));
        }
        Some(grants)
    }

    /// Keeps the room of a ready hold out of new offers until the outstanding ones are answered.
    fn withhold(&mut self, hold: &Hold) {
        let restrictions = &mut self.demand.restrictions;
        for claim in &hold.claims {
            restrictions
                .agents
                .entry(claim.agent.clone())
                .or_default()
                .add(&claim.resources);
            for role in hold.entry.role.path().filter(|role| {
                self.shares
                    .quotas
                    .get(role)
                    .is_some_and(|quota| !quota.limits.is_empty())
            }) {
                restrictions
                    .limits
                    .entry(role)
                    .or_default()
                    .add(&quota_charge(&claim.resources));
            }
        }
    }

    /// The selected offers that have reached an age and are not earmarked.
    fn ordinary_offers(
        &self,
        selects: impl Fn(&AgentId, &Grant) -> bool,
        age: Duration,
    ) -> Vec<u64> {
        let is_earmarked = |number: &u64| {
            self.demand
                .holds
                .iter()
                .any(|hold| hold.offers().contains(number))
        };
        let old = self.offers.iter().take_while(|(_, offer)| {
            offer.expires_at + age <= self.out.now + self.config.offer_timeout
        });
        old.filter(|(number, offer)| selects(&offer.agent, &offer.grant) && !is_earmarked(number))
            .map(|(number, _)| number)
            .collect()
    }
}
