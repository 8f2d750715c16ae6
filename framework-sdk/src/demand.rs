//! Report all waiting work to the master, so that it can reserve, backfill and preempt for it.
//!
//! [`crate::scheduling`] does that for you. Use [`Demands`] only with raw offers.
//!
//! ```
//! use allotment_framework_sdk::Role;
//! use allotment_framework_sdk::demand::{Demands, RunTime, Shape, Waiting};
//!
//! let mut render = Waiting::new("render", vec![Shape::new("cpus:8;mem:4096".parse()?)], 20);
//! render.run_time = RunTime::Finite;
//!
//! let mut demands = Demands::default();
//! // Pass the call and its extras to `Handle::call_with`.
//! assert!(demands.state(&Role::star(), vec![render.clone()]).is_some());
//! assert!(demands.state(&Role::star(), vec![render]).is_none(), "nothing changed");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Label each launched task with a [`TaskPolicy`] that names its entry, and use an offer that
//! [`crate::Plan::earmark`] names for that entry only.
//!
//! - A *statement* is the message that reports all waiting work of one role. It replaces the
//!   previous one.
//! - An *entry* (`Waiting`) is one item of a statement: a key and a number of identical units.
//! - A *unit* is a set of tasks that start together, each described by a `Shape`.
//! - An *earmarked* offer is one that the master made for a specific entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use allotment_proto::plan::UserStanding;
use allotment_proto::plan::{DemandEntry, DemandShape, RoleDemand, V1_ENTRIES_MAX};
pub use allotment_proto::policy::{RunTime, TaskPolicy};
use allotment_proto::{allot, convert};
use allotment_types::{AgentId, Ranges, ResourceName, Resources, Role, TaskId, Timestamp};

use crate::{Call, Extras, Pending};

/// The number of entries that every master accepts for one role. See [`crate::Plan::entries_max`].
pub const ENTRIES_MAX: usize = V1_ENTRIES_MAX;
/// The preemption priority of tasks that a person or other tasks wait for, such as `allot run` and
/// Spark drivers. Batch jobs stay below it.
pub const PRIORITY_INTERACTIVE: i32 = 1000;
/// The default preemption priority of service instances.
pub const PRIORITY_SERVICE: i32 = 2000;

/// Identical units that wait. The tasks of one unit start together or not at all.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Waiting {
    /// Unique in the role, at most 1,024 bytes.
    pub key: String,
    /// The tasks of one unit.
    pub tasks: Vec<Shape>,
    /// The number of units.
    pub count: u32,
    /// How many of these units are served before the next entry; `None`: all. The master reserves
    /// resources only for those.
    pub ahead: Option<u32>,
    /// How many units the framework's own rules let start now; `None`: all.
    pub startable: Option<u32>,
    /// Higher priorities are served first within the role.
    pub priority: i32,
    /// With [`RunTime::AtMost`] the unit can be backfilled.
    pub run_time: RunTime,
    /// The tasks cannot be preempted, so they do not borrow guaranteed resources.
    pub protected: bool,
    /// Offer different agents where there is a choice.
    pub spread: bool,
    /// Add the role's free persistent volumes to earmarked offers.
    pub volumes: bool,
    /// Running tasks that stop once these run. Until then the role may exceed its share.
    pub replaces: Vec<TaskId>,
    /// The units cannot start before this time, as during a restart backoff. The master keeps the room
    /// of the entry's ended [`RunTime::Unlimited`] tasks, and lends it to tasks that end by then.
    pub not_before: Option<Timestamp>,
    /// The place of each unit in the framework's order, if the units of several entries alternate.
    /// Further units have the last one.
    pub places: Vec<u32>,
    /// The statement leaves out work, or its order, behind the [`Self::ahead`] units. Once those have
    /// room, the master waits for the next statement before it divides the rest.
    pub has_sequel: bool,
    /// The standing of the entry's user, if the framework shares among users.
    pub user: Option<UserStanding>,
}

/// One kind of task in a unit.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shape {
    /// Plain amounts, and the specific ports that it requires.
    pub resources: Resources,
    /// The number of further ports.
    pub any_ports: u32,
    /// How many such tasks one unit has.
    pub copies: u32,
    /// The agents that it may use; `None`: all.
    pub eligible: Option<Arc<Vec<AgentGroup>>>,
    /// `Some(true)`: only reserved resources; `Some(false)`: only unreserved ones.
    pub reserved: Option<bool>,
}

