//! Named volumes whose apps are all deleted. Their agents list them, so the records matter only when
//! an agent cannot be asked.

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::runtime::volumes::VolumeClaim;

use super::{AppDataRecord, NamedVolumeCopy};
use crate::core::ServicesCore;
use crate::core::data::LocalSource;
use crate::core::id::AppId;

/// Follows the owner in the claim of such a volume.
pub const REMOVED_OWNER: &str = " (removed)";

impl ServicesCore {
    /// For each host user and name, the app that was deleted last.
    fn unowned_volumes(&self) -> BTreeMap<(&str, &str), (&AppId, &AppDataRecord)> {
        let (mut last, mut owned) = (BTreeMap::new(), BTreeSet::new());
        for (id, record) in &self.data_records {
            let Some(user) = (record.host_user.as_deref()).filter(|_| !record.locations.is_empty())
            else {
                continue;
            };
            let sources = record.sources.intersection(&record.used);
            for name in sources.filter_map(LocalSource::volume_name) {
                if let Some(state) = self.apps.get(id) {
                    owned.extend(state.spec.mounts_named(name).then_some((user, name)));
                    continue;
                }
                let known = last.entry((user, name)).or_insert((id, record));
                if known.1.deleted_at < record.deleted_at {
                    *known = (id, record);
                }
            }
        }
        last.retain(|key, (_, record)| !owned.contains(key) && !record.removed.contains(key.1));
        last
    }

    /// The agents and hosts on which this host user's deleted apps have left each of them.
    pub(in crate::core) fn last_copies(
        &self,
        host_user: &str,
    ) -> BTreeMap<String, BTreeMap<String, String>> {
        let own = (self.unowned_volumes().into_iter()).filter(|((user, _), _)| *user == host_user);
        let copies = own.map(|((_, name), (_, record))| {
            let here = record
                .locations
                .iter()
                .filter(|it| it.agent_of(name) == it.agent);
            let agents = here.map(|it| (it.agent.clone(), it.host.clone()));
            (name.to_owned(), agents.collect())
        });
        copies.collect()
    }

    /// Claims those on agents that have left, so that they can be listed, restored or given up.
    pub(super) fn claims_of_deleted_apps(&self) -> Vec<VolumeClaim> {
        let agents = BTreeSet::from_iter(self.scheduler.plan().agents.keys().map(|it| it.as_str()));
        let mut claims = Vec::new();
        for ((user, name), (id, record)) in self.unowned_volumes() {
            let all = BTreeSet::from_iter(record.locations.iter().map(|it| it.agent_of(name)));
            claims.extend(all.difference(&agents).map(|agent| {
                let host_user = Some(user);
                let role = (record.role.clone()).unwrap_or_else(|| self.settings.role.to_string());
                NamedVolumeCopy {
                    name,
                    agent,
                    host_user,
                }
                .claim(role, format!("{id}{REMOVED_OWNER}"))
            }));
        }
        claims
    }
}
