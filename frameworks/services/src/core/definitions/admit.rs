//! Validation that needs more than the definition itself: the settings, the app's current version,
//! and other apps.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::policy::PRIORITY;
use allotment_types::Role;

use crate::core::app::AppDefinition;
use crate::core::change::AppTarget;
use crate::core::id::AppId;
use crate::core::options::{DATA, DATA_ABANDON};
use crate::core::response::{ServicesResponse, Warning};
use crate::core::{ServicesCore, data, group};

impl ServicesCore {
    /// Rejects an app that could not run here, and otherwise determines its role.
    pub(in crate::core) fn admit(
        &self,
        app: &mut AppDefinition,
        enforces_role: bool,
    ) -> Result<(), ServicesResponse> {
        let current = self.apps.get(&app.id).map(|state| &*state.spec);
        self.check_kind(&app.id, app.kind())?;
        let is_enforced = enforces_role || self.is_held_to_group_role(app);
        self.resolve_role(app, current, is_enforced)?;
        // `with_closed` decides this later. A mere change of scale must compare as equal here.
        app.closed = current.is_some_and(|current| current.closed);
        self.authorize(app, current, enforces_role)?;
        if let Some(text) = app
            .labels
            .get(PRIORITY)
            .filter(|text| text.parse::<i32>().is_err())
        {
            return Err(ServicesResponse::invalid(
                "/labels",
                format!("{PRIORITY} is \"{text:.100}\"; use an integer"),
            ));
        }
        // The client of release 0.2.0 imports without the label.
        if current.is_some_and(AppDefinition::is_labelled_exclusive)
            && app.resembles_unlabelled_import()
        {
            app.labels
                .insert(DATA.to_owned(), data::EXCLUSIVE.to_owned());
        }
        self.check_data_hosts(app)?;
        self.check_volume_kinds(app)?;
        self.check_persistent_volumes(app, current)
    }

    /// Rejects constraints that would keep an app from its data, before its instances are stopped.
    fn check_data_hosts(&self, app: &AppDefinition) -> Result<(), ServicesResponse> {
        let mut hosts = self.data_hosts(app).into_iter();
        let Some(host) = hosts.find(|host| app.excludes_host(host) && !app.abandons_host(host))
        else {
            return Ok(());
        };
        let sources = app.local_data();
        let fix = match !sources.is_empty() && sources.iter().all(|it| it.volume_name().is_some()) {
            true => format!(
                "and run `allot volume move {} --to NODE`; to start empty,",
                app.id
            ),
            false => "copy the data, and".to_owned(),
        };
        Err(ServicesResponse::invalid(
            "/constraints",
            format!(
                "exclude {host}, which has the app's data; to move {}, scale it to 0, {fix} add the \
                 label {DATA_ABANDON}={host}",
                app.id
            ),
        ))
    }

    /// Warnings about accepted settings that may keep these apps from running.
    pub(in crate::core) fn warnings_about<'a>(
        &self,
        apps: impl Iterator<Item = &'a AppId> + Clone,
    ) -> Vec<Warning> {
        let definitions = apps.filter_map(|id| Some(&*self.apps.get(id)?.spec));
        let own = definitions.clone().flat_map(|app| self.warnings_for(app));
        own.chain(self.unknown_dependencies(definitions)).collect()
    }

    pub(in crate::core) fn warnings_for(
        &self,
        app: &AppDefinition,
    ) -> impl Iterator<Item = Warning> + use<> {
        let all = [
            self.size_warning(app),
            self.overlap_warning(app),
            self.dropped_volume_warning(app),
            self.separation_warning(app),
            self.twin_warning(app),
            self.removal_warning(app),
            self.new_copies_warning(app),
            self.spare_copies_warning(app),
            self.closed_warning(app),
            self.stale_warning(app),
        ];
        all.into_iter().flatten()
    }

    /// Rejects turning an app into a pod or a pod into an app.
    pub(in crate::core) fn check_kind(
        &self,
        id: &AppId,
        kind: &str,
    ) -> Result<(), ServicesResponse> {
        match self.apps.get(id).map(|state| state.spec.kind()) {
            Some(other) if other != kind => Err(ServicesResponse::invalid(
                "/id",
                format!(
                    "apps and pods may not have the same identifier; {id} is at /v2/{other}s{id}"
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Rejects persistent volumes if there is no role to reserve them for, and a change of the size or
    /// the disk of an existing one.
    fn check_persistent_volumes(
        &self,
        app: &AppDefinition,
        current: Option<&AppDefinition>,
    ) -> Result<(), ServicesResponse> {
        let changed = current.and_then(|it| app.changed_volume(it));
        let message = if app.is_resident() && self.role_of(app) == Role::star() {
            "persistent volumes are reserved for a role, and this framework has none; start \
             allot services with --role NAME (allot local --services-role NAME), or set role to \
             the name of the top-level group"
                .to_owned()
        } else if let Some(path) = changed.filter(|_| !self.volume_holders(&app.id).is_empty()) {
            format!(
                "the size and disk of the persistent volume {path} cannot be changed; add a volume \
                 with another name, copy the data to it, and then drop this one"
            )
        } else {
            return Ok(());
        };
        let at = if app.pod.is_some() {
            "/volumes"
        } else {
            "/container/volumes"
        };
        Err(ServicesResponse::invalid(at, message))
    }

    /// Rejects changes that are valid individually but conflict: an app below another, or two users
    /// of one exclusive volume.
    pub(in crate::core) fn check_combined_changes(
        &self,
        changes: &[(AppId, AppTarget)],
    ) -> Result<(), ServicesResponse> {
        let changed: BTreeSet<&AppId> = changes.iter().map(|(id, _)| id).collect();
        let new: BTreeMap<&str, &AppDefinition> = changes
            .iter()
            .filter_map(|(id, target)| match target {
                AppTarget::Defined { app, .. } => Some((id.as_str(), &**app)),
                AppTarget::Deleted => None,
            })
            .collect();
        for (id, app) in &new {
            if let Some(above) = app
                .id
                .group()
                .ancestors()
                .find(|path| new.contains_key(path.as_str()))
                && !self.apps.contains_key(*id)
            {
                return Err(ServicesResponse::invalid(
                    "/id",
                    group::path_conflict_message(id, above.as_str()),
                ));
            }
        }
        let mut containers = new.values().flat_map(|app| &app.container);
        if containers.all(|it| it.exclusive_volumes().next().is_none()) {
            return Ok(());
        }
        let others = self
            .apps
            .values()
            .map(|state| &*state.spec)
            .filter(|app| !changed.contains(&app.id));
        let mut users = BTreeMap::new();
        for app in others.chain(new.into_values()) {
            for name in app.container.iter().flat_map(|c| c.exclusive_volumes()) {
                let other = match users.insert(name, &app.id) {
                    Some(other) => format!("{other} also uses it"),
                    None if app.instances > 1 => {
                        format!("{} instances would use it", app.instances)
                    }
                    None => continue,
                };
                let message = format!(
                    "the external volume {name:?} of {} is exclusive to one instance, but \
                     {other}; if its storage supports concurrent access, set \"shared\": true",
                    app.id
                );
                return Err(ServicesResponse::invalid("/container/volumes", message));
            }
        }
        Ok(())
    }
}
