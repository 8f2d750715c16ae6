//! An app that has run several instances has several copies of its data. The oldest one has
//! what the app had before it was scaled up.

use crate::core::app::AppDefinition;
use crate::core::data::ANONYMOUS_PREFIX;
use crate::core::id::InstanceId;
use crate::core::instance::AppInstance;
use crate::core::{ServicesCore, spread};

impl ServicesCore {
    /// The first `count` instances to stop when an app is scaled down.
    pub(in crate::core) fn surplus_instances(
        &self,
        app: &AppDefinition,
        mut instances: Vec<&AppInstance>,
        count: usize,
    ) -> Vec<InstanceId> {
        if count == 0 || self.hosts_of_copies(app).len() < 2 {
            return spread::surplus(app, instances, count);
        }
        let locations = (self.data_records.get(&app.id)).map_or(&[][..], |it| &it.locations);
        instances.sort_by_cached_key(|instance| {
            let agent = instance.task.as_ref().map(|it| it.agent.as_str());
            (
                !instance.is_launched_and_reachable(),
                locations
                    .iter()
                    .position(|it| Some(&*it.agent) == agent)
                    .unwrap_or(usize::MAX),
                instance.volume_location.as_ref().map(|it| it.since),
            )
        });
        let newest = instances.into_iter().rev().take(count);
        newest.map(|it| it.id.clone()).collect()
    }

    /// Whether the instances that this definition adds may start on hosts that lack the app's data.
    pub(in crate::core) fn may_add_copies(&self, app: &AppDefinition) -> bool {
        let n_before = self.apps.get(&app.id).map(|it| it.spec.instances);
        let hosts = self.data_hosts(app);
        let mut agents = self.scheduler.plan().agents.values();
        n_before.is_some_and(|it| it.max(1) < app.instances)
            && app.expects_its_data()
            && !app.is_resident()
            && !app.written_sources().is_empty()
            && !hosts.is_empty()
            && !self
                .new_location(app, app.mounted_sources())
                .is_restricted()
            && agents.any(|it| !hosts.contains(&*it.hostname) && !app.excludes_host(&it.hostname))
    }

    /// The host of each separate copy of the data of an app that expects it.
    pub(in crate::core) fn hosts_of_copies(&self, app: &AppDefinition) -> Vec<String> {
        // Marathon's own persistent volumes keep its order of kills.
        let is_imported =
            (app.persistent_volumes()).any(|(path, _)| path.starts_with(ANONYMOUS_PREFIX));
        if !(app.expects_its_data() || is_imported) || app.is_global() {
            return Vec::new();
        }
        if app.is_resident() {
            let holders = self.volume_holders(&app.id).into_iter();
            return holders
                .map(|(_, it)| self.location_on(&it.agent).host)
                .collect();
        }
        let record = self
            .data_records
            .get(&app.id)
            .filter(|_| !app.written_sources().is_empty());
        let locations = record.into_iter().flat_map(|it| &it.locations);
        let own = locations.filter(|it| !it.is_shared && !it.is_abandoned_by(app));
        let mut hosts = Vec::from_iter(own.map(|it| it.host.clone()));
        hosts.sort();
        hosts.dedup();
        hosts
    }
}
