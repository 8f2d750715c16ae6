//! Apps with persistent volumes: each instance returns to the agent that has its data.
//!
//! Volumes are created from reserved disk, using one offer. The next offer of that agent contains
//! them, and the instance starts there. Replaced instances restart on the same agent. When an app
//! is scaled down, its instances are *parked* and later return with their data. Abandoned volumes
//! are destroyed as soon as they are offered. Only volumes that are recorded as abandoned are
//! destroyed, never ones that an earlier run of this framework may have kept.

use std::time::Duration;

use allotment_framework_sdk::api::Operation;
use allotment_types::resources::ReservationKind;
use allotment_types::{AgentId, Fixed, Lot, Name, Resources, Role, Timestamp};

use crate::core::Core;
use crate::core::app::App;
use crate::core::container::{DiskKind, Persistent, Volume};
use crate::core::id::{AppId, InstanceId};
use crate::core::instance::{Goal, Instance};
use crate::core::place::{Reason, Room};
use crate::core::{disks, spread};

/// If volumes are not offered within this time after their creation was requested, the request was
/// rejected.
const MADE_WITHIN: Duration = Duration::from_secs(10);
/// How long offers are requested after volumes were abandoned. Their tasks have ended by then.
const CLEARED_WITHIN: Duration = Duration::from_secs(60);

/// The location of an instance's volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Home {
    /// The agent.
    pub agent: AgentId,
    /// When their creation was requested.
    pub since: Timestamp,
    /// Whether they have been offered since.
    pub exists: bool,
    /// The role that they are reserved for, unless that is the framework's.
    pub role: Option<Role>,
}

/// The location of abandoned volumes: agent and role, as in [`Home`].
pub(in crate::core) type Left = (AgentId, Option<Role>);

/// An instance that is scaled away but keeps its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parked {
    /// The number of its next task.
    pub incarnation: u32,
    /// Where its data is.
    pub home: Home,
}

impl App {
    /// The app's persistent volumes, each with its path and specification.
    pub fn kept_volumes(&self) -> impl Iterator<Item = (&str, &Persistent)> {
        let volumes = self.container.iter().flat_map(|c| &c.volumes);
        volumes.filter_map(|volume| match volume {
            Volume::Persistent {
                container_path,
                persistent,
                ..
            } => Some((container_path.as_str(), persistent)),
            Volume::Host { .. } | Volume::Secret { .. } | Volume::External { .. } => None,
        })
    }

    /// Whether its instances have data that outlives their tasks.
    pub fn is_resident(&self) -> bool {
        self.kept_volumes().next().is_some()
    }
}

/// The id of a volume, unique among the frameworks of a role. It contains only the last part of the
/// instance's id, which may be long.
pub fn volume_id(framework: &str, instance: &InstanceId, path: &str) -> String {
    let instance = instance.as_str();
    let uuid = instance.rsplit_once("instance-");
    let uuid = uuid.map_or(instance, |(_, uuid)| uuid);
    format!("{framework}#{path}#{uuid}")
}

/// The disk that was reserved dynamically for these volumes. `None` if their agent reserves all of
/// it statically.
fn reserved_for(volumes: &Resources) -> Option<Resources> {
    let reserved = volumes.relotted(Lot::without_volume).filter(|_, lot| {
        let last = lot.reservations().last();
        last.is_some_and(|last| last.kind == ReservationKind::Dynamic)
    });
    (!reserved.is_empty()).then_some(reserved)
}

impl Core {
    /// The volumes of an instance, if an offer has them all. Their ids identify them: a MOUNT disk
    /// has its own size, and an operator may have resized the others.
    fn volumes_in(&self, room: &Room, app: &App, instance: &InstanceId) -> Option<Resources> {
        if room.volumes.is_empty() {
            return None;
        }
        let (role, mut volumes) = (self.role_of(app), Resources::EMPTY);
        for (path, _) in app.kept_volumes() {
            let id = volume_id(&self.settings.name, instance, path);
            let found = room.volumes.filter(|_, lot| {
                lot.reserved_for() == Some(&role) && lot.volume().is_some_and(|own| own.id == id)
            });
            if found.is_empty() {
                return None;
            }
            volumes.add(&found);
        }
        Some(volumes)
    }

    /// The volumes that a new instance would get from an offer, if its disks suffice.
    fn new_volumes(&self, room: &Room, app: &App, instance: &InstanceId) -> Option<Resources> {
        let wanted = app.root_volume_size().saturating_add(app.amounts().disk);
        if room.left.plain().disk() < wanted {
            return None;
        }
        let role = self.role_of(app);
        let dedicated = disks::choose(app, &role, &room.offer.resources).ok()?;
        let on_root = app
            .kept_volumes()
            .filter(|(_, own)| own.kind == DiskKind::Root)
            .map(|(path, own)| {
                let size = Fixed::units(own.size);
                (path, Resources::EMPTY.with_scalar(Name::DISK, size))
            });
        let mut volumes = Resources::EMPTY;
        for (path, mut disk) in on_root.chain(dedicated) {
            if disk.iter().all(|(_, lot, _)| lot.reserved_for().is_none()) {
                disk = disk.reserved(&role, None);
            }
            let id = volume_id(&self.settings.name, instance, path);
            volumes.add(&disk.as_volume(&id, path, None));
        }
        Some(volumes)
    }

