//! Demand statements, read from the wire and validated.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use allotment_allocator::Amounts;
use allotment_proto::plan::{self, UserStanding};
use allotment_proto::policy::{KEY_LEN_MAX, RunTime};
use allotment_proto::{allot, convert};
use allotment_types::gpus::{check_gpus, is_fraction};
use allotment_types::resources::carve;
use allotment_types::{AgentId, Ranges, ResourceName, Resources, Role, TaskId, Timestamp};

use super::devices::with_devices;
use super::error::{DemandEntryError, DemandStatementError};
use super::summary::MainAmounts;
use crate::internal::core::agents::gpus::gpus_of;
use crate::internal::core::text::truncated;

/// The most entries of one statement. Every plan visits each of them.
pub(super) const ENTRIES_MAX: u32 = 10_000;
/// The most shapes and tasks of one all-or-nothing unit.
const SHAPES_MAX: usize = 100;
const TASKS_MAX: u64 = 10_000;
/// Tasks that may never end are not planned on an agent this close to its maintenance window.
const MAINTENANCE_MARGIN: Duration = Duration::from_secs(180);

/// A group of identical waiting units; `plan.proto` describes the fields.
#[derive(Debug, Clone, Default)]
pub(super) struct WaitingUnits {
    pub(super) key: Arc<str>,
    pub(super) shapes: Vec<WaitingShape>,
    pub(super) count: u32,
    pub(super) ahead: u32,
    pub(super) startable: u32,
    pub(super) priority: i32,
    pub(super) run_time: RunTime,
    pub(super) protected: bool,
    pub(super) spread: bool,
    pub(super) volumes: bool,
    pub(super) replaces: BTreeSet<TaskId>,
    pub(super) places: VecDeque<u32>,
    pub(super) has_sequel: bool,
    pub(super) user: UserStanding,
    /// The end of a stated delay. `startable` is 0 until the framework states it without.
    pub(super) not_before: Option<Timestamp>,
    /// With fractions of GPUs: the team whose devices it may share.
    pub(super) team: Arc<str>,
    /// The allocation module reserves for it, and the planner only preempts.
    pub(super) preemption_only: bool,
    /// It comes from a `Demand`.
    pub(super) is_demand: bool,
}

/// One kind of task in a unit.
#[derive(Debug, Clone, Default)]
pub(super) struct WaitingShape {
    pub(super) resources: Resources,
    pub(super) amounts: MainAmounts,
    pub(super) any_ports: usize,
    pub(super) copies: u32,
    pub(super) eligible: Option<Arc<EligibleAgentGroups>>,
    /// `Some(true)`: only reserved resources. `Some(false)`: only unreserved ones. `None`: both.
    pub(super) reserved: Option<bool>,
}

/// The agents that a task may use.
#[derive(Debug, Default)]
pub(super) struct EligibleAgentGroups {
    /// The index into `groups` of each agent.
    pub(super) group_of: BTreeMap<AgentId, usize>,
    /// How many more tasks each group takes, and how many it runs.
    pub(super) groups: Vec<(u32, u32)>,
}

impl WaitingUnits {
    /// Reads an entry that follows the `earlier` ones. `previous` has its key in the last statement.
    pub(super) fn from_wire(
        now: Timestamp,
        wire: &plan::DemandEntry,
        earlier: &[Self],
        previous: Option<&Self>,
    ) -> Result<Self, DemandStatementError> {
        let context = |error| DemandStatementError::InvalidEntry {
            key: truncated(&wire.key),
            error,
        };
        if !(1..=KEY_LEN_MAX).contains(&wire.key.len()) {
            return Err(context(DemandEntryError::KeyLength { limit: KEY_LEN_MAX }));
        }
        let n_tasks: u64 = wire.tasks.iter().map(|shape| u64::from(shape.copies)).sum();
        if wire.tasks.len() > SHAPES_MAX || !(1..=TASKS_MAX).contains(&n_tasks) {
            return Err(context(DemandEntryError::UnitSize {
                tasks: n_tasks,
                shapes: wire.tasks.len(),
                task_limit: TASKS_MAX,
                shape_limit: SHAPES_MAX,
            }));
        }
        let shapes = wire.tasks.iter().enumerate().map(|(at, shape)| {
            WaitingShape::from_wire(
                shape,
                earlier,
                previous.and_then(|previous| previous.shapes.get(at)),
            )
        });
        let replaces = wire
            .replaces
            .iter()
            .map(|id| TaskId::parse(id).map_err(DemandEntryError::Id));
        Ok(Self {
            key: wire.key.as_str().into(),
            shapes: shapes.collect::<Result<_, _>>().map_err(context)?,
            count: wire.count,
            ahead: wire.ahead.unwrap_or(u32::MAX),
            startable: wire
                .delay_millis
                .map(|_| 0)
                .or(wire.startable)
                .unwrap_or(u32::MAX),
            priority: wire.priority,
            run_time: wire.expected_run_time(),
            protected: wire.protected,
            spread: wire.spread,
            volumes: wire.volumes,
            replaces: replaces.collect::<Result<_, _>>().map_err(context)?,
            places: wire.places.clone().into(),
            has_sequel: wire.has_sequel && wire.ahead > Some(0),
            user: wire.user.unwrap_or_default(),
            not_before: wire
                .delay_millis
                .map(|ms| now + Duration::from_millis(ms.into())),
            team: Arc::default(),
            preemption_only: false,
            is_demand: false,
        })
    }

