//! The room of a service's ended task, which is kept for the task that replaces it.
//!
//! The room is withheld from the moment of the release, before the framework can state anything. It
//! becomes a hold once the task's entry can start, and ends with the next launch for that entry.

pub(super) mod stored;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_allocator::Grant;
use allotment_proto::policy::{RunTime, TaskPolicy};
use allotment_types::{AgentId, ExecutorId, FrameworkId, Resources, Role, TaskId, Timestamp};

use super::{ClusterDemand, DemandEntry, DemandEntryId, DemandHold, HoldClaim, PlanningView};
use crate::internal::core::agents::agent::{AgentState, MasterAgent};
use crate::internal::core::operator::shares::RoleWeightsAndQuotas;
use crate::internal::core::tables::ClusterTables;
use crate::internal::core::tasks::task::MasterTask;

/// How long a framework may take to learn of the end, or to return after a disconnection.
const NOTICE_TIME: Duration = Duration::from_secs(60);
/// A framework's statement follows its acknowledgement within this time.
const AFTER_ACKNOWLEDGEMENT: Duration = Duration::from_millis(500);
/// The same for an update of the master, which is not acknowledged.
const AFTER_MASTER_UPDATE: Duration = Duration::from_secs(5);
/// The longest time that room is kept beyond a stated delay. It covers a reboot.
const KEPT_MAX: Duration = Duration::from_secs(600);

/// A task, or the default executor of a task group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum RoomOwner {
    Task(TaskId),
    Group(AgentId, ExecutorId),
    /// Either, under an earlier leader. It has the number of its key in the store.
    Restored(u64),
}

#[derive(Debug)]
pub(super) struct KeptRoom {
    pub(super) entry: DemandEntryId,
    pub(super) agent: AgentId,
    pub(super) resources: Resources,
    /// It ends then, unless its entry waits.
    released_at: Timestamp,
    /// It ends then in any case.
    expires_at: Timestamp,
    /// Its entry waited for it in the last plan.
    is_awaited: bool,
    /// The number of its key, if it is in the store.
    stored_as: Option<u64>,
}

/// All kept room.
#[derive(Debug, Default)]
pub(super) struct KeptRooms {
    rooms: BTreeMap<(FrameworkId, RoomOwner), KeptRoom>,
    /// The owners of each entry's rooms.
    by_entry: BTreeMap<DemandEntryId, BTreeSet<RoomOwner>>,
    writes: stored::KeptRoomWrites,
}

/// Kept room as the planner's input.
#[derive(Debug)]
pub(super) struct PlanningKeptRoom<'a> {
    pub(super) room: &'a KeptRoom,
    /// The entry may still use the agent. Otherwise only the quota is kept.
    pub(super) is_on_agent: bool,
    /// Its unit can start, so a hold takes its place.
    pub(super) is_due: bool,
    /// Tasks that end by then may use it.
    pub(super) lent_until: Option<Timestamp>,
}

impl KeptRooms {
    pub(super) fn len(&self) -> usize {
        self.rooms.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &KeptRoom> {
        self.rooms.values()
    }

    fn of_entry<'a>(
        &'a self,
        entry: &DemandEntryId,
    ) -> impl Iterator<Item = (&'a (FrameworkId, RoomOwner), &'a KeptRoom)> + use<'a> {
        let owners = self.by_entry.get_key_value(entry).into_iter();
        let keys = owners.flat_map(|(entry, owners)| {
            (owners.iter()).map(|owner| (entry.framework.clone(), owner.clone()))
        });
        keys.filter_map(|key| self.rooms.get_key_value(&key))
    }

    fn remove(&mut self, key: &(FrameworkId, RoomOwner)) {
        if let Some(room) = self.rooms.remove(key)
            && let Entry::Occupied(mut owners) = self.by_entry.entry(room.entry)
        {
            self.writes.delete(room.stored_as);
            owners.get_mut().remove(&key.1);
            if owners.get().is_empty() {
                owners.remove();
            }
        }
    }
}

impl KeptRoom {
    /// The hold that starts the entry's unit in this room.
    pub(super) fn hold(&self, now: Timestamp, n_tasks: u32) -> DemandHold {
        let claim = HoldClaim {
            shape: 0,
            agent: self.agent.clone(),
            resources: self.resources.clone(),
        };
        DemandHold {
            claims: vec![claim; n_tasks as usize],
            is_restart: true,
            ..DemandHold::new(self.entry.clone(), now)
        }
    }
}

/// The demand key of a task that runs until it is stopped.
fn service_key(policy: Option<&TaskPolicy>) -> Option<&str> {
    let policy = policy.filter(|policy| policy.run_time == RunTime::Unlimited)?;
    policy.demand.as_deref()
}

/// The key under which a task's room is kept. A preempted task keeps nothing.
fn kept_key(task: &MasterTask) -> Option<&str> {
    let is_preempted = (task.kill.as_ref()).is_some_and(|it| it.preemption_reason.is_some());
    service_key(task.policy.as_deref()).filter(|_| !is_preempted)
}

