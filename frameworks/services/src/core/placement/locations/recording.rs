//! Keeps the records of local data current: as tasks start, volumes move and apps are deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use allotment_types::{AgentId, Timestamp};

use super::{AppDataRecord, DataLocation, assign, belongs_to_agent};
use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::constraint::ConstraintFields;
use crate::core::data::{self, LocalSource};
use crate::core::id::{AppId, AppVersion};
use crate::core::options::DATA;

/// The locations of this many deleted apps are kept, so that they find their data if they return.
const DELETED_MAX: usize = 1000;

impl ServicesCore {
    /// Records the locations of the app's tasks that have started. An agent may refuse a path, so a
    /// launch alone ties the app to nothing.
    pub(in crate::core) fn record_locations(&mut self, id: &AppId) {
        let Some(app) = self.apps.get(id).map(|it| Arc::clone(&it.spec)) else {
            return;
        };
        let sources = app.local_data();
        self.forget_unmounted_volumes(&app);
        // The record stays, because a rollback may bring the mounts back.
        if sources.is_empty() {
            return;
        }
        let mut record = self.data_records.get(id).cloned().unwrap_or_default();
        if record.deleted_at.take().is_some() && !sources.iter().any(|it| record.has(it)) {
            (record.locations, record.slots) = Default::default();
        }
        self.forget_recreated(id, &mut record);
        record.record_dropped(&sources);
        if self
            .used_locations(id, |_, task| task.started_at.is_some())
            .is_empty()
        {
            self.add_volume_locations(&app, &mut record);
        }
        self.record_started(&app, &mut record);
        self.record_adoptions(id);
        let (is_by_agent, restart_config) = (belongs_to_agent(&sources), self.restart_config(&app));
        record.locations.retain(|it| !it.is_abandoned_by(&app));
        record.return_to_dropped(&app, &sources);
        let known = &mut record.locations;
        let started = |stays: bool| {
            let mut used = self.used_locations(id, |instance, task| {
                task.started_at.is_some() && self.is_staying(instance, restart_config) == stays
            });
            used.retain(|it| !it.is_abandoned_by(&app));
            used
        };
        let (is_occupied, new) = assign(known, started(true), is_by_agent);
        // After scaling down, the locations of the remaining instances are those in use.
        let mut ordered = Vec::from_iter(is_occupied.into_iter().zip(known.drain(..)));
        // While an instance restarts, its location keeps its place, so that the oldest stays first.
        if ordered.iter().filter(|it| it.0).count() >= app.instances as usize {
            ordered.sort_by_key(|(is_occupied, _)| !is_occupied);
        }
        known.extend(ordered.into_iter().map(|(_, it)| it));
        let mut keys = BTreeSet::from_iter(known.iter().map(|it| it.key(is_by_agent).to_owned()));
        let others = started(false).into_iter().filter(|it| !it.is_shared);
        for (stays, location) in
            (new.into_iter().map(|it| (true, it))).chain(others.map(|it| (false, it)))
        {
            let is_unknown = keys.insert(location.key(is_by_agent).to_owned());
            if is_unknown || (stays && known.len() < app.instances as usize) {
                known.push(location);
            }
        }
        for location in known.iter_mut().chain(record.slots.values_mut()) {
            location.is_new_start &= app.abandons_host(&location.host);
            let agent = location.agent.parse::<AgentId>().ok();
            if let Some(agent) = agent.and_then(|it| self.scheduler.plan().agents.get(&it)) {
                location.host.clone_from(&agent.hostname);
                location.is_shared = data::is_shared_by(&sources, &ConstraintFields::of(agent));
            }
        }
        self.record_paths(&app, &mut record);
        if is_by_agent {
            record.host_user = Some(self.host_user_of(&app));
            record.role = Some(self.role_of(&app).to_string());
        }
        (record.sources, record.is_exclusive) = (sources, app.is_labelled_exclusive());
        if self.data_records.get(id) != Some(&record) {
            self.save_data_record(id, Some(record));
            self.app_demands.remove(id);
        }
    }

    /// Records the sources and the slots of the tasks that have started.
    fn record_started(&self, app: &AppDefinition, record: &mut AppDataRecord) {
        let mut by_version = BTreeMap::new();
        for instance in self.instances_of(&app.id) {
            let Some(task) = &instance.task else {
                continue;
            };
            let sources = (by_version.entry(instance.app.version))
                .or_insert_with(|| instance.app.local_data());
            // No agent refuses a named volume, and a task may write before its start is reported.
            let is_used = |it: &&LocalSource| {
                task.started_at.is_some() || matches!(it, LocalSource::NamedVolume(_))
            };
            record.used.extend(sources.iter().filter(is_used).cloned());
            if task.started_at.is_some()
                && let Some(slot) = self.slot_of(&instance.id).filter(|_| !sources.is_empty())
            {
                record
                    .slots
                    .entry(slot)
                    .or_insert_with(|| DataLocation::of(&instance.app, sources, task));
            }
        }
        record.slots.retain(|_, it| !it.is_abandoned_by(app));
    }

