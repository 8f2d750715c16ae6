//! What an instance keeps from task to task: the persistent volumes that it has used, and its slot.
//!
//! A definition may add and drop persistent volumes. An added one is created beside the instance's
//! others. A dropped one stays until the instance is wiped or its app is deleted, and a later
//! definition finds it by its name.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::container::AppVolume;
use crate::core::id::{AppId, AppVersion, InstanceId};
use crate::core::resident::InstanceVolumeLocation;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::core) struct InstanceHoldings {
    /// The size in MiB of each volume that may have data, by its path.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(in crate::core) volumes: BTreeMap<String, u64>,
    /// When the creation of added volumes was requested, until a task gets them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::core) requested_at: Option<AppVersion>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::core) slot: Option<u32>,
    /// The named volume that each of some `volumes` has become.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(in crate::core) adopted: BTreeMap<String, String>,
}

impl AppDefinition {
    /// The path of a persistent volume whose size or disk differs in the two definitions.
    pub(in crate::core) fn changed_volume(&self, other: &Self) -> Option<&str> {
        let others = BTreeMap::from_iter(other.persistent_volumes());
        let mut volumes = self.persistent_volumes();
        Some(
            volumes
                .find(|(path, it)| others.get(path).is_some_and(|other| other != it))?
                .0,
        )
    }

    /// A copy with only some of its persistent volumes.
    pub(in crate::core) fn with_only_volumes(&self, is_kept: impl Fn(&str) -> bool) -> Self {
        let mut app = self.clone();
        if let Some(container) = &mut app.container {
            container.volumes.retain(|it| match it {
                AppVolume::Persistent { container_path, .. } => is_kept(container_path),
                _ => true,
            });
        }
        app
    }
}

impl ServicesCore {
    pub(in crate::core) fn has_used_volume(&self, id: &InstanceId, path: &str) -> bool {
        (self.holdings.get(id)).is_some_and(|it| it.volumes.contains_key(path))
    }

    /// Notes that an instance has the volumes of this definition.
    pub(in crate::core) fn hold_volumes(&mut self, app: &AppDefinition, id: &InstanceId) {
        let holdings = self.holdings.entry(id.clone()).or_default();
        holdings.requested_at = None;
        for (path, volume) in app.persistent_volumes() {
            holdings
                .volumes
                .entry(path.to_owned())
                .or_insert(volume.size);
        }
    }

    /// The definition with only the volumes that must still be created for an instance that has
    /// others. `None` if there are none.
    pub(in crate::core) fn added_volumes(
        &self,
        app: &AppDefinition,
        id: &InstanceId,
    ) -> Option<AppDefinition> {
        let holdings = self.holdings.get(id)?;
        let is_added = |path: &str| !holdings.volumes.contains_key(path);
        let is_due = !holdings.volumes.is_empty() && holdings.requested_at.is_none();
        (is_due && app.persistent_volumes().any(|(path, _)| is_added(path)))
            .then(|| app.with_only_volumes(is_added))
    }

    /// The app's instances that have volumes, and then its parked ones in the order of their return.
    pub(in crate::core) fn volume_holders(
        &self,
        app: &AppId,
    ) -> Vec<(&InstanceId, &InstanceVolumeLocation)> {
        let active = self.instances_of(app);
        let active = active.filter_map(|it| Some((&it.id, it.volume_location.as_ref()?)));
        let parked = self.parked.get(app).into_iter().flatten();
        let mut parked = Vec::from_iter(parked.map(|(id, it)| (id, &it.volume_location)));
        parked.sort_by_key(|(id, location)| self.return_order(id, location));
        active.chain(parked).collect()
    }

    /// The lowest slot returns first, and otherwise the instance that ran last.
    pub(super) fn return_order(
        &self,
        id: &InstanceId,
        location: &InstanceVolumeLocation,
    ) -> impl Ord + use<> {
        let slot = self.holdings.get(id).and_then(|it| it.slot);
        (slot.unwrap_or(u32::MAX), Reverse(location.since))
    }

    /// The paths of all volumes that may have data of this app.
    pub(in crate::core) fn kept_volumes(&self, app: &AppId) -> BTreeSet<&str> {
        let holders = self.volume_holders(app).into_iter();
        let holdings = holders.filter_map(|(id, _)| self.holdings.get(id));
        holdings
            .flat_map(|it| it.volumes.keys().map(String::as_str))
            .collect()
    }

    /// Removes the waiting instances that do not suit the definition; converging replaces them.
    ///
    /// Without volumes in the definition, one that has some is parked. With volumes, one that has
    /// none makes way for one that has data.
    pub(super) fn match_waiting_to_volumes(&mut self, spec: &AppDefinition) {
        let is_resident = spec.is_resident();
        let waiting = self.instances_of(&spec.id).filter(|it| it.task.is_none());
        let unsuited = waiting.filter(|it| it.volume_location.is_some() != is_resident);
        let mut unsuited = Vec::from_iter(unsuited.map(|it| it.id.clone()));
        if is_resident && !unsuited.is_empty() {
            let n_stopping = self.recallable(spec).count();
            unsuited.truncate(n_stopping + self.parked.get(&spec.id).map_or(0, BTreeMap::len));
        }
        for id in unsuited {
            self.remove_instance(&spec.id, &id);
        }
    }

    /// Completes the records of release 0.2.0, in which an app's volumes never changed.
    pub(in crate::core) fn record_earlier_volumes(&mut self) {
        for app in Vec::from_iter(self.apps.values().map(|it| it.spec.clone())) {
            let holders = self.volume_holders(&app.id).into_iter();
            let earlier = holders.filter(|(id, it)| it.exists && !self.holdings.contains_key(*id));
            for id in Vec::from_iter(earlier.map(|(id, _)| id.clone())) {
                self.hold_volumes(&app, &id);
                self.save_instance(&app.id, &id);
                self.save_parked(&app.id, &id);
            }
        }
    }

    /// The named volume that one of the app's persistent volumes has become on any agent.
    pub(in crate::core) fn adopted_as(&self, app: &AppId, path: &str) -> Option<&str> {
        let mut holders = self.volume_holders(app).into_iter();
        holders.find_map(|(id, _)| self.adopter_of(id, path))
    }

    /// The volumes with data that a definition neither mounts nor adopts.
    pub(in crate::core) fn dropped_volumes(&self, app: &AppDefinition) -> BTreeSet<&str> {
        let mut dropped = self.kept_volumes(&app.id);
        dropped.retain(|path| self.adopted_as(&app.id, path).is_none());
        dropped.retain(|path| app.persistent_volumes().all(|(other, _)| other != *path));
        dropped.retain(|path| {
            app.adoptions()
                .all(|it| it.app != app.id || it.volume != *path)
        });
        dropped
    }
}