/// The tasks that the master still has of one executor.
fn members<'a>(
    cluster: ClusterTables<'a>,
    agent: &'a MasterAgent,
    (id, executor): (&'a FrameworkId, &'a ExecutorId),
) -> impl Iterator<Item = &'a MasterTask> {
    let framework = cluster.frameworks.get(id);
    (agent.tasks.iter().filter(move |(owner, _)| owner == id))
        .filter_map(move |(_, member)| framework?.tasks.get(member))
        .filter(move |member| member.executor.as_ref() == Some(executor))
}

impl ClusterDemand {
    /// Keeps the room and quota that a service's task has just released.
    pub(in crate::internal::core) fn keep_room_of_task(
        &mut self,
        cluster: ClusterTables<'_>,
        shares: &RoleWeightsAndQuotas,
        (id, task): (&TaskId, &MasterTask),
    ) {
        // The room of a task whose replacement borrowed some goes to the lender.
        let owes_room = (self.frameworks.get(&task.grant.framework))
            .is_some_and(|it| it.replaced.contains_key(id));
        let is_candidate = !owes_room && (task.executor.is_some() || kept_key(task).is_some());
        let Some(agent) = is_candidate
            .then(|| cluster.agents.get(&task.agent))
            .flatten()
        else {
            return;
        };
        // A group's executor may end before its tasks do.
        let group = task.executor.as_ref().filter(|executor| {
            let key = (task.grant.framework.clone(), (*executor).clone());
            (agent.executors.get(&key)).is_none_or(|it| it.info.command.is_none())
        });
        match (group, kept_key(task)) {
            (Some(executor), _) => {
                self.keep_room_of_group(cluster, shares, (agent, executor), &task.grant)
            }
            (None, Some(key)) => {
                let owner = RoomOwner::Task(id.clone());
                self.add_kept_room(
                    cluster.now,
                    shares,
                    (agent, owner),
                    || Some(key),
                    &task.grant,
                );
            }
            (None, None) => {}
        }
    }

    /// Adds the room of a group's task or executor to that of the group, if it is a service.
    pub(in crate::internal::core) fn keep_room_of_group(
        &mut self,
        cluster: ClusterTables<'_>,
        shares: &RoleWeightsAndQuotas,
        (agent, executor): (&MasterAgent, &ExecutorId),
        grant: &Grant,
    ) {
        let key = || members(cluster, agent, (&grant.framework, executor)).find_map(kept_key);
        let owner = RoomOwner::Group(agent.id.clone(), executor.clone());
        self.add_kept_room(cluster.now, shares, (agent, owner), key, grant);
    }

