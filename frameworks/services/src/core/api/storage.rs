//! `GET /v1/storage/GROUP`: what an import must know to leave the group's data where it is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use allotment_framework_sdk::security::{Caller, Object, Right};
use allotment_images::host_access::{self, HostAccess};
use allotment_images::internal::NFS_ATTRIBUTE;
use allotment_images::run_options::VolumeSource;
use allotment_types::Role;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::constraint::ConstraintFields;
use crate::core::container::AppVolume;
use crate::core::data::{self, LocalSource, MOUNT_PARAMETERS};
use crate::core::id::{AppId, GroupId};
use crate::core::options::RESTART_ENDED;

/// The data of a group's apps, and what the cluster allows. Its JSON may change between releases.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct GroupStorage {
    /// The apps that an import could have made, by the last part of their ids.
    pub(crate) apps: BTreeMap<String, AppStorage>,
    /// The named volumes and host paths that may have data, also of deleted apps.
    pub(crate) used: BTreeSet<LocalSource>,
    /// The host paths that some agent allows. `None` without agents, or if one does not say.
    pub(crate) allowed_paths: Option<BTreeSet<PathBuf>>,
    /// The NFS exports that some agent allows, with commas. `None` without agents.
    pub(crate) nfs_exports: Option<String>,
    /// New apps get a role, for which persistent volumes can be reserved.
    pub(crate) has_role: bool,
    /// Where the apps, also deleted ones, have had data.
    pub(crate) places: BTreeMap<String, AppPlace>,
    /// The host paths that some agent declares as shared.
    pub(crate) shared_paths: BTreeSet<PathBuf>,
    /// The host user of the team's named volumes. A framework of release 0.3.0 has none, and nor
    /// does a caller who may not use the group's volumes.
    pub(crate) host_user: Option<String>,
    /// For each of those that an app of any group mounts, its agents with their hosts.
    pub(crate) needed_copies: BTreeMap<String, BTreeMap<String, String>>,
    /// The same for those whose apps are all deleted.
    pub(crate) last_copies: BTreeMap<String, BTreeMap<String, String>>,
    /// For each host path, the hosts on which the exclusive apps that the caller may view write to it.
    pub(crate) written_paths: BTreeMap<PathBuf, BTreeSet<String>>,
    /// The import adds these three: the agents' answers, that of `/v1/images`, and whether it has
    /// `--force`.
    pub(crate) agents: Vec<AgentData>,
    pub(crate) images: BTreeMap<String, ImageLookup>,
    pub(crate) is_forced: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AppPlace {
    pub(crate) agents: BTreeSet<String>,
    pub(crate) hosts: BTreeSet<String>,
    /// The sources that tie it to them.
    pub(crate) local_data: BTreeSet<LocalSource>,
    /// Those, and the ones that it has only read.
    pub(crate) used: BTreeSet<LocalSource>,
    pub(crate) has_persistent: bool,
}

/// Which of a file's named volumes and host paths an agent has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AgentData {
    pub(crate) id: String,
    pub(crate) host: String,
    /// Each is `NAME:VALUE`.
    attributes: Vec<String>,
    pub(crate) is_silent: bool,
    pub(crate) with_data: BTreeSet<String>,
    pub(crate) empty: BTreeSet<String>,
}

impl AgentData {
    pub(crate) fn allows(&self, path: &Path) -> bool {
        let mut all = self.attributes.iter();
        let access = all.find_map(|it| it.strip_prefix(host_access::ATTRIBUTE)?.strip_prefix(':'));
        access.is_none_or(|it| HostAccess::parse(it).allows_path(path))
    }
}

/// What a registry says about an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ImageLookup {
    /// Its `VOLUME`s, and its `HEALTHCHECK` as Docker stores it.
    Found {
        volumes: BTreeSet<String>,
        check: Value,
    },
    /// The registry does not have it.
    Missing(String),
    Failed(String),
}

