//! Groups as Marathon prints them: trees of apps.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::core::ServicesCore;
use crate::core::id::{AppId, AppVersion, GroupId};
use crate::core::request::{Embed, GroupEmbed};
use crate::core::response::ServicesResponse;

/// One group while its tree is being built.
#[derive(Debug, Default)]
struct GroupTreeNode {
    apps: Vec<Value>,
    pods: Vec<Value>,
    groups: Vec<Value>,
    version: AppVersion,
}

impl ServicesCore {
    pub(super) fn show_group(
        &self,
        id: &str,
        embed: GroupEmbed,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let id = self.existing_group(id)?;
        let apps = self.apps_below(&id).filter_map(|app| {
            let state = self.apps.get(app)?;
            let view = match state.spec.pod {
                Some(_) => self.pod_status(state),
                None => self.app_view(state, embed.app),
            };
            Some((app.clone(), state.spec.version, view))
        });
        let apps = apps.collect();
        Ok(ServicesResponse::ok(self.tree(&id, apps, embed)))
    }

    /// The apps of a group and its subgroups, in one list.
    pub(super) fn apps_of_group(
        &self,
        id: &str,
        embed: Embed,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let id = self.existing_group(id)?;
        let states = self.apps_below(&id).filter_map(|app| self.apps.get(app));
        let apps = states
            .filter(|state| state.spec.pod.is_none())
            .map(|state| self.app_view(state, embed));
        Ok(ServicesResponse::ok(Value::Array(apps.collect())))
    }

    /// A group with its contents.
    pub(super) fn tree(
        &self,
        top: &GroupId,
        apps: Vec<(AppId, AppVersion, Value)>,
        embed: GroupEmbed,
    ) -> Value {
        let mut branches: BTreeMap<GroupId, GroupTreeNode> = BTreeMap::new();
        branches.insert(top.clone(), GroupTreeNode::default());
        for (app, version, view) in apps {
            let branch = branches.entry(app.group()).or_default();
            if self
                .apps
                .get(&app)
                .is_some_and(|state| state.spec.pod.is_some())
            {
                branch.pods.push(view);
            } else {
                branch.apps.push(view);
            }
            branch.version = branch.version.max(version);
        }
        let explicit_groups = self.groups.iter().filter(|(_, group)| group.is_made);
        let known: Vec<GroupId> = explicit_groups
            .map(|(id, _)| id.clone())
            .chain(branches.keys().cloned())
            .collect();
        for id in known.iter().filter(|id| id.is_below(top.as_str())) {
            for parent in id.ancestors().take_while(|id| id != top) {
                branches.entry(parent).or_default();
            }
        }
        // A path sorts after its prefixes, so the last one has no unfinished subgroup.
        while let Some((id, mut branch)) = branches.pop_last() {
            let stored_group = self.groups.get(&id);
            if let Some(stored_group) = stored_group {
                branch.version = branch.version.max(stored_group.version);
            }
            branch.groups.reverse();
            let mut map = Map::new();
            map.insert("id".to_owned(), json!(id.as_str()));
            let dependencies =
                stored_group.map(|stored_group| stored_group.dependencies.as_slice());
            map.insert(
                "dependencies".to_owned(),
                json!(dependencies.unwrap_or_default()),
            );
            map.insert("version".to_owned(), json!(branch.version));
            // Older clients fail on this field, so it is omitted when it is false.
            if stored_group.is_some_and(|stored_group| stored_group.enforce_role) {
                map.insert("enforceRole".to_owned(), json!(true));
            }
            if stored_group.is_some_and(|stored_group| stored_group.closed) {
                map.insert("closed".to_owned(), json!(true));
            }
            for (key, values, is_wanted) in [
                ("apps", branch.apps, embed.apps),
                ("groups", branch.groups, embed.groups),
                ("pods", branch.pods, embed.pods),
            ] {
                if is_wanted {
                    map.insert(key.to_owned(), Value::Array(values));
                }
            }
            let parent = id.group().and_then(|parent| branches.get_mut(&parent));
            let Some(parent) = parent.filter(|_| id != *top) else {
                return Value::Object(map);
            };
            parent.groups.push(Value::Object(map));
            parent.version = parent.version.max(branch.version);
        }
        Value::Null
    }
}
