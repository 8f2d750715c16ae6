//! Names the data that a change destroys or leaves behind.

use std::collections::BTreeSet;

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::change::AppTarget;
use crate::core::container::DiskKind;
use crate::core::id::{AppId, InstanceId};
use crate::core::resident::volume_id;
use crate::core::response::Warning;

/// A warning names at most this many volumes.
const VOLUMES_MAX: usize = 10;

fn warning(app: &AppId, message: String) -> Warning {
    let path = app.to_string();
    Warning { path, message }
}

impl ServicesCore {
    /// Call this before the change is applied.
    pub(in crate::core) fn data_warnings_for(
        &self,
        id: &AppId,
        target: &AppTarget,
    ) -> Vec<Warning> {
        let (destroyed, next) = match target {
            AppTarget::Deleted => (self.destruction_warning(id, |_| true), None),
            AppTarget::Defined { app, .. } => (None, Some(&**app)),
        };
        destroyed
            .into_iter()
            .chain(self.unmounted_warning(id, next))
            .collect()
    }

    /// Names the apps that a change runs although it does not repeat the failed step that they need.
    pub(super) fn failed_step_warnings(&self, change: &[(AppId, AppTarget)]) -> Vec<Warning> {
        let named = BTreeSet::from_iter(change.iter().map(|(id, _)| id.as_str()));
        let warnings = change.iter().filter_map(|(id, target)| {
            let AppTarget::Defined { app, .. } = target else {
                return None;
            };
            let others = app.dependencies.iter().filter(|it| app.instances > 0 && !named.contains(it.as_str()));
            let mut steps = others.filter_map(|it| Some(&self.apps.get(it.as_str())?.spec));
            let step = steps.find(|it| !it.is_scheduled() && self.step_failure(it).is_some())?;
            Some(warning(id, format!(
                "runs this version although the step {} has failed, so its data may not be migrated; deploy a correction, or the earlier definitions of both",
                step.id
            )))
        });
        warnings.collect()
    }

    /// The persistent volumes of these instances, which are about to be destroyed.
    pub(in crate::core) fn destruction_warning(
        &self,
        app: &AppId,
        is_affected: impl Fn(&InstanceId) -> bool,
    ) -> Option<Warning> {
        let mut names = Vec::new();
        for (id, location) in self
            .volume_holders(app)
            .into_iter()
            .filter(|it| is_affected(it.0))
        {
            let paths = self
                .holdings
                .get(id)
                .into_iter()
                .flat_map(|it| it.volumes.keys());
            names.extend(
                paths
                    .filter(|it| self.adopter_of(id, it).is_none())
                    .map(|path| {
                        let host = self.location_on(&location.agent).host;
                        format!("{} on {host}", volume_id(&self.settings.name, id, path))
                    }),
            );
        }
        if names.len() > VOLUMES_MAX {
            let n_more = names.drain(VOLUMES_MAX..).count();
            names.push(format!("and {n_more} more"));
        }
        let mut volumes = self.apps.get(app)?.spec.persistent_volumes();
        let copy = match volumes.any(|(_, it)| it.kind == DiskKind::Mount) {
            true => {
                "a MOUNT disk is emptied at once, and `allot volume list --destroyed` shows the others"
            }
            false => {
                "`allot volume list --destroyed` shows how long you can restore it, by default 7 days"
            }
        };
        (!names.is_empty()).then(|| {
            warning(
                app,
                format!("this destroys the data in {}; {copy}", names.join(", ")),
            )
        })
    }

    /// The named volumes that an app stops mounting, and the host paths of an exclusive one.
    fn unmounted_warning(&self, id: &AppId, next: Option<&AppDefinition>) -> Option<Warning> {
        let (record, current) = (self.data_records.get(id)?, &self.apps.get(id)?.spec);
        let mut left = current.local_data();
        left.retain(|it| {
            record.used.contains(it)
                && (it.volume_name().is_some() || current.is_labelled_exclusive())
        });
        left.retain(|source| next.is_none_or(|app| app.all_sources().all(|it| it != *source)));
        let names = Vec::from_iter(left.iter().map(ToString::to_string)).join(", ");
        let removal = left
            .iter()
            .any(|it| it.volume_name().is_some())
            .then_some(" until you run `allot volume rm`");
        let message = format!(
            "no longer mounts {names}, which keeps its data{}",
            removal.unwrap_or_default()
        );
        (!left.is_empty()).then(|| warning(id, message))
    }

    pub(in crate::core) fn dropped_volume_warning(&self, app: &AppDefinition) -> Option<Warning> {
        let dropped = Vec::from_iter(self.dropped_volumes(app)).join(", ");
        let message = format!(
            "no longer mounts the persistent volume {dropped}; the data is kept until the app is \
             deleted, and returns if you add that name again"
        );
        (!dropped.is_empty()).then(|| warning(&app.id, message))
    }
}
