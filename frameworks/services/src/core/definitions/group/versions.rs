//! Earlier versions of groups, rebuilt from their apps' versions as long as all of those are still
//! stored.

use std::collections::BTreeSet;

use serde_json::Value;

use super::write::GroupChangePlan;
use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::change::AppTarget;
use crate::core::id::{AppId, AppVersion, GroupId};
use crate::core::request::GroupEmbed;
use crate::core::response::ServicesResponse;

impl ServicesCore {
    /// The versions at which something in a group changed, starting at the oldest complete one.
    fn known_versions(&self, id: &GroupId) -> BTreeSet<AppVersion> {
        let group = self.groups.get(id);
        let since = group.map(|group| group.since).unwrap_or_default();
        let apps = self.apps_below(id);
        let versions = apps.filter_map(|app| self.history.get(app));
        let versions = versions.flat_map(|versions| versions.keys().copied());
        let group_versions = group.map(|group| [group.version, group.since]);
        let all = versions.chain(group_versions.into_iter().flatten());
        all.filter(|version| *version >= since && *version > AppVersion::default())
            .collect()
    }

    pub(super) fn versions_of_group(&self, id: &str) -> Result<ServicesResponse, ServicesResponse> {
        let versions = self.known_versions(&self.existing_group(id)?);
        let newest_first: Vec<&AppVersion> = versions.iter().rev().collect();
        Ok(ServicesResponse::ok(serde_json::json!(newest_first)))
    }

    /// The definitions of a group's apps at a version.
    fn apps_at(
        &self,
        id: &GroupId,
        at: AppVersion,
    ) -> impl Iterator<Item = (&AppId, Option<&AppDefinition>)> {
        self.apps_below(id).map(move |app| {
            let versions = self.history.get(app);
            let definition_then = versions.and_then(|versions| versions.range(..=at).next_back());
            (app, definition_then.map(|(_, app)| &**app))
        })
    }

    fn known_version(&self, id: &GroupId, text: &str) -> Result<AppVersion, String> {
        let wanted = AppVersion::parse(text).ok_or_else(|| {
            let truncated: String = text.chars().take(60).collect();
            format!(
                "{truncated:?} is not a valid ISO-8601 timestamp, such as 2026-01-31T12:00:00.000Z"
            )
        })?;
        let known = self.known_versions(id);
        if known.contains(&wanted) {
            return Ok(wanted);
        }
        let oldest = known.first().map_or_else(String::new, |oldest| {
            format!("; the oldest complete version is {oldest}")
        });
        Err(format!(
            "Group '{id}' does not exist in version {wanted}{oldest}"
        ))
    }

    pub(super) fn group_at(
        &self,
        id: &str,
        version: &str,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let id = self.existing_group(id)?;
        let at = self.known_version(&id, version);
        let at = at.map_err(|message| ServicesResponse::error(404, message))?;
        let apps = self.apps_at(&id, at).filter_map(|(_, app)| app);
        let apps = apps.map(|app| {
            (
                app.id.clone(),
                app.version,
                Value::Object(crate::core::view::definition(app)),
            )
        });
        let apps = apps.collect();
        Ok(ServicesResponse::ok(self.tree(
            &id,
            apps,
            GroupEmbed::default(),
        )))
    }

    /// Restores every app to its definition at that version, and deletes those that were created
    /// later.
    pub(super) fn plan_rollback(
        &self,
        id: &GroupId,
        version: &Value,
    ) -> Result<GroupChangePlan, ServicesResponse> {
        let text = version.as_str().unwrap_or_default();
        let at = self.known_version(id, text);
        let at = at.map_err(|message| ServicesResponse::invalid("/version", message))?;
        let targets = self.apps_at(id, at).map(|(id, definition_then)| {
            let target =
                definition_then.map_or(AppTarget::Deleted, |app| AppTarget::defined(app.clone()));
            (id.clone(), target)
        });
        Ok(GroupChangePlan {
            targets: targets.collect(),
            ..GroupChangePlan::default()
        })
    }
}
