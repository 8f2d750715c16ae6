//! The version history of apps, and its garbage collection.

use crate::core::ServicesCore;
use crate::core::deployment::DeploymentAppChange;
use crate::core::id::{AppId, AppVersion};
use crate::core::record::version_key;

/// Versions kept per app, as Marathon's `zk_max_versions`.
pub const VERSIONS_MAX: usize = 50;

/// The maximum total size of one app's versions in bytes. The current and the previous version are
/// always kept.
///
/// Without it, an app with a large definition that changes often would take the space of all
/// others.
const HISTORY_LEN_MAX: usize = 2 * 1024 * 1024;

impl ServicesCore {
    /// Deletes the definitions of `app` that are not among the newest, and that no instance and no
    /// deployment that may be rolled back needs.
    pub(in crate::core) fn collect_versions(&mut self, app: &AppId) {
        let mut needed: std::collections::BTreeSet<AppVersion> =
            self.instances_of(app).map(|i| i.app.version).collect();
        for deployment in self.deployments.values() {
            if let Some(change) = DeploymentAppChange::find(&deployment.changes, app) {
                needed.extend(
                    [&change.from, &change.to, &change.interim_definition]
                        .into_iter()
                        .flatten()
                        .map(|a| a.version),
                );
            }
        }
        let exists = self.apps.contains_key(app);
        let Some(versions) = self.history.get_mut(app) else {
            return;
        };
        let mut len = 0;
        let newest: Vec<AppVersion> = versions
            .keys()
            .rev()
            .take(VERSIONS_MAX)
            .enumerate()
            .take_while(|(i, version)| {
                let key = version_key(app, **version);
                len += self.stored_len_by_key.get(&key).copied().unwrap_or(0);
                *i < 2 || len <= HISTORY_LEN_MAX
            })
            .map(|(_, version)| *version)
            .collect();
        let unneeded: Vec<AppVersion> = versions
            .keys()
            .filter(|v| !(needed.contains(v) || (exists && newest.contains(v))))
            .copied()
            .collect();
        for version in &unneeded {
            versions.remove(version);
        }
        let oldest = versions.keys().next().copied();
        if versions.is_empty() {
            self.history.remove(app);
        }
        if let Some(oldest) = oldest.filter(|_| exists && !unneeded.is_empty()) {
            self.forget_groups_before(app, oldest);
        }
        for version in unneeded {
            self.delete(version_key(app, version));
        }
    }
}
