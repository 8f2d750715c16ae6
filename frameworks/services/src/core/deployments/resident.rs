//! *Resident* apps, those with persistent volumes: each instance returns to the agent that has its
//! data.
//!
//! Volumes are created from reserved disk, using one offer. The next offer of that agent contains
//! them, and the instance starts there. Replaced instances restart on the same agent. When an app
//! is scaled down, its instances are *parked* and later return with their data. Abandoned volumes
//! are destroyed as soon as they are offered. Only volumes that are recorded as abandoned are
//! destroyed, never ones that an earlier run of this framework may have kept.

use std::time::Duration;

use allotment_framework_sdk::api::Operation;
use allotment_types::resources::ReservationKind;
use allotment_types::{AgentId, Fixed, Lot, ResourceName, Resources, Role, Timestamp};

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::container::{AppVolume, DiskKind, PersistentVolumeSpec};
use crate::core::id::{AppId, AppVersion, InstanceId};
use crate::core::instance::{AppInstance, InstanceGoal};
use crate::core::place::{CandidateOffer, OfferDeclineReason};
use crate::core::{disks, spread};

/// If volumes are not offered within this time after their creation was requested, the request was
/// rejected.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long offers are requested after volumes were abandoned. Their tasks have ended by then.
const CLEANUP_PERIOD: Duration = Duration::from_secs(60);

/// The location of an instance's volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceVolumeLocation {
    /// The agent.
    pub agent: AgentId,
    /// When their creation was requested, or when their instance was last parked.
    pub since: Timestamp,
    /// Whether they have been offered since.
    pub exists: bool,
    /// The role that they are reserved for, unless that is the framework's.
    pub role: Option<Role>,
}

/// The location of abandoned volumes: agent and role, as in [`InstanceVolumeLocation`].
pub(in crate::core) type AbandonedVolumeLocation = (AgentId, Option<Role>);

/// An instance that was removed by scaling down. It has no task, but keeps its volumes until the
/// app is scaled up again or deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParkedInstance {
    /// The number of its next task.
    pub incarnation: u32,
    /// Where its data is.
    pub volume_location: InstanceVolumeLocation,
}

impl AppDefinition {
    /// The app's persistent volumes, each with its path and specification.
    pub fn persistent_volumes(&self) -> impl Iterator<Item = (&str, &PersistentVolumeSpec)> {
        let volumes = self.container.iter().flat_map(|c| &c.volumes);
        volumes.filter_map(|volume| match volume {
            AppVolume::Persistent {
                container_path,
                persistent,
                ..
            } => Some((container_path.as_str(), persistent)),
            AppVolume::Host { .. } | AppVolume::Secret { .. } | AppVolume::External { .. } => None,
        })
    }

