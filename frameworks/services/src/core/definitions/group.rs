//! Groups: the directories that app paths form, and the settings of a group as a whole.
//!
//! A group exists while an app is below it, or because it was created explicitly. Only the state
//! that cannot be derived from its apps is stored: [`AppGroup`].
//!
//! - `read`: parses a user's JSON into a `GroupUpdate`.
//! - `write`, `versions`: changes of groups. `view`: their JSON.

mod read;
mod versions;
mod view;
mod write;

pub(in crate::core) use write::path_conflict_message;

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::core::ServicesCore;
use crate::core::id::{AppId, AppVersion, GroupId};

/// The state of a group other than its apps.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AppGroup {
    /// Paths of apps and groups that must run before everything in this group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dependencies: Vec<String>,
    /// The group was created explicitly, and exists even without apps. The name is a stored key.
    pub is_made: bool,
    /// For a top-level group: its contents run in the role with the group's name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub enforce_role: bool,
    /// Other teams' containers cannot connect to the containers below it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closed: bool,
    /// When it was last changed as a group.
    pub version: AppVersion,
    /// The oldest complete version. Earlier ones had apps whose definitions were deleted.
    pub since: AppVersion,
}

/// The new states of groups. `None` deletes a group.
pub type GroupChanges = BTreeMap<GroupId, Option<AppGroup>>;

impl ServicesCore {
    /// Whether a group with this path exists.
    pub(in crate::core) fn has_group(&self, id: &GroupId) -> bool {
        let is_made = self.groups.get(id).is_some_and(|group| group.is_made);
        is_made || *id == GroupId::root() || self.apps_below(id).next().is_some()
    }

    /// The apps below a group, at any depth.
    pub(in crate::core) fn apps_below(&self, id: &GroupId) -> impl Iterator<Item = &AppId> {
        let from = match id.as_str() {
            "/" => "/".to_owned(),
            path => format!("{path}/"),
        };
        let below = (Bound::Included(from.as_str()), Bound::Unbounded);
        let below = self.apps.range::<str, _>(below);
        below.map(|(app, _)| app).take_while({
            let id = id.clone();
            move |app| app.is_below(id.as_str())
        })
    }

    /// The states of a deployment's groups before it, except for those that were changed again
    /// since.
    pub(in crate::core) fn groups_before(&self, number: u64) -> GroupChanges {
        let Some(deployment) = self.deployments.get(&number) else {
            return GroupChanges::new();
        };
        let mut groups = deployment.groups.clone();
        groups.retain(|id, _| {
            self.groups
                .get(id)
                .is_none_or(|current| current.version <= deployment.version)
        });
        groups
    }

    /// Applies the groups' new states. For the groups around deleted apps, records that earlier
    /// versions are incomplete.
    pub(in crate::core) fn put_groups(
        &mut self,
        groups: GroupChanges,
        deleted_apps: &[AppId],
        version: AppVersion,
    ) {
        let mut changed: Vec<GroupId> = Vec::new();
        for (id, group) in groups {
            let current = self.groups.get(&id);
            match group {
                None => {
                    self.groups.remove(&id);
                }
                Some(group)
                    if current.is_some_and(|current| {
                        current.is_made == group.is_made
                            && current.dependencies == group.dependencies
                            && current.enforce_role == group.enforce_role
                            && current.closed == group.closed
                    }) =>
                {
                    continue;
                }
                Some(group) => {
                    self.groups
                        .insert(id.clone(), AppGroup { version, ..group });
                }
            }
            changed.push(id);
        }
        for id in deleted_apps
            .iter()
            .flat_map(|app| app.group().ancestors().collect::<Vec<_>>())
        {
            let is_made = self.groups.get(&id).is_some_and(|group| group.is_made);
            if is_made || self.apps_below(&id).next().is_some() {
                self.groups.entry(id.clone()).or_default().since = version;
            } else {
                self.groups.remove(&id);
            }
            changed.push(id);
        }
        changed.sort();
        changed.dedup();
        for id in changed {
            self.save_group(&id);
        }
    }

    /// Records that the definitions of an existing app before this version were deleted.
    pub(in crate::core) fn forget_groups_before(&mut self, app: &AppId, version: AppVersion) {
        for id in app.group().ancestors() {
            let group = self.groups.entry(id.clone()).or_default();
            if group.since < version {
                group.since = version;
                self.save_group(&id);
            }
        }
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{AppGroup as Group, GroupChanges as Groups};