/// Agents that a placement constraint treats alike, such as one rack.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AgentGroup {
    /// Each agent is in at most one group.
    pub agents: Vec<AgentId>,
    /// How many more tasks the group may take; `None`: any number.
    pub capacity: Option<u32>,
    /// The number of tasks that already run in the group.
    pub running: u32,
}

impl Waiting {
    /// `count` units of these tasks, with defaults for the rest.
    pub fn new(key: impl Into<String>, tasks: Vec<Shape>, count: usize) -> Self {
        Self {
            key: key.into(),
            tasks,
            count: u32::try_from(count).unwrap_or(u32::MAX),
            ..Self::default()
        }
    }

    fn to_wire(
        &self,
        now: Timestamp,
        previous: Option<&Self>,
        listed: &ListedAgents,
    ) -> DemandEntry {
        let tasks = self.tasks.iter().enumerate().map(|(index, shape)| {
            shape.to_wire(
                previous.and_then(|previous| previous.tasks.get(index)),
                listed,
            )
        });
        let millis = |at: Timestamp| u32::try_from(at.since(now).as_millis()).unwrap_or(u32::MAX);
        let mut wire = DemandEntry::default();
        wire.key.clone_from(&self.key);
        wire.tasks = tasks.collect();
        (wire.count, wire.ahead, wire.startable) = (self.count, self.ahead, self.startable);
        wire.priority = self.priority;
        wire.set_expected_run_time(self.run_time);
        (wire.protected, wire.spread, wire.volumes) = (self.protected, self.spread, self.volumes);
        wire.replaces = self.replaces.iter().map(ToString::to_string).collect();
        wire.delay_millis = self.not_before.map(millis);
        wire.places.clone_from(&self.places);
        (wire.has_sequel, wire.user) = (self.has_sequel, self.user);
        wire
    }
}

/// The lists of agents that a statement has spelled out so far, each with the index of its entry.
type ListedAgents = BTreeMap<*const Vec<AgentGroup>, u32>;

impl Shape {
    /// One task that runs on any agent.
    pub const fn new(resources: Resources) -> Self {
        Self {
            resources,
            any_ports: 0,
            copies: 1,
            eligible: None,
            reserved: None,
        }
    }

    fn to_wire(&self, previous: Option<&Self>, listed: &ListedAgents) -> DemandShape {
        let is_unchanged = previous.is_some_and(|previous| previous.eligible == self.eligible);
        let mut wire = DemandShape::default();
        let groups = self.eligible.as_ref();
        wire.eligible_as = groups.and_then(|groups| listed.get(&Arc::as_ptr(groups)).copied());
        wire.eligible = groups.filter(|_| wire.eligible_as.is_none()).map(|groups| {
            let groups =
                groups
                    .iter()
                    .take_while(|_| !is_unchanged)
                    .map(|group| allot::AgentGroup {
                        agents: group.agents.iter().map(ToString::to_string).collect(),
                        capacity: group.capacity,
                        running: Some(group.running),
                    });
            allot::EligibleAgents {
                groups: groups.collect(),
                unchanged: Some(is_unchanged),
            }
        });
        wire.resources = convert::resources_to_wire(&self.resources, None);
        (wire.any_ports, wire.copies, wire.reserved) = (self.any_ports, self.copies, self.reserved);
        wire
    }
}

impl AgentGroup {
    /// These agents without further constraints, for [`Shape::eligible`].
    pub fn only(agents: impl IntoIterator<Item = AgentId>) -> Arc<Vec<Self>> {
        Arc::new(vec![Self {
            agents: agents.into_iter().collect(),
            ..Self::default()
        }])
    }
}

/// The demand that was last sent for one role.
#[derive(Debug, PartialEq)]
struct RoleStatement {
    waiting: Vec<Waiting>,
    keep_offers: bool,
}

/// Tracks the demand that was sent to the master, and creates the calls that update it.
#[derive(Debug, Default)]
pub struct Demands {
    /// Fill [`crate::Plan::agents`].
    pub watch_agents: bool,
    /// Tasks without a [`TaskPolicy`] run indefinitely and are never preempted.
    pub protect_unlabelled: bool,
    /// Receive offers in a role even while nothing waits in it.
    pub keep_offers: bool,
    stated: BTreeMap<Role, RoleStatement>,
    stale: BTreeSet<Role>,
    budgets: BTreeMap<String, u32>,
    changed_budgets: BTreeSet<String>,
}

impl Demands {
    /// Call this after each subscription and each change of roles: everything is stated again.
    pub fn reset(&mut self) {
        self.stated.clear();
        self.changed_budgets.extend(self.budgets.keys().cloned());
    }