    /// Restricts a resident instance's suitable offers to the one with its volumes. If it has no
    /// volumes yet, creates them in one of those offers.
    pub(in crate::core) fn find_home(
        &mut self,
        now: Timestamp,
        spec: &App,
        id: &InstanceId,
        rooms: &mut [Room],
        verdicts: &mut [Result<(), Reason>],
    ) {
        self.app_demands.remove(&spec.id);
        let home = self.instance_mut(&spec.id, id).and_then(|i| i.home.clone());
        let Some(home) = home else {
            self.make_home(now, spec, id, rooms, verdicts);
            for verdict in verdicts.iter_mut().filter(|verdict| verdict.is_ok()) {
                *verdict = Err(Reason::InsufficientDisk);
            }
            return;
        };
        let (mut is_here, mut is_missing) = (false, false);
        for (room, verdict) in rooms.iter().zip(&mut *verdicts) {
            // A volume with the same id on another agent is a copy, and may be stale.
            if room.offer.agent == home.agent && self.volumes_in(room, spec, id).is_some() {
                is_here = true;
                continue;
            }
            is_missing |= room.offer.agent == home.agent && room.offer.role == self.role_of(spec);
            if verdict.is_ok() {
                *verdict = Err(Reason::UnfulfilledConstraint);
            }
        }
        let is_refused = is_missing && !is_here && !home.exists && now > home.since + MADE_WITHIN;
        if is_refused {
            // If the volumes were created after all, they will be destroyed.
            self.leave_home(&spec.id, id);
            self.save_instance(&spec.id, id);
            self.scheduler.wake();
        }
    }

    /// Keeps those of the waiting `others` that may start although `stuck` cannot, because each has
    /// its own agent. Returns whether any remain.
    ///
    /// With constraints, a new instance waits its turn, because it might take the agent that an
    /// earlier one must return to.
    pub(in crate::core) fn may_overtake(
        &self,
        app: &AppId,
        stuck: &InstanceId,
        others: &mut Vec<InstanceId>,
    ) -> bool {
        let Some(spec) = self.current(app).filter(|spec| spec.is_resident()) else {
            return false;
        };
        let home = |id: &InstanceId| self.fleets.get(app)?.get(id)?.home.as_ref();
        if !(spec.constraints.is_empty() && home(stuck).is_some_and(|home| home.exists)) {
            others.retain(|id| home(id).is_some());
        }
        !others.is_empty()
    }

    /// Creates the volumes in the first suitable offer that is unused in this round.
    fn make_home(
        &mut self,
        now: Timestamp,
        spec: &App,
        id: &InstanceId,
        rooms: &mut [Room],
        verdicts: &[Result<(), Reason>],
    ) {
        let mut could = (rooms.iter_mut().zip(verdicts))
            .filter(|(_, verdict)| verdict.is_ok())
            .filter_map(|(room, _)| Some((self.new_volumes(room, spec, id)?, room)))
            .peekable();
        let is_possible = could.peek().is_some();
        let found = could.find(|(_, room)| !room.offer.is_used());
        // The rest of an offer with launches is declined for `decline_for`, so request it again.
        if is_possible {
            self.scheduler.wake();
        }
        let Some((volumes, room)) = found else {
            return;
        };
        if let Some(disk) = reserved_for(&volumes) {
            room.offer.operate(Operation::Reserve(disk));
        }
        room.offer.operate(Operation::Create(volumes));
        // The remaining resources are offered again with the volumes.
        room.left = Resources::EMPTY;
        let agent = room.offer.agent.clone();
        let role = self.own_role(spec);
        if self.left.get(id).is_some_and(|(there, _)| *there == agent) {
            self.left.remove(id);
            self.save_left(id);
        }
        if let Some(instance) = self.instance_mut(&spec.id, id) {
            instance.home = Some(Home {
                agent,
                since: now,
                exists: false,
                role,
            });
        }
        self.save_instance(&spec.id, id);
    }

    /// Takes an instance's volumes out of its offer, and returns them as resources for its task.
    pub(in crate::core) fn take_home(
        &mut self,
        spec: &App,
        id: &InstanceId,
        room: &mut Room,
    ) -> Resources {
        if !spec.is_resident() {
            return Resources::EMPTY;
        }
        let volumes = self.volumes_in(room, spec, id).unwrap_or_default();
        room.volumes.subtract(&volumes);
        if let Some(instance) = self.instance_mut(&spec.id, id)
            && let Some(home) = &mut instance.home
        {
            home.exists = true;
        }
        volumes
    }

