//! The decision for one view of the cluster: which machines to request, cancel or give up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::proto::{allot, convert};
use allotment_framework_sdk::types::ExponentialBackoff;

use super::machine::{MachineRecord, PoolMachine, PoolMachinePhase};
use super::packing::{self, Bin, Packed, PackingAmounts, PackingTier, Supply};
use super::pool::AgentPool;
use super::provider::CALLS_MAX;
use super::{PoolsCore, PoolsEffect, explain};

/// Frameworks evaluate their constraints on a new agent within this time. Until then its room
/// counts as coming, although the master reports the tasks as missing.
const SETTLING: Duration = Duration::from_secs(3);
/// An entry that leaves an empty agent unused for this long cannot run there, for a reason that
/// only its framework knows.
const UNUSED_AGENT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the pool then does not grow for that demand.
const BARRED_FOR: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_secs(600), Duration::from_secs(24 * 3600));
/// A queued request keeps its place this long without demand, which may be about to return.
const CANCEL_DELAY: Duration = Duration::from_secs(30);

/// A framework's id, a role and a key.
pub(super) type PoolDemandId = (String, String, String);
/// For each entry and pool that it left unused: how often, and until when it is barred.
pub(super) type PoolExclusions = BTreeMap<PoolDemandId, BTreeMap<String, (u32, Timestamp)>>;
/// The machines that waiting tasks need, by pool and number.
type Needed = BTreeSet<(String, u64)>;

fn id_of(entry: &allot::PoolDemand) -> PoolDemandId {
    (
        entry.framework_id.clone(),
        entry.role.clone(),
        entry.key.clone(),
    )
}

impl AgentPool {
    /// Whether a request has been queued for so long that other pools should be tried.
    pub(super) fn is_overdue(&self, now: Timestamp, machine: &PoolMachine) -> bool {
        machine.phase() == PoolMachinePhase::Queued
            && machine.age(now).as_secs() >= self.spec().start_timeout_secs
    }

    /// `counted` are the agents whose room the master has already subtracted.
    fn supply(&self, now: Timestamp, counted: &BTreeSet<&str>) -> Supply {
        let size = PackingAmounts::of(&self.resources(), 0);
        let bin = |(number, machine): (&u64, &PoolMachine)| {
            let mut bin = Bin {
                machine: Some(*number),
                tier: PackingTier::Coming,
                room: size.clone(),
                remaining: None,
            };
            if machine.phase() == PoolMachinePhase::Running {
                let agent = machine.connected_agent().filter(|agent| {
                    (agent.tasks == 0 || machine.age(now) < SETTLING)
                        && !counted.contains(&*agent.id)
                })?;
                let unused = convert::resources_from_wire(&agent.unused).ok()?;
                (bin.tier, bin.room) = (PackingTier::Agent, PackingAmounts::of(&unused, 0));
                bin.remaining = agent.remaining_seconds.map(Duration::from_secs_f64);
            } else if self.is_overdue(now, machine) {
                bin.tier = PackingTier::Overdue;
            }
            Some(bin)
        };
        let usable = self.machines.iter().filter(|(_, it)| it.is_capacity());
        let bins: Vec<Bin> = usable.filter_map(bin).collect();
        let mut n_more = self.spec().max.saturating_sub(self.count(|_| true));
        if now < self.backoff.until || bins.iter().any(|bin| bin.tier == PackingTier::Overdue) {
            n_more = 0;
        } else if self.backoff.n_failures > 0 {
            // One machine shows whether the provider works again. Other pools take the rest.
            n_more = n_more
                .min(1_u32.saturating_sub(self.count(|it| it.phase() < PoolMachinePhase::Running)));
        }
        let mut supply = Supply {
            name: self.name.clone(),
            priority: self.spec().priority,
            overflow: self.spec().overflow,
            size,
            bins,
            n_more,
        };
        for _ in self.count(PoolMachine::is_capacity)..self.spec().min {
            supply.open();
        }
        supply
    }

