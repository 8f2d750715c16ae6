//! Dry runs: the steps of a change, the fields that it changes, and its effect on each instance.

use std::sync::Arc;

use allotment_routes::internal::timeout_entry;
use allotment_types::Timestamp;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use serde_json::{Map, Value, json};

use crate::core::app::AppDefinition;
use crate::core::change::AppTarget;
use crate::core::dependencies::Layers;
use crate::core::deployment::{self, DeploymentActionKind, DeploymentAppChange};
use crate::core::id::{AppId, AppVersion, InstanceId};
use crate::core::instance::InstanceGoal;
use crate::core::response::ServicesResponse;
use crate::core::view::{definition, steps_view};
use crate::core::{DryRunDetail, ServicesCore};

/// Version fields, which are not reported as differences.
const VERSION_FIELDS: [&str; 2] = ["version", "versionInfo"];

impl ServicesCore {
    /// The steps of a change, and their effects if `detail` asks for them.
    pub(in crate::core) fn dry_run_response(
        &self,
        now: Timestamp,
        effective: Vec<(AppId, AppTarget)>,
        joined: Vec<DeploymentAppChange>,
        layers: &Layers,
        detail: DryRunDetail,
    ) -> ServicesResponse {
        let version = AppVersion(now.as_millis().max(self.last_version.0 + 1));
        let effective = effective.into_iter().map(|(app, target)| {
            let from = self.apps.get(&app).map(|state| Arc::clone(&state.spec));
            let to = match target {
                AppTarget::Deleted => None,
                AppTarget::Defined { mut app, restart } => {
                    self.assign_version(&mut app, from.as_deref(), restart, version);
                    Some(Arc::new(*app))
                }
            };
            DeploymentAppChange {
                interim_definition: self.current_definition(&app),
                app,
                from,
                to,
            }
        });
        let mut effective: Vec<DeploymentAppChange> = effective.chain(joined).collect();
        effective.sort_by(|a, b| a.app.cmp(&b.app));
        let steps = deployment::plan_steps(&effective, |app| self.has_stale_instances(app), layers);
        let mut body = json!({ "steps": steps_view(&steps, &effective) });
        if detail == DryRunDetail::StepsAndChanges {
            let last: std::collections::BTreeMap<_, _> =
                steps.iter().flatten().map(|a| (&a.app, a.kind)).collect();
            let views = effective
                .iter()
                .map(|change| self.change_view(change, last.get(&change.app).copied()));
            body["changes"] = Value::Array(views.collect());
        }
        let apps = effective.iter().filter_map(|change| change.to.as_deref());
        let mut warnings = Vec::from_iter(apps.clone().flat_map(|app| self.warnings_for(app)));
        warnings.extend(self.unknown_dependencies(apps.clone()));
        warnings.extend(self.route_warnings(apps));
        ServicesResponse::ok(body).with_warnings(&warnings)
    }

    fn change_view(
        &self,
        change: &DeploymentAppChange,
        kind: Option<DeploymentActionKind>,
    ) -> Value {
        let ending = self.instances_to_stop(change, kind);
        let launched = self.instances_of(&change.app);
        let launched = launched.filter_map(|i| Some((i, i.task.as_ref()?)));
        let instances = launched.map(|(instance, task)| {
            let ends = ending.contains(&instance.id);
            json!({ "id": instance.id.as_str(), "host": task.host, "ends": ends })
        });
        let instances: Vec<Value> = instances.collect();
        let n_staying = instances.iter().filter(|i| i["ends"] == false).count();
        let wanted = change.to.as_ref().map_or(0, |app| app.instances);
        let wanted = usize::try_from(wanted).unwrap_or(usize::MAX);
        let action = match (&change.from, &change.to) {
            (None, _) => "added",
            (_, None) => "removed",
            _ => "changed",
        };
        let mut view = json!({
            "app": change.app,
            "is": action,
            "fields": changed_fields(change.from.as_deref(), change.to.as_deref()),
            "instances": instances,
            "starts": wanted.saturating_sub(n_staying),
        });
        // Only the master knows the routes of other frameworks and teams, so a client asks it with this.
        let definition = change.to.as_ref().map(|app| self.service_definition(app));
        if let Some(definition) = definition.filter(|it| !it.routes.is_empty()) {
            let encoded = timeout_entry::outgoing(definition).encode_to_vec();
            view["serviceDefinition"] = BASE64_STANDARD.encode(encoded).into();
        }
        view
    }

    /// The instances that this change would stop.
    fn instances_to_stop(
        &self,
        change: &DeploymentAppChange,
        kind: Option<DeploymentActionKind>,
    ) -> Vec<InstanceId> {
        let all = self.instances_of(&change.app);
        let Some(to) = &change.to else {
            return all.map(|instance| instance.id.clone()).collect();
        };
        let dying = |goal: InstanceGoal| goal == InstanceGoal::Stop;
        if kind == Some(DeploymentActionKind::Restart) {
            let config = to.version_info.last_config_change_at;
            let old = all.filter(|i| dying(i.goal) || i.config() != config);
            return old.map(|instance| instance.id.clone()).collect();
        }
        let (stopping, running): (Vec<_>, Vec<_>) = all.partition(|i| dying(i.goal));
        let active: Vec<_> = running.into_iter().filter(|i| !i.is_inactive()).collect();
        let wanted = usize::try_from(to.instances).unwrap_or(usize::MAX);
        let surplus = active.len().saturating_sub(wanted);
        let stopping = stopping.into_iter().map(|instance| instance.id.clone());
        stopping
            .chain(self.surplus_instances(to, active, surplus))
            .collect()
    }
}

/// The fields in which two definitions of an app differ.
fn changed_fields(from: Option<&AppDefinition>, to: Option<&AppDefinition>) -> Vec<Value> {
    let (Some(from), Some(to)) = (from.map(definition), to.map(definition)) else {
        return Vec::new();
    };
    let mut keys: Vec<&String> = from.keys().chain(to.keys()).collect();
    keys.sort();
    keys.dedup();
    let value =
        |object: &Map<String, Value>, key: &str| object.get(key).cloned().unwrap_or_default();
    let differ = keys
        .into_iter()
        .filter(|key| !VERSION_FIELDS.contains(&key.as_str()) && from.get(*key) != to.get(*key));
    differ
        .map(|key| json!({ "field": key, "from": value(&from, key), "to": value(&to, key) }))
        .collect()
}