    /// Destroys abandoned volumes, and forgets those that no longer exist.
    pub(in crate::core) fn clear_out(&mut self, rooms: &mut [Room]) {
        for (id, (agent, role)) in self.left.clone() {
            let role = role.unwrap_or_else(|| self.settings.role.clone());
            let ends = volume_id("", &id, "");
            let uuid = ends.trim_start_matches('#');
            let is_its = |_: &Name, lot: &Lot| {
                let volume = lot.volume().map(|volume| volume.id.as_str());
                volume.is_some_and(|volume| volume.ends_with(uuid))
            };
            let mut here = rooms
                .iter_mut()
                .filter(|room| room.offer.agent == agent && room.offer.role == role)
                .filter(|room| room.earmark().is_none() || !room.volumes.is_empty());
            let Some(first) = here.next() else {
                continue;
            };
            let holds = |room: &&mut Room| !room.volumes.filter(is_its).is_empty();
            let found = std::iter::once(first).chain(here).find(holds);
            match found {
                Some(room) if !room.offer.is_used() => {
                    let volumes = room.volumes.filter(is_its);
                    let unreserve = reserved_for(&volumes).map(Operation::Unreserve);
                    room.offer.operate(Operation::Destroy(volumes));
                    if let Some(unreserve) = unreserve {
                        room.offer.operate(unreserve);
                    }
                }
                // The offer is already used, so retry with the next one.
                Some(_) => {
                    self.littered = true;
                    self.scheduler.wake();
                }
                None if self.fleets.values().any(|fleet| fleet.contains_key(&id)) => {}
                None => {
                    self.left.remove(&id);
                    self.save_left(&id);
                }
            }
        }
    }

    /// Marks an instance's volumes at this location for destruction.
    pub(super) fn leave(&mut self, id: &InstanceId, home: Home) {
        if let Some(role) = &home.role {
            self.take_on_role(role.clone());
        }
        self.left.insert(id.clone(), (home.agent, home.role));
        self.littered = true;
        self.save_left(id);
    }

    /// Whether offers are needed to destroy abandoned volumes.
    pub(in crate::core) fn clears_out(&mut self, now: Timestamp) -> bool {
        if std::mem::take(&mut self.littered) {
            self.clears_until = Some(now + CLEARED_WITHIN);
        }
        self.clears_until = self.clears_until.filter(|until| *until > now);
        self.clears_until.is_some()
    }

    /// Abandons the instance's volumes.
    pub(in crate::core) fn leave_home(&mut self, app: &AppId, id: &InstanceId) {
        let instance = self.instance_mut(app, id);
        if let Some(home) = instance.and_then(|instance| instance.home.take()) {
            self.leave(id, home);
        }
    }

    /// Keeps the volumes of a removed instance for as long as its app exists.
    pub(in crate::core) fn park(&mut self, app: &AppId, instance: Instance) {
        let Some(home) = instance.home else {
            return;
        };
        if !self.apps.contains_key(app) {
            return self.leave(&instance.id, home);
        }
        let parked = Parked {
            incarnation: instance.incarnation,
            home,
        };
        let of_app = self.parked.entry(app.clone()).or_default();
        of_app.insert(instance.id.clone(), parked);
        self.save_parked(app, &instance.id);
    }

    /// Abandons the volumes of an app's parked instances.
    pub(in crate::core) fn forget_parked(&mut self, app: &AppId) {
        for (id, parked) in self.parked.remove(app).into_iter().flatten() {
            self.save_parked(app, &id);
            self.leave(&id, parked.home);
        }
    }

    /// Takes the parked instance that returns first.
    pub(in crate::core) fn unpark(&mut self, app: &AppId) -> Option<(InstanceId, Parked)> {
        let of_app = self.parked.get_mut(app)?;
        let (id, parked) = of_app.pop_first()?;
        self.save_parked(app, &id);
        Some((id, parked))
    }

    /// Scales a resident app. In a restart, replaces instances in place: as many at a time as
    /// `minimumHealthCapacity` allows, and at least one.
    pub(in crate::core) fn converge_resident(
        &mut self,
        now: Timestamp,
        spec: &std::sync::Arc<App>,
    ) {
        self.converge_steady(now, spec);
        let Some(kept) = self.kept_config(spec) else {
            return;
        };
        let wanted = self.fleet(&spec.id).filter(|i| i.goal == Goal::Run);
        let (ready, away): (Vec<&Instance>, Vec<&Instance>) =
            wanted.partition(|i| self.is_stable(i));
        let spared = spec.instances - spec.upgrade_strategy.healthy_min(spec.instances);
        let spared = usize::try_from(spared.max(1)).unwrap_or(usize::MAX);
        let old = |instance: &&Instance| instance.config() != kept;
        let old_ready: Vec<&Instance> = ready.into_iter().filter(old).collect();
        let more = spared.saturating_sub(away.len());
        let mut to_kill = spread::surplus(spec, old_ready, more);
        let idle = away.into_iter().filter(old).filter(|instance| {
            let task = instance.task.as_ref();
            task.is_some_and(|task| !task.is_dying())
        });
        to_kill.extend(idle.map(|instance| instance.id.clone()));
        for id in to_kill {
            // Without another instance to take the traffic, a delay only prolongs the outage.
            if spec.instances == 1 {
                self.kill_task(now, &spec.id, &id);
            } else {
                self.retire(now, &spec.id, &id);
            }
            self.save_instance(&spec.id, &id);
        }
    }
}