    /// How many machines may be requested at this moment.
    fn allowance(&self, now: Timestamp) -> u32 {
        if now < self.model_known_at {
            return 0;
        }
        if self.record.learned.is_none() {
            // The first machine is a trial.
            return 1_u32.saturating_sub(self.count(|it| it.phase() < PoolMachinePhase::Running));
        }
        let queued = self.count(|it| it.phase() <= PoolMachinePhase::Queued);
        let starting = self.count(|it| it.is_busy && it.phase() != PoolMachinePhase::Stopping);
        (self.spec().max_queued.saturating_sub(queued)).min(CALLS_MAX.saturating_sub(starting))
    }

    /// Cancels requests and gives up idle agents that nothing needs, newest first.
    fn shrink(&mut self, now: Timestamp, needed: &Needed) {
        let mut n_spare = self
            .count(PoolMachine::is_capacity)
            .saturating_sub(self.spec().min);
        let (idle, name) = (self.spec().idle(), self.name.clone());
        let mut cancelled = Vec::new();
        for (number, machine) in self.machines.iter_mut().rev() {
            let is_spare = n_spare > 0 && !needed.contains(&(name.clone(), *number));
            machine.is_expendable = false;
            if machine.phase() == PoolMachinePhase::Queued && machine.is_listed_queued {
                let since = machine.useless_since.unwrap_or(now);
                machine.useless_since = is_spare.then_some(since);
                n_spare -= u32::from(is_spare);
                cancelled.extend(
                    (is_spare && now.since(since) >= idle.min(CANCEL_DELAY)).then_some(*number),
                );
            } else if is_spare && machine.phase() == PoolMachinePhase::Running {
                machine.is_expendable = machine.connected_agent().is_some_and(|agent| {
                    agent.active && agent.volumes == 0 && agent.idle_seconds >= idle.as_secs_f64()
                });
                n_spare -= u32::from(machine.is_expendable);
            }
        }
        for number in cancelled {
            self.advance(
                now,
                number,
                PoolMachinePhase::Stopping,
                "no waiting task needs it any more",
            );
        }
    }
}

impl PoolsCore {
    /// Acts on the master's latest view. The machines already reflect its agents.
    pub(super) fn scale(&mut self, now: Timestamp, demand: &[allot::PoolDemand]) {
        let counted = demand.iter().flat_map(|entry| &entry.agents);
        let counted: BTreeSet<&str> = counted.map(String::as_str).collect();
        let open = self.pools.values().filter(|it| it.record.removal.is_none());
        let mut supplies: Vec<Supply> = open.map(|pool| pool.supply(now, &counted)).collect();
        packing::sort(&mut supplies);
        let owners = self.machines_of(&counted);
        let waiting: BTreeSet<PoolDemandId> = demand.iter().map(id_of).collect();
        self.exclusions.retain(|id, _| waiting.contains(id));
        self.notes.clear();
        self.pools.values_mut().for_each(|pool| pool.demand.clear());

        let (mut needed, mut causes) = (Needed::new(), BTreeMap::new());
        let (mut explained, mut incomplete) = (BTreeSet::new(), BTreeSet::new());
        for entry in demand {
            let id = id_of(entry);
            // An entry's second row counts only if its first could be placed.
            if incomplete.contains(&id) {
                continue;
            }
            let bars = self.exclusions.get(&id);
            let is_barred = |pool: &str| {
                bars.and_then(|it| it.get(pool))
                    .is_some_and(|it| it.1 > now)
            };
            let packed = packing::pack(&mut supplies, entry, is_barred);
            let pool_agents = entry
                .agents
                .iter()
                .filter_map(|agent| owners.get(agent).cloned());
            let mut machines: Needed = pool_agents.filter(|(pool, _)| !is_barred(pool)).collect();
            let mut awaits_machines = false;
            for (supply, bin) in bins_of(&supplies, &packed) {
                machines.extend(bin.machine.map(|number| (supply.name.clone(), number)));
                awaits_machines |= bin.tier != PackingTier::Agent;
                if bin.machine.is_none() {
                    causes
                        .entry(supply.name.clone())
                        .or_insert_with(|| explain::cause(entry));
                }
            }
            if explained.insert(id.clone()) {
                self.explain_entry(now, entry, &supplies, &packed);
            }
            if entry.together() && packed.is_short {
                incomplete.insert(id);
                continue;
            }
            if !(entry.together() && awaits_machines) {
                self.bar_unused(now, entry, &machines);
            }
            needed.extend(machines);
        }
        for supply in &supplies {
            let planned = supply.bins.iter().filter(|bin| bin.machine.is_none());
            let cause = causes
                .get(&supply.name)
                .map_or("for the pool's minimum", String::as_str);
            self.request(now, &supply.name, planned.count(), cause);
        }
        self.pools
            .values_mut()
            .for_each(|pool| pool.shrink(now, &needed));
    }

