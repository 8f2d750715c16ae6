//! `GET /v1/storage/GROUP`: what an import must know to leave the group's data where it is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use allotment_images::host_access::{self, HostAccess};
use allotment_images::run_options::VolumeSource;
use allotment_types::Role;
use serde::{Deserialize, Serialize};

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::constraint::ConstraintFields;
use crate::core::data::{LocalSource, MOUNT_PARAMETERS};
use crate::core::id::GroupId;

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
    /// New apps get a role, for which persistent volumes can be reserved.
    pub(crate) has_role: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AppStorage {
    pub(crate) image: String,
    pub(crate) has_tasks: bool,
    /// Its persistent volumes, also those that it no longer mounts.
    pub(crate) persistent: BTreeSet<String>,
    pub(crate) written: BTreeSet<LocalSource>,
    /// Its own names for its secrets and configs.
    pub(crate) secrets: BTreeSet<String>,
    /// The paths in the container of its anonymous volumes.
    pub(crate) anonymous: BTreeSet<String>,
}

impl ServicesCore {
    /// The data of the apps directly in a group, which need not exist.
    pub fn group_storage(&self, group: &GroupId) -> GroupStorage {
        let mut storage = GroupStorage::default();
        let records = self
            .data_records
            .iter()
            .filter(|(id, _)| id.group() == *group);
        storage
            .used
            .extend(records.flat_map(|(_, it)| it.used.iter().cloned()));
        let ids = self.apps_below(group).filter(|id| id.group() == *group);
        for app in ids.filter_map(|id| Some(&*self.apps.get(id)?.spec)) {
            let mut tasks = self.instances_of(&app.id).filter_map(|it| it.task.as_ref());
            let may_have_run = app.instances == 0 || tasks.any(|it| it.started_at.is_some());
            let sources = app.all_sources();
            storage.used.extend(
                sources.filter(|it| may_have_run || matches!(it, LocalSource::NamedVolume(_))),
            );
            if let (Some(image), None, None) = (app.image(), &app.cmd, &app.pod) {
                let name = app.id.as_str().rsplit('/').next().unwrap_or_default();
                storage
                    .apps
                    .insert(name.to_owned(), self.app_storage(app, image));
            }
        }
        let agents = &self.scheduler.plan().agents;
        let allowed = agents.values().map(|it| {
            Some(HostAccess::parse(ConstraintFields::of(it).get(host_access::ATTRIBUTE)?).paths)
        });
        let allowed: Option<Vec<_>> = allowed.collect();
        storage.allowed_paths = allowed
            .filter(|it| !it.is_empty())
            .map(|it| it.into_iter().flatten().collect());
        let mut enclosing = group.ancestors().filter_map(|id| self.groups.get(&id));
        storage.has_role =
            self.settings.role != Role::star() || enclosing.any(|it| it.enforce_role);
        storage
    }

    fn app_storage(&self, app: &AppDefinition, image: &str) -> AppStorage {
        let defined = app.persistent_volumes().map(|(path, _)| path);
        let mounts = app.run_options(&MOUNT_PARAMETERS).volumes.into_iter();
        AppStorage {
            image: image.to_owned(),
            has_tasks: self.instances_of(&app.id).next().is_some(),
            persistent: self
                .kept_volumes(&app.id)
                .into_iter()
                .chain(defined)
                .map(str::to_owned)
                .collect(),
            written: app.written_sources(),
            secrets: app.secrets.keys().cloned().collect(),
            anonymous: mounts
                .filter(|it| it.source == VolumeSource::Anonymous)
                .map(|it| it.path)
                .collect(),
        }
    }
}