    /// Nothing reports the removal of a volume that no app mounts, so it may be created again.
    fn forget_unmounted_volumes(&mut self, app: &AppDefinition) {
        let is_kept =
            |it: &PathBuf| it.is_absolute() || it.to_str().is_some_and(|it| app.mounts_named(it));
        let has_others =
            |it: &&AppDataRecord| !it.locations.iter().flat_map(|it| &it.paths).all(is_kept);
        if let Some(mut record) = self.data_records.get(&app.id).filter(has_others).cloned() {
            record
                .locations
                .iter_mut()
                .for_each(|it| it.paths.retain(is_kept));
            self.save_data_record(&app.id, Some(record));
        }
    }

    /// Records where started tasks write to host paths and named volumes. A reboot may empty the
    /// temporary paths.
    fn record_paths(&self, app: &AppDefinition, record: &mut AppDataRecord) {
        let is_lasting =
            |path: &PathBuf| ["/tmp", "/dev/shm"].iter().all(|it| !path.starts_with(it));
        for instance in self
            .instances_of(&app.id)
            .filter(|it| it.app.expects_its_data())
        {
            let task = instance.task.as_ref().filter(|it| it.started_at.is_some());
            let here = |it: &&mut DataLocation| task.is_some_and(|task| task.host == it.host);
            if let Some(location) = record.locations.iter_mut().find(here) {
                // A volume with a template has another name for each slot.
                let is_literal = |it: &LocalSource| {
                    it.volume_name()
                        .is_none_or(|name| app.parameters().any(|it| it.value.contains(name)))
                };
                let written = instance
                    .app
                    .written_sources()
                    .into_iter()
                    .filter(is_literal);
                (location.paths).extend(
                    written
                        .map(|it| it.path_or_name().into())
                        .filter(is_lasting),
                );
            }
        }
    }

    /// Ties an app to its persistent volumes, also to dropped ones, or else to those that it adopts.
    fn add_volume_locations(&self, app: &AppDefinition, record: &mut AppDataRecord) {
        if record.locations.is_empty() {
            let holders = self.volume_holders(&app.id).into_iter();
            record
                .locations
                .extend(holders.map(|(_, it)| self.location_on(&it.agent)));
        }
        for adoption in app.adoptions() {
            let is_done = record
                .used
                .contains(&LocalSource::NamedVolume(adoption.name.to_owned()));
            if is_done || (adoption.app != app.id && !record.locations.is_empty()) {
                continue;
            }
            for (_, source) in self.adoption_sources(&adoption) {
                if record
                    .locations
                    .iter()
                    .all(|it| it.agent != source.agent.as_str())
                {
                    record.locations.push(self.location_on(&source.agent));
                }
            }
        }
    }

    /// Notices agents that have started or stopped declaring a path as shared.
    pub(in crate::core) fn record_all_locations(&mut self) {
        for app in Vec::from_iter(self.data_records.keys().cloned()) {
            self.record_locations(&app);
        }
    }

    /// Keeps the locations of a deleted app if it is exclusive. Marathon's users delete an app to
    /// start afresh, whereas `docker compose down` keeps the data.
    pub(in crate::core) fn retire_locations(&mut self, now: Timestamp, app: &AppId) {
        let mut record = self
            .data_records
            .get(app)
            .cloned()
            .filter(|it| it.is_exclusive);
        if let Some(record) = &mut record {
            record.deleted_at = Some(AppVersion(now.as_millis()));
            // People delete a directory between `down` and `up` to start afresh.
            record.locations.iter_mut().for_each(|it| it.paths.clear());
            record.dropped.clear();
        }
        let is_kept = record.is_some();
        self.save_data_record(app, record);
        let deleted = (self.data_records.iter()).filter_map(|(id, it)| Some((it.deleted_at?, id)));
        if is_kept
            && deleted.clone().count() > DELETED_MAX
            && let Some(oldest) = deleted.min().map(|(_, id)| id.clone())
        {
            self.save_data_record(&oldest, None);
        }
    }

    /// Labels the apps that release 0.2.0 imported from Compose. Later versions store a record for
    /// each app with local data, so an app without one is older.
    pub(in crate::core) fn protect_earlier_imports(&mut self) -> Vec<Arc<AppDefinition>> {
        let earlier =
            (self.history.iter_mut()).filter(|(id, _)| !self.data_records.contains_key(*id));
        let versions = earlier.flat_map(|(_, versions)| versions.values_mut());
        let imports = versions.filter(|it| it.resembles_unlabelled_import());
        imports
            .map(|app| {
                let labels = &mut Arc::make_mut(app).labels;
                labels.insert(DATA.to_owned(), data::EXCLUSIVE.to_owned());
                Arc::clone(app)
            })
            .collect()
    }
}