    /// The pool and the number of each of these agents.
    fn machines_of(&self, agents: &BTreeSet<&str>) -> BTreeMap<String, (String, u64)> {
        let all = self.pools.values().flat_map(|pool| {
            pool.machines.iter().filter_map(move |(number, machine)| {
                let agent = machine
                    .agent
                    .as_ref()
                    .filter(|it| agents.contains(&*it.id))?;
                Some((agent.id.clone(), (pool.name.clone(), *number)))
            })
        });
        all.collect()
    }

    /// Bars the pools whose empty agents the entry should have used by now.
    fn bar_unused(&mut self, now: Timestamp, entry: &allot::PoolDemand, machines: &Needed) {
        let timeout_secs = UNUSED_AGENT_TIMEOUT.as_secs_f64();
        if entry.waited_seconds < timeout_secs {
            self.exclusions.remove(&id_of(entry));
            return;
        }
        for (name, number) in machines {
            let Some(pool) = self.pools.get_mut(name) else {
                continue;
            };
            let agent = pool
                .machines
                .get(number)
                .and_then(PoolMachine::connected_agent);
            // The nodes of a parallel job wait for the one that registered last.
            let is_settled =
                !entry.together() || pool.count(|it| it.age(now) < UNUSED_AGENT_TIMEOUT) == 0;
            if !is_settled || agent.is_none_or(|agent| agent.idle_seconds < timeout_secs) {
                continue;
            }
            let bars = self.exclusions.entry(id_of(entry)).or_default();
            let (n_times, until) = bars.entry(name.clone()).or_default();
            if *until <= now {
                *until = now + BARRED_FOR.delay(*n_times);
                *n_times += 1;
                let (framework, until) = (&entry.framework_name, until.utc());
                pool.log(now, format!("framework {framework} left an agent unused, so the pool does not grow for that work before {until}"));
            }
        }
    }

    /// Stores new machines, and then starts them.
    fn request(&mut self, now: Timestamp, name: &str, wanted: usize, cause: &str) {
        let n = self.pools.get(name).map_or(0, |pool| pool.allowance(now)) as usize;
        if n.min(wanted) == 0 {
            return;
        }
        let machines = self.pools.values().flat_map(|pool| pool.machines.values());
        let used_slots: BTreeSet<u32> = machines.map(|machine| machine.record.slot).collect();
        let Some(pool) = self.pools.get_mut(name) else {
            return;
        };
        for slot in (0..)
            .filter(|slot| !used_slots.contains(slot))
            .take(n.min(wanted))
        {
            pool.record.n_requested += 1;
            let number = pool.record.n_requested;
            let mut machine = PoolMachine {
                record: MachineRecord {
                    slot,
                    generation: pool.record.generation,
                    ..MachineRecord::default()
                },
                is_busy: true,
                ..PoolMachine::default()
            };
            machine.enter(now, PoolMachinePhase::Requested, cause);
            pool.machines.insert(number, machine);
            (pool.is_dirty, pool.listing.is_empty) = (true, false);
            let (spec, machine) = (pool.spec(), pool.machine_name(number));
            self.out.then.push(PoolsEffect::Start {
                target: pool.target(),
                number,
                machine: spec.machine(name, &machine, slot, &self.masters),
                token_life: Duration::from_secs(spec.queue_timeout_secs + spec.start_timeout_secs),
            });
            pool.log(now, format!("{machine} is requested {cause}"));
        }
    }
}

fn bins_of<'a>(
    supplies: &'a [Supply],
    packed: &'a Packed,
) -> impl Iterator<Item = (&'a Supply, &'a Bin)> {
    packed.used.iter().flat_map(|(at, bins)| {
        let supply = &supplies[*at];
        bins.iter().map(move |bin| (supply, &supply.bins[*bin]))
    })
}
