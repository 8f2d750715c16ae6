//! GPU devices during planning. Each is a scalar of its own beside the sum `gpus`, so that forecasts,
//! backfill and preemption need no special case.
//!
//! A device is named `gpu/N`, or `gpu/N/TEAM` while only one team may add fractions to it. These
//! names never leave the planner.

use std::collections::BTreeMap;

use allotment_types::gpus::{FreeGpus, is_fraction};
use allotment_types::{Fixed, ResourceName, Resources};

use crate::internal::core::agents::agent::MasterAgent;
use crate::internal::core::agents::gpus::{GpuShare, gpus_of};

const PREFIX: &str = "gpu/";
const WHOLE: Fixed = Fixed::units(1);

/// Hands out the devices of one agent.
#[derive(Debug)]
pub(super) struct PlanningDevices {
    /// All devices, and what is idle of them.
    pub(super) total: Resources,
    pub(super) idle: Resources,
    shared: BTreeMap<u32, ResourceName>,
    /// The devices of tasks with whole GPUs that are not handed out yet.
    used: Vec<ResourceName>,
}

impl PlanningDevices {
    /// `None` if the sum says it all: no device is shared, and no fraction waits for one.
    pub(super) fn of(agent: &MasterAgent, has_waiting_fractions: bool) -> Option<Self> {
        let may_share = has_waiting_fractions && agent.can_share_gpus();
        if !may_share && agent.gpus.shares.is_empty() {
            return None;
        }
        let shared = agent.shared_gpus();
        let mut devices = Self {
            total: Resources::EMPTY,
            idle: Resources::EMPTY,
            shared: BTreeMap::new(),
            used: Vec::new(),
        };
        for (number, device) in &shared {
            let team = device
                .team
                .map(|team| format!("/{team}"))
                .unwrap_or_default();
            let name = ResourceName::from(format!("{PREFIX}{number}{team}").as_str());
            devices.add(&name, device.free);
            devices.shared.insert(*number, name);
        }
        let n_unused = agent.n_unused_gpus(&shared);
        let n_unshared = gpus_of(&agent.total)
            .whole()
            .saturating_sub(shared.len() as u64);
        let numbers = (0..u32::MAX).filter(|number| !shared.contains_key(number));
        for (index, number) in (0..n_unshared).zip(numbers) {
            let name = ResourceName::from(format!("{PREFIX}{number}").as_str());
            devices.add(&name, if index < n_unused { WHOLE } else { Fixed::ZERO });
            devices.used.extend((index >= n_unused).then_some(name));
        }
        Some(devices)
    }

    fn add(&mut self, name: &ResourceName, idle: Fixed) {
        self.total = std::mem::take(&mut self.total).with_scalar(name.clone(), WHOLE);
        self.idle = std::mem::take(&mut self.idle).with_scalar(name.clone(), idle);
    }

    /// Adds a task's devices to its resources.
    pub(super) fn attach(&mut self, resources: Resources, share: Option<&GpuShare>) -> Resources {
        if let Some((share, name)) = share.and_then(|it| Some((it, self.shared.get(&it.device)?))) {
            return resources.with_scalar(name.clone(), share.amount);
        }
        let names = (0..gpus_of(&resources).whole()).map_while(|_| self.used.pop());
        names.fold(resources.clone(), |all, name| all.with_scalar(name, WHOLE))
    }
}

/// The devices of a pool: their names, their only teams and what is free of them.
fn devices(pool: &Resources) -> impl Iterator<Item = (&ResourceName, Option<&str>, Fixed)> {
    pool.scalars().filter_map(|(name, free)| {
        let rest = name.as_str().strip_prefix(PREFIX)?;
        Some((name, rest.split_once('/').map(|(_, team)| team), free))
    })
}

/// Adds the devices of `pool` that a claim's GPUs would take. `None` if they are not there.
pub(super) fn with_devices(claim: Resources, pool: &Resources, team: &str) -> Option<Resources> {
    let amount = gpus_of(&claim);
    if is_fraction(amount) {
        let fitting = devices(pool).filter(|(_, owner, free)| {
            *free >= WHOLE || (*free >= amount && owner.is_none_or(|owner| owner == team))
        });
        let (name, ..) = fitting.min_by_key(|(.., free)| *free)?;
        return Some(claim.with_scalar(name.clone(), amount));
    }
    if amount.is_zero() || devices(pool).next().is_none() {
        return Some(claim);
    }
    let mut unused = devices(pool).filter(|(.., free)| *free >= WHOLE);
    (0..amount.whole()).try_fold(claim, |all, _| {
        Some(all.with_scalar(unused.next()?.0.clone(), WHOLE))
    })
}

/// Resources as the rest of the master knows them.
pub(super) fn without_devices(resources: &Resources) -> Resources {
    resources.filter(|name, _| !name.as_str().starts_with(PREFIX))
}

pub(super) fn free_gpus(pool: &Resources) -> FreeGpus {
    let free = || devices(pool).map(|(.., free)| free);
    if free().next().is_none() {
        return FreeGpus::new(gpus_of(pool).whole(), []);
    }
    FreeGpus::new(free().map(Fixed::whole).sum(), free())
}

/// What is free of the shared devices that only other teams may use.
pub(super) fn free_for_other_teams(pool: &Resources, team: &str) -> Fixed {
    let foreign = devices(pool)
        .filter(|(_, owner, free)| *free < WHOLE && owner.is_some_and(|owner| owner != team));
    foreign.fold(Fixed::ZERO, |sum, (.., free)| sum.saturating_add(free))
}