    /// Call this after a launch. The master has lowered its counts, so the next statement is sent
    /// even if it equals the last.
    pub fn on_launch(&mut self, role: &Role) {
        self.stale.insert(role.clone());
    }

    /// Sets how many tasks of a disruption budget must keep running; `None`: all of them. The next
    /// statement carries it.
    pub fn set_budget(&mut self, name: &str, minimum: Option<u32>) {
        let before = match minimum {
            Some(minimum) => self.budgets.insert(name.to_owned(), minimum),
            None => self.budgets.remove(name),
        };
        self.changed_budgets
            .extend((before != minimum).then(|| name.to_owned()));
    }

    /// The call that states the waiting work of a role, in order. `None` if the master already has
    /// it. A master of an earlier version reads the call as a plain [`Call::Pending`].
    ///
    /// An entry with [`Waiting::not_before`] is delayed until you state it without. Use
    /// [`Self::state_at`] to let the master lend its room meanwhile.
    pub fn state(&mut self, role: &Role, waiting: Vec<Waiting>) -> Option<(Call, Extras)> {
        self.state_at(Timestamp::MAX, role, waiting)
    }

    /// Like [`Self::state`], with the current time for [`Waiting::not_before`].
    pub fn state_at(
        &mut self,
        now: Timestamp,
        role: &Role,
        waiting: Vec<Waiting>,
    ) -> Option<(Call, Extras)> {
        let previous = self.stated.get(role);
        let current = RoleStatement {
            waiting,
            keep_offers: self.keep_offers,
        };
        if !self.stale.remove(role) && previous == Some(&current) && self.changed_budgets.is_empty()
        {
            return None;
        }
        let mut statement = RoleDemand::default();
        statement.role = role.to_string();
        statement.entries = entries_to_wire(
            now,
            &current.waiting,
            previous.map_or(&[], |it| &it.waiting),
        );
        statement.keep_offers = self.keep_offers;
        statement.watch_agents = self.watch_agents;
        statement.protect_unlabelled = self.protect_unlabelled;
        for name in std::mem::take(&mut self.changed_budgets) {
            match self.budgets.get(&name) {
                Some(minimum) => drop(statement.budgets.insert(name, *minimum)),
                None => statement.removed_budgets.push(name),
            }
        }
        let call = Call::Pending {
            role: role.clone(),
            tasks: Some(sizes(&current.waiting)),
        };
        self.stated.insert(role.clone(), current);
        Some((call, Extras::with_statement(statement)))
    }
}

/// Lists of agents can be long, so each is sent only when it changes, and once in a statement.
fn entries_to_wire(now: Timestamp, current: &[Waiting], previous: &[Waiting]) -> Vec<DemandEntry> {
    let constrained =
        (previous.iter()).filter(|it| it.tasks.iter().any(|it| it.eligible.is_some()));
    let previous: BTreeMap<&str, &Waiting> = constrained.map(|it| (it.key.as_str(), it)).collect();
    let mut listed = ListedAgents::new();
    let entries = current.iter().zip(0..).map(|(entry, index)| {
        let wire = entry.to_wire(now, previous.get(entry.key.as_str()).copied(), &listed);
        if let Some((shape, sent)) = entry.tasks.first().zip(wire.tasks.first())
            && sent.eligible.as_ref().is_some_and(|it| !it.unchanged())
        {
            listed.extend(
                shape
                    .eligible
                    .as_ref()
                    .map(|groups| (Arc::as_ptr(groups), index)),
            );
        }
        wire
    });
    entries.collect()
}

/// The sizes and counts of the first entries.
fn sizes(waiting: &[Waiting]) -> Vec<Pending> {
    const SIZES_MAX: usize = 16;
    let mut sizes: Vec<Pending> = Vec::new();
    for (entry, shape) in waiting
        .iter()
        .filter(|entry| entry.not_before.is_none())
        .flat_map(|entry| entry.tasks.iter().map(move |shape| (entry, shape)))
        .take(SIZES_MAX)
    {
        let n_ports = shape.resources.ports().count() + u64::from(shape.any_ports);
        let task = shape.resources.clone().with_ranges(
            ResourceName::PORTS,
            Ranges::new((n_ports > 0).then_some((1, n_ports))),
        );
        let count = entry.count.saturating_mul(shape.copies);
        match sizes.iter_mut().find(|known| known.task == task) {
            Some(known) => known.count = known.count.saturating_add(count),
            None => sizes.push(Pending { task, count }),
        }
    }
    sizes
}