    /// `key` is asked only for an owner's first resources.
    fn add_kept_room<'a>(
        &mut self,
        now: Timestamp,
        shares: &RoleWeightsAndQuotas,
        (agent, owner): (&MasterAgent, RoomOwner),
        key: impl FnOnce() -> Option<&'a str>,
        grant: &Grant,
    ) {
        let is_away = matches!(agent.state, AgentState::Unreachable { .. });
        let room = match self.kept.rooms.entry((grant.framework.clone(), owner)) {
            Entry::Occupied(room) => room.into_mut(),
            Entry::Vacant(vacant) => {
                let Some(key) = key() else {
                    return;
                };
                let entry = DemandEntryId {
                    framework: grant.framework.clone(),
                    role: grant.role.clone(),
                    key: key.into(),
                };
                let owners = self.kept.by_entry.entry(entry.clone()).or_default();
                owners.insert(vacant.key().1.clone());
                vacant.insert(KeptRoom {
                    entry,
                    agent: agent.id.clone(),
                    resources: Resources::EMPTY,
                    released_at: now + if is_away { KEPT_MAX } else { NOTICE_TIME },
                    expires_at: now + KEPT_MAX,
                    is_awaited: false,
                    stored_as: None,
                })
            }
        };
        // Volumes and revocable cores are not offered to others in the task's place.
        let resources =
            (grant.resources).filter(|_, lot| lot.volume().is_none() && !lot.is_revocable());
        room.resources.add(&resources);
        // A round may run before the next plan.
        self.withhold(shares, &grant.role, &agent.id, &resources);
    }

    /// Notes that the master has forgotten a task, so its framework knows of the end.
    pub(in crate::internal::core) fn on_task_archived(
        &mut self,
        cluster: ClusterTables<'_>,
        (id, task): (&TaskId, &MasterTask),
    ) {
        if self.kept.rooms.is_empty() {
            return;
        }
        let framework = cluster.frameworks.get(&task.grant.framework);
        let agent = cluster.agents.get(&task.agent);
        let Some(agent) = agent.filter(|_| framework.is_some_and(|it| it.conn().is_some())) else {
            return;
        };
        let was_acknowledged = task.status.as_ref().is_some_and(|it| it.uuid.is_some());
        let delay = if was_acknowledged {
            AFTER_ACKNOWLEDGEMENT
        } else {
            AFTER_MASTER_UPDATE
        };
        let is_last = |executor: &ExecutorId| {
            members(cluster, agent, (&task.grant.framework, executor))
                .next()
                .is_none()
        };
        let group = task.executor.clone().filter(is_last);
        let group = group.map(|executor| RoomOwner::Group(agent.id.clone(), executor));
        for owner in group.into_iter().chain([RoomOwner::Task(id.clone())]) {
            if let Some(room) = self
                .kept
                .rooms
                .get_mut(&(task.grant.framework.clone(), owner))
            {
                room.released_at = room.released_at.min(cluster.now + delay);
                self.wake_at = self.wake_at.into_iter().chain([room.released_at]).min();
            }
        }
    }

    /// Ends one kept room of the entry that a launch serves: that on its agent, if there is one.
    pub(in crate::internal::core) fn use_kept_room(
        &mut self,
        (id, role): (&FrameworkId, &Role),
        agent: &AgentId,
        policy: Option<&TaskPolicy>,
    ) {
        let Some(key) = service_key(policy) else {
            return;
        };
        let rooms = self.kept.of_entry(&DemandEntryId {
            framework: id.clone(),
            role: role.clone(),
            key: key.into(),
        });
        if let Some((owner, _)) = rooms.min_by_key(|(_, room)| room.agent != *agent) {
            self.kept.remove(&owner.clone());
        }
    }

    /// Ends the kept room of an unreachable task that turns out to be alive.
    pub(in crate::internal::core) fn on_task_returned(
        &mut self,
        (id, task): (&TaskId, &MasterTask),
    ) {
        let group = (task.executor.clone()).map(|it| RoomOwner::Group(task.agent.clone(), it));
        for owner in group.into_iter().chain([RoomOwner::Task(id.clone())]) {
            self.kept.remove(&(task.grant.framework.clone(), owner));
        }
    }

    /// Ends the room that nothing waits for any longer.
    pub(super) fn review_kept_rooms(&mut self, view: PlanningView<'_>) {
        let now = view.cluster.now;
        let mut kept = std::mem::take(&mut self.kept);
        let mut n_rooms: BTreeMap<DemandEntryId, u32> = BTreeMap::new();
        let (mut next_release, mut ended) = (None, Vec::new());
        for (key @ (id, _), room) in &mut kept.rooms {
            let n_earlier = n_rooms.entry(room.entry.clone()).or_default();
            let entry = self
                .entry(&room.entry)
                .filter(|it| it.waiting.count > *n_earlier);
            let has_stated =
                (self.frameworks.get(id)).is_some_and(|it| it.roles.contains_key(&room.entry.role));
            let was_awaited = std::mem::replace(&mut room.is_awaited, entry.is_some());
            if let Some(entry) = entry {
                room.released_at = now + NOTICE_TIME;
                if let Some(at) = entry.waiting.not_before {
                    room.expires_at = room.expires_at.max(at + KEPT_MAX);
                    kept.writes.put(room);
                }
            } else if was_awaited && has_stated {
                room.released_at = now;
            }
            let is_kept = now < room.released_at.min(room.expires_at)
                && entry.is_none_or(|entry| !entry.declined.contains_key(&room.agent))
                && (view.cluster.frameworks.get(id)).is_some_and(|it| !it.is_removed());
            *n_earlier += u32::from(is_kept && room.is_awaited);
            next_release = next_release
                .into_iter()
                .chain(is_kept.then_some(room.released_at))
                .min();
            ended.extend((!is_kept).then(|| key.clone()));
        }
        ended.iter().for_each(|key| kept.remove(key));
        self.kept = kept;
        self.wake_at = self.wake_at.into_iter().chain(next_release).min();
    }

    pub(super) fn planning_kept_rooms(&self, view: PlanningView<'_>) -> Vec<PlanningKeptRoom<'_>> {
        let mut n_rooms: BTreeMap<&DemandEntryId, u32> = BTreeMap::new();
        let rooms = self.kept.iter().map(|room| {
            let DemandEntryId {
                framework, role, ..
            } = &room.entry;
            let waiting =
                (self.entry(&room.entry).filter(|_| room.is_awaited)).map(|it| &it.waiting);
            let n_earlier = n_rooms.entry(&room.entry).or_default();
            let is_due = waiting.is_some_and(|it| it.startable > *n_earlier)
                && super::snapshot::takes_offers(view, framework, role);
            *n_earlier += u32::from(waiting.is_some());
            let mut shapes = waiting.into_iter().flat_map(|it| &it.shapes);
            PlanningKeptRoom {
                room,
                is_on_agent: shapes.all(|shape| {
                    (shape.eligible.as_ref()).is_none_or(|it| it.group_of.contains_key(&room.agent))
                }),
                is_due,
                lent_until: waiting.and_then(|it| it.not_before),
            }
        });
        rooms.collect()
    }

    /// The room that is kept for an entry.
    pub(super) fn kept_room_of(
        &self,
        framework: &FrameworkId,
        role: &Role,
        entry: &DemandEntry,
    ) -> Option<&KeptRoom> {
        let mut rooms = self.kept.of_entry(&DemandEntryId {
            framework: framework.clone(),
            role: role.clone(),
            key: entry.waiting.key.clone(),
        });
        rooms.next().map(|(_, room)| room)
    }
}
