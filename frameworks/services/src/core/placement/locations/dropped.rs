//! Data that an app has stopped mounting. It stays behind when the app moves, and a rollback may
//! mount it again.

use std::collections::BTreeSet;

use super::{AppDataRecord, DataLocation, NamedVolumeCopy};
use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::data::LocalSource;
use crate::core::options::{DATA_ABANDON, DATA_HOSTS};
use crate::core::response::ServicesResponse;

impl AppDataRecord {
    /// Remembers where the data is that `sources` lack. It must precede changes of the locations.
    pub(super) fn record_dropped(&mut self, sources: &BTreeSet<LocalSource>) {
        for source in self.current_data().difference(sources) {
            let name = source.volume_name();
            let is_local =
                |it: &&DataLocation| name.is_some() || self.is_exclusive && !it.is_shared;
            let locations = self.locations.iter().filter(is_local);
            let left = Vec::from_iter(locations.map(|it| DataLocation::new(&it.agent, &it.host)));
            if !left.is_empty() {
                self.dropped.insert(source.path_or_name(), left);
            }
        }
    }

    /// Forgets the dropped data that is mounted again. An app that has no other location returns to it.
    pub(super) fn return_to_dropped(
        &mut self,
        app: &AppDefinition,
        sources: &BTreeSet<LocalSource>,
    ) {
        for source in sources {
            if let Some(mut locations) = self.dropped.remove(&source.path_or_name())
                && self.locations.is_empty()
                && app.label_items(DATA_HOSTS).next().is_none()
            {
                locations.retain(|it| !it.is_abandoned_by(app));
                self.locations = locations;
            }
        }
    }
}

impl ServicesCore {
    /// Rejects a definition that would get an empty directory in the place of data on another host.
    pub(in crate::core) fn check_dropped_data(
        &self,
        app: &AppDefinition,
    ) -> Result<(), ServicesResponse> {
        let Some(record) = self
            .data_records
            .get(&app.id)
            .filter(|it| !it.dropped.is_empty())
        else {
            return Ok(());
        };
        let hosts = |locations: &[DataLocation]| {
            let kept = locations.iter().filter(|it| !it.is_abandoned_by(app));
            BTreeSet::from_iter(kept.map(|it| it.host.clone()))
        };
        let here = hosts(&record.locations);
        for source in app.local_data() {
            let there = hosts(
                record
                    .dropped
                    .get(&source.path_or_name())
                    .map_or(&[], |it| it),
            );
            if let Some(host) = here
                .first()
                .filter(|_| !there.is_empty() && there.is_disjoint(&here))
            {
                let there = Vec::from_iter(there).join(",");
                let fix = source.volume_name().map_or_else(String::new, |name| {
                    format!("run `allot volume move {name} --to {host}`, or ")
                });
                return Err(ServicesResponse::invalid(
                    "/container",
                    format!(
                        "{} has left {source} on {there}, and is now tied to {host}; {fix}import its \
                         Compose file, which goes to the data; if that copy is no longer needed, add \
                         the label {DATA_ABANDON}={there}",
                        app.id
                    ),
                ));
            }
        }
        Ok(())
    }

    /// Notes that a named volume has moved, for the apps that no longer mount it.
    pub(super) fn relocate_dropped(&mut self, volume: NamedVolumeCopy<'_>, to: &DataLocation) {
        let (name, from) = (volume.name, volume.agent);
        let has_left = |record: &AppDataRecord| {
            let mut locations = record.dropped.get(name).into_iter().flatten();
            volume.has_host_user_of(record) && locations.any(|it| it.agent == from)
        };
        let records = self.data_records.iter().filter(|(_, it)| has_left(it));
        for (app, mut record) in Vec::from_iter(records.map(|(app, it)| (app.clone(), it.clone())))
        {
            let locations = record.dropped.get_mut(name).into_iter().flatten();
            locations
                .filter(|it| it.agent == from)
                .for_each(|it| it.clone_from(to));
            self.save_data_record(&app, Some(record));
        }
    }
}
