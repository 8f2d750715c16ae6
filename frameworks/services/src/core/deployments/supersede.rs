//! The unfinished work that a new deployment inherits.
//!
//! An app's definition changes when its deployment begins, and its instances follow later. So a
//! deployment that is superseded must pass on the apps that it has not finished. Otherwise they
//! would keep their old instances under the new definition.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::core::ServicesCore;
use crate::core::change::AppTarget;
use crate::core::dependencies::Layers;
use crate::core::deployment::DeploymentAppChange;
use crate::core::id::{AppId, AppVersion};
use crate::core::instance::InstanceGoal;

/// How a request affects open deployments and outdated instances.
#[derive(Debug, Default)]
pub(in crate::core) struct Inherited {
    /// The deployments that lock an app of the request.
    pub(in crate::core) conflicts: Vec<u64>,
    /// Apps that the new deployment brings to their current definition.
    pub(in crate::core) joined: Vec<DeploymentAppChange>,
    /// Unfinished changes that the request has no reason to wait for, with the version of their
    /// deployment. Each list continues as a deployment of its own.
    pub(in crate::core) separate: Vec<(AppVersion, Vec<DeploymentAppChange>)>,
}

impl ServicesCore {
    /// The work that a request inherits. The request names the apps in `named`, and changes those
    /// in `effective`.
    pub(in crate::core) fn inherited_work(
        &self,
        named: &BTreeSet<AppId>,
        effective: &[(AppId, AppTarget)],
        layers: &Layers,
        force: bool,
    ) -> Inherited {
        let changed: BTreeSet<&AppId> = effective.iter().map(|(id, _)| id).collect();
        let is_locked = |app: &AppId| self.deployments.values().any(|d| d.locks(app));
        let mut joined: BTreeSet<&AppId> = named
            .iter()
            .filter(|app| !changed.contains(app) && self.has_outdated_instances(app))
            .filter(|app| force || !is_locked(app))
            .collect();
        let affected: BTreeSet<&AppId> = changed.union(&joined).copied().collect();
        let conflicts = self.deployments_on(affected.iter().copied());
        let first_layer = affected.iter().filter_map(|app| layers.get(*app)).min();
        let follows = |change: &&DeploymentAppChange| {
            let layer = layers.get(&change.app).zip(first_layer);
            named.contains(&change.app) || layer.is_some_and(|(layer, first)| layer > first)
        };
        let mut separate = Vec::new();
        for deployment in conflicts.iter().filter_map(|n| self.deployments.get(n)) {
            let mut unfinished = deployment.unfinished();
            unfinished.retain(|change| !affected.contains(&change.app));
            // They join together, because they may depend on each other too.
            if unfinished.iter().any(follows) {
                let staying = unfinished.extract_if(.., |change| change.to.is_some());
                joined.extend(staying.map(|change| &change.app));
            }
            let unfinished = unfinished.into_iter().map(|change| DeploymentAppChange {
                interim_definition: self.current_definition(&change.app),
                ..change.clone()
            });
            let unfinished: Vec<DeploymentAppChange> = unfinished.collect();
            if !unfinished.is_empty() {
                separate.push((deployment.version, unfinished));
            }
        }
        let joined = joined.into_iter().filter_map(|app| {
            let spec = &self.apps.get(app)?.spec;
            Some(DeploymentAppChange {
                app: app.clone(),
                from: Some(Arc::clone(spec)),
                to: Some(Arc::clone(spec)),
                interim_definition: self.current_definition(app),
            })
        });
        Inherited {
            conflicts,
            joined: joined.collect(),
            separate,
        }
    }

    /// Whether an instance runs a definition that differs from its app's. Unlike
    /// [`ServicesCore::has_stale_instances`], an unfinished restart does not count.
    fn has_outdated_instances(&self, app: &AppId) -> bool {
        self.apps.get(app).is_some_and(|state| {
            let mut seen = BTreeSet::from([state.spec.version_info.last_config_change_at]);
            self.instances_of(app)
                .filter(|i| i.goal == InstanceGoal::Run && i.task.is_some())
                .any(|i| seen.insert(i.config()) && !i.app.same_config(&state.spec))
        })
    }
}