    /// The entry for a `Pending` or `Demand`, which state only a size and a count.
    pub(super) fn of_bundle(bundle: &Amounts, count: u32) -> Self {
        let mut shape = WaitingShape {
            copies: 1,
            ..WaitingShape::default()
        };
        for (name, amount) in bundle {
            if *name == ResourceName::PORTS {
                shape.any_ports = usize::try_from(amount.whole()).unwrap_or(usize::MAX);
            } else {
                shape.resources = shape.resources.with_scalar(name.clone(), *amount);
            }
        }
        shape.amounts = MainAmounts::of(&shape.resources);
        Self {
            key: format!("{}; {} ports", shape.resources, shape.any_ports).into(),
            shapes: vec![shape],
            count,
            ahead: u32::MAX,
            startable: u32::MAX,
            preemption_only: true,
            ..Self::default()
        }
    }

    /// The remaining lifetime that an agent needs for one of these tasks. `None` if any is enough.
    pub(super) const fn required_lifetime(&self) -> Option<Duration> {
        match self.run_time {
            RunTime::AtMost(time) => Some(time),
            RunTime::Finite => None,
            RunTime::Unknown | RunTime::Unlimited => Some(MAINTENANCE_MARGIN),
        }
    }

    pub(super) fn needs_gpus(&self) -> bool {
        (self.shapes.iter()).any(|shape| !gpus_of(&shape.resources).is_zero())
    }

    pub(super) fn has_gpu_fraction(&self) -> bool {
        (self.shapes.iter()).any(|shape| is_fraction(gpus_of(&shape.resources)))
    }

    /// The number of tasks in one unit.
    pub(super) fn n_tasks(&self) -> u32 {
        self.shapes.iter().map(|shape| shape.copies).sum()
    }

    /// The shapes with their indexes, hardest to place first.
    pub(super) fn hardest_first(&self) -> Vec<(usize, &WaitingShape)> {
        let mut shapes: Vec<_> = self.shapes.iter().enumerate().collect();
        shapes.sort_by_key(|(_, shape)| {
            let choice = shape
                .eligible
                .as_ref()
                .map_or(usize::MAX, |eligible| eligible.group_of.len());
            (
                choice,
                Reverse((shape.resources.cpus(), shape.resources.mem())),
            )
        });
        shapes
    }
}

impl WaitingShape {
    fn from_wire(
        wire: &plan::DemandShape,
        earlier: &[WaitingUnits],
        previous: Option<&Self>,
    ) -> Result<Self, DemandEntryError> {
        let resources = convert::resources_from_wire(&wire.resources)?;
        if resources.is_empty() || resources != resources.plain() {
            return Err(DemandEntryError::NotPlainResources {
                resources: truncated(&resources.to_string()),
            });
        }
        check_gpus(gpus_of(&resources))?;
        let eligible = match &wire.eligible {
            None => match wire.eligible_as {
                Some(index) => {
                    let model = earlier.get(index as usize).and_then(|it| it.shapes.first());
                    model
                        .ok_or(DemandEntryError::NoEarlierEntry { index })?
                        .eligible
                        .clone()
                }
                None => None,
            },
            Some(eligible) if eligible.unchanged() => {
                let previous = previous.and_then(|shape| shape.eligible.clone());
                // A statement made for an earlier connection; a complete one follows it.
                Some(previous.unwrap_or_default())
            }
            Some(eligible) => Some(Arc::new(EligibleAgentGroups::from_wire(eligible)?)),
        };
        Ok(Self {
            amounts: MainAmounts::of(&resources),
            resources,
            any_ports: wire.any_ports as usize,
            copies: wire.copies,
            eligible,
            reserved: wire.reserved,
        })
    }

    /// Like [`Self::claim_from`], with the task's GPU devices.
    pub(super) fn claim_on(&self, pool: &Resources, role: &Role, team: &str) -> Option<Resources> {
        with_devices(self.claim_from(pool, role)?, pool, team)
    }

    /// The resources that one task would take from `pool` in `role`. `None` if it does not fit.
    pub(super) fn claim_from(&self, pool: &Resources, role: &Role) -> Option<Resources> {
        if self
            .resources
            .scalars()
            .any(|(name, amount)| pool.scalar(name) < amount)
        {
            return None;
        }
        let mut allowed_lots = pool.filter(|_, lot| {
            lot.is_open_to(role)
                && self
                    .reserved
                    .is_none_or(|wanted| wanted == lot.reserved_for().is_some())
        });
        let mut needed = self.resources.clone();
        if self.any_ports > 0 {
            let usable = Ranges::new([(1, u16::MAX.into())]).difference(&needed.ports());
            let free = usable.difference(&usable.difference(&allowed_lots.ports()));
            if free.count() < self.any_ports as u64 {
                return None;
            }
            let chosen = Ranges::new(free.numbers().take(self.any_ports).map(|port| (port, port)));
            needed.add(&Resources::EMPTY.with_ranges(ResourceName::PORTS, chosen));
        }
        if allowed_lots.iter().all(|(_, lot, _)| lot.is_plain()) {
            return allowed_lots.contains(&needed).then_some(needed);
        }
        carve(&mut allowed_lots, &needed)
    }
}

impl EligibleAgentGroups {
    fn from_wire(wire: &allot::EligibleAgents) -> Result<Self, DemandEntryError> {
        let mut eligible = Self::default();
        for (at, group) in wire.groups.iter().enumerate() {
            eligible
                .groups
                .push((group.capacity.unwrap_or(u32::MAX), group.running()));
            for agent in &group.agents {
                let id = AgentId::parse(agent)?;
                if eligible.group_of.insert(id, at).is_some() {
                    return Err(DemandEntryError::DuplicateAgent {
                        agent: agent.clone(),
                    });
                }
            }
        }
        Ok(eligible)
    }
}