impl ImageLookup {
    pub(crate) fn of_configuration(text: &[u8]) -> Self {
        let mut all: Value = serde_json::from_slice(text).unwrap_or_default();
        let volumes = all["config"]["Volumes"]
            .as_object()
            .into_iter()
            .flat_map(|it| it.keys());
        let volumes = volumes
            .map(|it| format!("/{}", it.trim_matches('/')))
            .collect();
        let check = all
            .pointer_mut("/config/Healthcheck")
            .map(Value::take)
            .unwrap_or_default();
        Self::Found { volumes, check }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AppStorage {
    pub(crate) image: String,
    pub(crate) has_tasks: bool,
    /// Its persistent volumes, also those that it no longer mounts.
    pub(crate) persistent: BTreeSet<String>,
    /// Those that have become named volumes, with these names.
    pub(crate) adopted: BTreeMap<String, String>,
    /// Those that cannot, because two instances have them on one agent.
    pub(crate) duplicated: BTreeSet<String>,
    pub(crate) written: BTreeSet<LocalSource>,
    /// The export of each of its NFS volumes.
    pub(crate) nfs: BTreeMap<String, String>,
    /// Its own names for its secrets and configs.
    pub(crate) secrets: BTreeSet<String>,
    /// The paths in the container of its anonymous volumes.
    pub(crate) anonymous: BTreeSet<String>,
    /// The paths in the container of all its mounts, each with the name of its volume, if any.
    pub(crate) mounts: BTreeMap<String, Option<String>>,
    /// Only the imports of release 0.3.0 and earlier set no grace period.
    pub(crate) has_grace_period: bool,
    /// The value of [`RESTART_ENDED`] that starts its ended instances again.
    pub(crate) ended_until: Option<String>,
}

impl ServicesCore {
    /// The data of the apps directly in a group, which need not exist.
    pub fn group_storage(&self, group: &GroupId) -> GroupStorage {
        self.group_storage_for(group, None)
    }

    pub(crate) fn group_storage_for(
        &self,
        group: &GroupId,
        caller: Option<&Caller>,
    ) -> GroupStorage {
        let (mut host_user, mut is_permitted) = (self.host_user_for(group, caller), true);
        // The apps keep the host user of their volumes, regardless of the caller.
        if let Some(owner) = self
            .host_user_of_volumes_in(group)
            .filter(|it| **it != host_user)
        {
            is_permitted = caller.is_none_or(|it| it.may_run_as(owner).is_ok());
            if is_permitted {
                host_user.clone_from(owner);
            }
        }
        let mut storage = GroupStorage {
            needed_copies: self.needed_copies(&host_user),
            last_copies: self.last_copies(&host_user),
            written_paths: self.written_paths(caller),
            host_user: is_permitted.then_some(host_user),
            ..GroupStorage::default()
        };
        let name_of = |id: &AppId| {
            id.as_str()
                .rsplit('/')
                .next()
                .unwrap_or_default()
                .to_owned()
        };
        for (id, record) in self
            .data_records
            .iter()
            .filter(|(id, _)| id.group() == *group)
        {
            storage.used.extend(record.used.iter().cloned());
            let place = storage.places.entry(name_of(id)).or_default();
            place
                .agents
                .extend(record.locations.iter().map(|it| it.agent.clone()));
            place
                .hosts
                .extend(record.locations.iter().map(|it| it.host.clone()));
            if !record.locations.is_empty() {
                place.local_data = record.current_data();
                place.used = record.current_data();
            }
        }
        let ids = self.apps_below(group).filter(|id| id.group() == *group);
        for app in ids.filter_map(|id| Some(&*self.apps.get(id)?.spec)) {
            let mut tasks = self.instances_of(&app.id).filter_map(|it| it.task.as_ref());
            let may_have_run = app.instances == 0 || tasks.any(|it| it.started_at.is_some());
            let sources = app.all_sources();
            storage.used.extend(
                sources.filter(|it| may_have_run || matches!(it, LocalSource::NamedVolume(_))),
            );
            if let (Some(image), None, None) = (app.image(), &app.cmd, &app.pod) {
                storage
                    .apps
                    .insert(name_of(&app.id), self.app_storage(app, image));
            }
            let place = storage.places.entry(name_of(&app.id)).or_default();
            place
                .used
                .extend(app.all_sources().filter(|_| may_have_run));
            for (id, location) in self.volume_holders(&app.id) {
                let mut paths = self
                    .holdings
                    .get(id)
                    .into_iter()
                    .flat_map(|it| it.volumes.keys());
                if paths.any(|it| self.adopter_of(id, it).is_none()) {
                    place.has_persistent = true;
                    place.agents.insert(location.agent.to_string());
                }
            }
        }
        let agents = &self.scheduler.plan().agents;
        for agent in agents.values() {
            storage
                .shared_paths
                .extend(data::shared_paths(&ConstraintFields::of(agent)).map(Path::to_owned));
        }
        let allowed = agents.values().map(|it| {
            Some(HostAccess::parse(ConstraintFields::of(it).get(host_access::ATTRIBUTE)?).paths)
        });
        let allowed: Option<Vec<_>> = allowed.collect();
        storage.allowed_paths = allowed
            .filter(|it| !it.is_empty())
            .map(|it| it.into_iter().flatten().collect());
        let exports = agents.values().map(|it| {
            ConstraintFields::of(it)
                .get(NFS_ATTRIBUTE)
                .unwrap_or_default()
                .to_owned()
        });
        let exports = Vec::from_iter(BTreeSet::from_iter(exports));
        storage.nfs_exports = (!exports.is_empty()).then(|| exports.join(","));
        let mut enclosing = group.ancestors().filter_map(|id| self.groups.get(&id));
        storage.has_role =
            self.settings.role != Role::star() || enclosing.any(|it| it.enforce_role);
        storage
    }

    fn written_paths(&self, caller: Option<&Caller>) -> BTreeMap<PathBuf, BTreeSet<String>> {
        let mut paths: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (id, record) in &self.data_records {
            let is_visible = caller.is_none_or(|it| it.can(Right::View, Object::App(id.as_str())));
            let Some(state) = self
                .apps
                .get(id)
                .filter(|it| is_visible && it.spec.is_labelled_exclusive())
            else {
                continue;
            };
            for path in state
                .spec
                .written_sources()
                .into_iter()
                .filter_map(LocalSource::into_path)
            {
                paths
                    .entry(path)
                    .or_default()
                    .extend(record.locations.iter().map(|it| it.host.clone()));
            }
        }
        paths
    }

    fn app_storage(&self, app: &AppDefinition, image: &str) -> AppStorage {
        let defined = app.persistent_volumes().map(|(path, _)| path);
        let mounts = app.run_options(&MOUNT_PARAMETERS).volumes.into_iter();
        let of_parameters = mounts.clone().map(|it| match it.source {
            VolumeSource::Named(name) => (it.path, Some(name)),
            _ => (it.path, None),
        });
        let volumes = app.container.iter().flat_map(|it| &it.volumes);
        let of_volumes = volumes.map(|it| match it {
            AppVolume::Host { container_path, .. }
            | AppVolume::Persistent { container_path, .. }
            | AppVolume::External { container_path, .. }
            | AppVolume::Secret { container_path, .. } => (container_path.clone(), None),
        });
        let ended = self.last_end(app).map(|it| it.0.to_string());
        let kept = self.kept_volumes(&app.id);
        let adopted = |path: &&str| {
            Some((
                (*path).to_owned(),
                self.adopted_as(&app.id, path)?.to_owned(),
            ))
        };
        let duplicated = kept
            .iter()
            .filter(|it| self.has_two_on_one_agent(&app.id, it));
        AppStorage {
            adopted: kept.iter().filter_map(adopted).collect(),
            duplicated: duplicated.map(|it| (*it).to_owned()).collect(),
            mounts: of_volumes.chain(of_parameters).collect(),
            has_grace_period: app.task_kill_grace_period_seconds.is_some(),
            ended_until: ended.or_else(|| app.labels.get(RESTART_ENDED).cloned()),
            image: image.to_owned(),
            has_tasks: self.instances_of(&app.id).next().is_some(),
            persistent: kept.into_iter().chain(defined).map(str::to_owned).collect(),
            written: app.written_sources(),
            nfs: (app.container.iter().flat_map(|it| it.nfs_volumes()))
                .map(|(name, volume)| (name.to_owned(), volume.to_string()))
                .collect(),
            secrets: app.secrets.keys().cloned().collect(),
            anonymous: mounts
                .filter(|it| it.source == VolumeSource::Anonymous)
                .map(|it| it.path)
                .collect(),
        }
    }
}
