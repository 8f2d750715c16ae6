//! Named volumes that an operator has removed. An app that mounts one again starts empty, unless it
//! has been restored, on any agent.

use super::{AppDataRecord, DataLocation, NamedVolumeCopy};
use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::id::AppId;

impl ServicesCore {
    fn records_where(
        &self,
        is_wanted: impl Fn(&AppDataRecord) -> bool,
    ) -> Vec<(AppId, AppDataRecord)> {
        let wanted = self.data_records.iter().filter(|(_, it)| is_wanted(it));
        wanted.map(|(app, it)| (app.clone(), it.clone())).collect()
    }

    /// Marks the apps that have had this copy, also in an earlier definition.
    pub(super) fn record_removal(&mut self, volume: NamedVolumeCopy<'_>) {
        let has_had = |record: &AppDataRecord| {
            let current = record.locations.iter().filter(|_| volume.is_of(record));
            let mut all = current.chain(record.dropped.get(volume.name).into_iter().flatten());
            volume.has_host_user_of(record)
                && all.any(|it| it.agent_of(volume.name) == volume.agent)
        };
        for (app, mut record) in self.records_where(has_had) {
            record.removed.insert(volume.name.to_owned());
            record.dropped.remove(volume.name);
            self.save_data_record(&app, Some(record));
        }
    }

    /// Ties those apps to the agent that has the volume again.
    pub(super) fn record_restore(&mut self, volume: NamedVolumeCopy<'_>, to: &DataLocation) {
        let lacks =
            |it: &AppDataRecord| volume.has_host_user_of(it) && it.removed.contains(volume.name);
        for (app, mut record) in self.records_where(lacks) {
            record.removed.remove(volume.name);
            if !volume.is_of(&record) {
                record
                    .dropped
                    .insert(volume.name.to_owned(), vec![to.clone()]);
            } else if record.locations.is_empty() {
                record.locations.push(to.clone());
            } else if let [only] = &mut record.locations[..] {
                let agent = only.agent_of(volume.name).to_owned();
                let from = NamedVolumeCopy {
                    agent: &agent,
                    ..volume
                };
                only.follow(&record.sources, from, to);
            }
            self.save_data_record(&app, Some(record));
            self.dirty.insert(app);
        }
    }

    /// Forgets the removed volumes that a task has created again.
    pub(super) fn forget_recreated(&self, app: &AppId, record: &mut AppDataRecord) {
        record.removed.retain(|name| {
            !self.instances_of(app).any(|it| {
                it.task.as_ref().is_some_and(|it| it.started_at.is_some())
                    && it.app.mounts_named(name)
            })
        });
    }

    /// The removed volumes that the tasks of this definition would create.
    pub(in crate::core) fn recreated_volumes<'a>(&'a self, app: &AppDefinition) -> Vec<&'a String> {
        let record = self.data_records.get(&app.id).filter(|_| app.instances > 0);
        let removed = record.into_iter().flat_map(|it| &it.removed);
        removed.filter(|it| app.mounts_named(it)).collect()
    }
}