    /// Whether its instances have data that outlives their tasks.
    pub fn is_resident(&self) -> bool {
        self.persistent_volumes().next().is_some()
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

fn request_creation(candidate: &mut CandidateOffer, volumes: Resources) {
    if let Some(disk) = reserved_for(&volumes) {
        candidate.offer.operate(Operation::Reserve(disk));
    }
    candidate.offer.operate(Operation::Create(volumes));
    // The remaining resources are offered again with the volumes.
    candidate.remaining = Resources::EMPTY;
}

impl ServicesCore {
    /// The volumes of an instance, if an offer has them all. Their ids identify them: a MOUNT disk
    /// has its own size, and an operator may have resized the others.
    fn volumes_in(
        &self,
        candidate: &CandidateOffer,
        app: &AppDefinition,
        instance: &InstanceId,
    ) -> Option<Resources> {
        if candidate.volumes.is_empty() {
            return None;
        }
        let (role, mut volumes) = (self.role_of(app), Resources::EMPTY);
        for (path, _) in app.persistent_volumes() {
            let id = volume_id(&self.settings.name, instance, path);
            let found = candidate.volumes.filter(|_, lot| {
                lot.reserved_for() == Some(&role)
                    && lot.volume().is_some_and(|lot_volume| lot_volume.id == id)
            });
            if found.is_empty() {
                return None;
            }
            volumes.add(&found);
        }
        Some(volumes)
    }

    /// The volumes that a new instance would get from an offer, if its disks suffice.
    fn new_volumes(
        &self,
        candidate: &CandidateOffer,
        app: &AppDefinition,
        instance: &InstanceId,
    ) -> Option<Resources> {
        let wanted = app.root_volume_size().saturating_add(app.amounts().disk);
        if candidate.remaining.plain().disk() < wanted {
            return None;
        }
        let role = self.role_of(app);
        let dedicated = disks::choose(app, &role, &candidate.offer.resources).ok()?;
        let on_root = app
            .persistent_volumes()
            .filter(|(_, persistent)| persistent.kind == DiskKind::Root)
            .map(|(path, persistent)| {
                let size = Fixed::units(persistent.size);
                (path, Resources::EMPTY.with_scalar(ResourceName::DISK, size))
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
    pub(in crate::core) fn restrict_to_volume_offer(
        &mut self,
        now: Timestamp,
        spec: &AppDefinition,
        id: &InstanceId,
        candidates: &mut [CandidateOffer],
        verdicts: &mut [Result<(), OfferDeclineReason>],
    ) {
        self.app_demands.remove(&spec.id);
        let location = self
            .instance_mut(&spec.id, id)
            .and_then(|i| i.volume_location.clone());
        let Some(location) = location else {
            self.create_volumes(now, spec, id, candidates, verdicts);
            for verdict in verdicts.iter_mut().filter(|verdict| verdict.is_ok()) {
                *verdict = Err(OfferDeclineReason::InsufficientDisk);
            }
            return;
        };
        let (mut is_offered, mut is_missing) = (false, false);
        for (candidate, verdict) in candidates.iter_mut().zip(&mut *verdicts) {
            // A volume with the same id on another agent is a copy, and may be stale.
            if candidate.offer.agent == location.agent
                && self.volumes_in(candidate, spec, id).is_some()
            {
                is_offered = true;
                continue;
            }
            is_missing |= candidate.offer.agent == location.agent
                && candidate.offer.role == self.role_of(spec);
            if verdict.is_ok() {
                if candidate.offer.agent == location.agent && location.exists {
                    self.create_added_volumes(now, spec, id, candidate);
                }
                *verdict = Err(OfferDeclineReason::UnfulfilledConstraint);
            }
        }
        let is_refused =
            is_missing && !is_offered && !location.exists && now > location.since + CREATE_TIMEOUT;
        if is_refused {
            // If the volumes were created after all, they will be destroyed.
            self.abandon_volumes(&spec.id, id);
            self.save_instance(&spec.id, id);
            self.scheduler.wake();
        }
    }

    /// Creates the volumes that the definition has added since the instance last ran. One that it has
    /// used is never created again, because an empty directory would then hide a loss.
    fn create_added_volumes(
        &mut self,
        now: Timestamp,
        spec: &AppDefinition,
        id: &InstanceId,
        candidate: &mut CandidateOffer,
    ) {
        if let Some(holdings) = self.holdings.get_mut(id) {
            let is_old = |at: &mut AppVersion| now > Timestamp::from_millis(at.0) + CREATE_TIMEOUT;
            holdings.requested_at.take_if(is_old);
        }
        let is_offered = |path: &str| {
            let one = spec.with_only_volumes(|other| other == path);
            self.volumes_in(candidate, &one, id).is_some()
        };
        let has_used_ones = (spec.persistent_volumes())
            .all(|(path, _)| !self.has_used_volume(id, path) || is_offered(path));
        let added = self.added_volumes(spec, id).filter(|_| has_used_ones);
        let added = added.map(|it| it.with_only_volumes(|path| !is_offered(path)));
        let Some(volumes) = added.and_then(|it| self.new_volumes(candidate, &it, id)) else {
            return;
        };
        self.scheduler.wake();
        if !candidate.offer.is_used() {
            request_creation(candidate, volumes);
            self.holdings.entry(id.clone()).or_default().requested_at =
                Some(AppVersion(now.as_millis()));
            self.save_instance(&spec.id, id);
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
        let Some(spec) = self
            .current_definition(app)
            .filter(|spec| spec.is_resident())
        else {
            return false;
        };
        let location = |id: &InstanceId| self.instances.get(app)?.get(id)?.volume_location.as_ref();
        if !(spec.constraints.is_empty() && location(stuck).is_some_and(|location| location.exists))
        {
            others.retain(|id| location(id).is_some());
        }
        !others.is_empty()
    }

    /// Creates the volumes in the first suitable offer that is unused in this round.
    fn create_volumes(
        &mut self,
        now: Timestamp,
        spec: &AppDefinition,
        id: &InstanceId,
        candidates: &mut [CandidateOffer],
        verdicts: &[Result<(), OfferDeclineReason>],
    ) {
        let mut eligible = (candidates.iter_mut().zip(verdicts))
            .filter(|(_, verdict)| verdict.is_ok())
            .filter_map(|(candidate, _)| Some((self.new_volumes(candidate, spec, id)?, candidate)))
            .peekable();
        let is_possible = eligible.peek().is_some();
        let found = eligible.find(|(_, candidate)| !candidate.offer.is_used());
        // The rest of an offer with launches is declined for `decline_for`, so request it again.
        if is_possible {
            self.scheduler.wake();
        }
        let Some((volumes, candidate)) = found else {
            return;
        };
        request_creation(candidate, volumes);
        let agent = candidate.offer.agent.clone();
        let role = self.own_role(spec);
        if self
            .volumes_to_destroy
            .get(id)
            .is_some_and(|(recorded_agent, _)| *recorded_agent == agent)
        {
            self.volumes_to_destroy.remove(id);
            self.save_volume_cleanup(id);
        }
        if let Some(instance) = self.instance_mut(&spec.id, id) {
            instance.volume_location = Some(InstanceVolumeLocation {
                agent,
                since: now,
                exists: false,
                role,
            });
        }
        self.save_instance(&spec.id, id);
    }

    /// Takes an instance's volumes out of its offer, and returns them as resources for its task.
    pub(in crate::core) fn take_volumes(
        &mut self,
        spec: &AppDefinition,
        id: &InstanceId,
        candidate: &mut CandidateOffer,
    ) -> Resources {
        if !spec.is_resident() {
            return Resources::EMPTY;
        }
        let volumes = self.volumes_in(candidate, spec, id).unwrap_or_default();
        candidate.volumes.subtract(&volumes);
        self.hold_volumes(spec, id);
        if let Some(instance) = self.instance_mut(&spec.id, id)
            && let Some(location) = &mut instance.volume_location
        {
            location.exists = true;
        }
        volumes
    }

    /// Destroys abandoned volumes, and forgets those that no longer exist.
    pub(in crate::core) fn destroy_abandoned_volumes(&mut self, candidates: &mut [CandidateOffer]) {
        for (id, (agent, role)) in self.volumes_to_destroy.clone() {
            let role = role.unwrap_or_else(|| self.settings.role.clone());
            let id_suffix = volume_id("", &id, "");
            let uuid = id_suffix.trim_start_matches('#');
            let is_own_volume = |_: &ResourceName, lot: &Lot| {
                let volume = lot.volume().map(|volume| volume.id.as_str());
                volume.is_some_and(|volume| volume.ends_with(uuid))
            };
            let mut on_agent = candidates
                .iter_mut()
                .filter(|candidate| candidate.offer.agent == agent && candidate.offer.role == role)
                .filter(|candidate| candidate.earmark().is_none() || !candidate.volumes.is_empty());
            let Some(first) = on_agent.next() else {
                continue;
            };
            let has_volumes = |candidate: &&mut CandidateOffer| {
                !candidate.volumes.filter(is_own_volume).is_empty()
            };
            let found = std::iter::once(first).chain(on_agent).find(has_volumes);
            match found {
                Some(candidate) if !candidate.offer.is_used() => {
                    let volumes = candidate.volumes.filter(is_own_volume);
                    let unreserve = reserved_for(&volumes).map(Operation::Unreserve);
                    candidate.offer.operate(Operation::Destroy(volumes));
                    if let Some(unreserve) = unreserve {
                        candidate.offer.operate(unreserve);
                    }
                }
                // The offer is already used, so retry with the next one.
                Some(_) => {
                    self.has_new_volumes_to_destroy = true;
                    self.scheduler.wake();
                }
                None if self
                    .instances
                    .values()
                    .any(|instances| instances.contains_key(&id)) => {}
                None => {
                    self.volumes_to_destroy.remove(&id);
                    self.save_volume_cleanup(&id);
                }
            }
        }
    }

    /// Marks an instance's volumes at this location for destruction.
    pub(super) fn mark_for_destruction(
        &mut self,
        id: &InstanceId,
        location: InstanceVolumeLocation,
    ) {
        self.holdings.remove(id);
        if let Some(role) = &location.role {
            self.subscribe_to_role(role.clone());
        }
        self.volumes_to_destroy
            .insert(id.clone(), (location.agent, location.role));
        self.has_new_volumes_to_destroy = true;
        self.save_volume_cleanup(id);
    }

    /// Whether offers are needed to destroy abandoned volumes.
    pub(in crate::core) fn needs_cleanup_offers(&mut self, now: Timestamp) -> bool {
        if std::mem::take(&mut self.has_new_volumes_to_destroy) {
            self.cleanup_offers_until = Some(now + CLEANUP_PERIOD);
        }
        self.cleanup_offers_until = self.cleanup_offers_until.filter(|until| *until > now);
        self.cleanup_offers_until.is_some()
    }

    /// Abandons the instance's volumes.
    pub(in crate::core) fn abandon_volumes(&mut self, app: &AppId, id: &InstanceId) {
        let instance = self.instance_mut(app, id);
        if let Some(location) = instance.and_then(|instance| instance.volume_location.take()) {
            self.mark_for_destruction(id, location);
        }
    }

    /// Keeps the volumes of a removed instance for as long as its app exists.
    pub(in crate::core) fn park(&mut self, app: &AppId, instance: AppInstance) {
        let Some(mut location) = instance.volume_location else {
            self.holdings.remove(&instance.id);
            return;
        };
        if location.exists {
            location.since = self.now;
        }
        if !self.apps.contains_key(app) {
            return self.mark_for_destruction(&instance.id, location);
        }
        let parked = ParkedInstance {
            // An unreachable task has used its number without ending.
            incarnation: instance.incarnation + u32::from(instance.task.is_some()),
            volume_location: location,
        };
        let app_parked = self.parked.entry(app.clone()).or_default();
        app_parked.insert(instance.id.clone(), parked);
        self.save_parked(app, &instance.id);
    }

    /// Abandons the volumes of an app's parked instances.
    pub(in crate::core) fn forget_parked(&mut self, app: &AppId) {
        for (id, parked) in self.parked.remove(app).into_iter().flatten() {
            self.save_parked(app, &id);
            self.mark_for_destruction(&id, parked.volume_location);
        }
    }

    /// The stopping instances whose volumes suit this definition. Those of a deleted app with the same
    /// id may not.
    pub(super) fn recallable<'a>(
        &'a self,
        spec: &'a AppDefinition,
    ) -> impl Iterator<Item = &'a AppInstance> {
        self.instances_of(&spec.id).filter(|it| {
            it.goal == InstanceGoal::Stop
                && it.volume_location.is_some()
                && self.role_of(&it.app) == self.role_of(spec)
                && spec.changed_volume(&it.app).is_none()
        })
    }

    /// Lets an instance that is being scaled away restart with its volumes instead. It is not
    /// parked yet, so a new one would start on empty volumes. Returns whether there was one.
    pub(super) fn recall_stopping_resident(&mut self, spec: &AppDefinition) -> bool {
        if !spec.is_resident() {
            return false;
        }
        let id = self.recallable(spec).next().map(|it| it.id.clone());
        let Some(instance) = id.and_then(|id| self.instance_mut(&spec.id, &id)) else {
            return false;
        };
        instance.goal = InstanceGoal::Run;
        let id = instance.id.clone();
        self.save_instance(&spec.id, &id);
        true
    }

    /// Takes the parked instance that returns first.
    pub(in crate::core) fn unpark(&mut self, app: &AppId) -> Option<(InstanceId, ParkedInstance)> {
        let all = self.parked.get(app)?.iter();
        let id = all
            .min_by_key(|(id, it)| self.return_order(id, &it.volume_location))?
            .0
            .clone();
        let parked = self.parked.get_mut(app)?.remove(&id)?;
        self.save_parked(app, &id);
        Some((id, parked))
    }

    /// Scales a resident app. In a restart, replaces instances in place: as many at a time as
    /// `minimumHealthCapacity` allows, and at least one.
    pub(in crate::core) fn converge_resident(
        &mut self,
        now: Timestamp,
        spec: &std::sync::Arc<AppDefinition>,
    ) {
        self.converge_steady(now, spec);
        let Some(target_config) = self.restart_config(spec) else {
            return;
        };
        let wanted = self
            .instances_of(&spec.id)
            .filter(|i| i.goal == InstanceGoal::Run && !i.is_inactive());
        let (ready, unstable): (Vec<&AppInstance>, Vec<&AppInstance>) =
            wanted.partition(|i| self.is_stable(i));
        let n_replaceable = spec.instances - spec.upgrade_strategy.healthy_min(spec.instances);
        let n_replaceable = usize::try_from(n_replaceable.max(1)).unwrap_or(usize::MAX);
        let old = |instance: &&AppInstance| instance.config() != target_config;
        let old_ready: Vec<&AppInstance> = ready.into_iter().filter(old).collect();
        let n_to_replace = n_replaceable.saturating_sub(unstable.len());
        let mut to_kill = spread::surplus(spec, old_ready, n_to_replace);
        let old_unstable = unstable.into_iter().filter(old).filter(|instance| {
            let task = instance.task.as_ref();
            task.is_some_and(|task| !task.is_dying())
        });
        to_kill.extend(old_unstable.map(|instance| instance.id.clone()));
        for id in to_kill {
            // Without another instance to take the traffic, a delay only prolongs the outage.
            if spec.instances == 1 {
                self.kill_task(now, &spec.id, &id);
            } else {
                self.withdraw_and_kill(now, &spec.id, &id);
            }
            self.save_instance(&spec.id, &id);
        }
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{InstanceVolumeLocation as Home, ParkedInstance as Parked};
