//! The agents that have an app's local data, and the return of its instances to them.
//!
//! An app has one *location* for each instance that has run. The first `instances` of them are in
//! use, and a waiting instance may start only at a vacant one. The others return when the app is
//! scaled up. An instance that needs a new location joins the apps of its group with which it shares
//! data, as in Compose, where all services have one host.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use allotment_framework_sdk::demand::AgentGroup;
use allotment_types::{AgentId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::core::app::AppDefinition;
use crate::core::constraint::ConstraintFields;
use crate::core::data::{self, LocalSource};
use crate::core::id::{AppId, AppVersion};
use crate::core::instance::{AppInstance, InstanceGoal, InstanceTask};
use crate::core::options::DATA;
use crate::core::{ServicesCore, ports};

/// The locations of this many deleted apps are kept, so that they find their data if they return.
const DELETED_MAX: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::core) struct DataLocation {
    agent: String,
    pub(in crate::core) host: String,
    /// The agent declares the app's paths as shared, so any other that does so has the data too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::core) is_shared: bool,
    /// The app had already abandoned its earlier data on this host when it started there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_new_start: bool,
}

/// The stored state of an app that mounts named volumes or host paths.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::core) struct AppDataRecord {
    /// The app's latest local data.
    sources: BTreeSet<LocalSource>,
    is_exclusive: bool,
    pub(in crate::core) locations: Vec<DataLocation>,
    deleted_at: Option<AppVersion>,
}

/// Where an app's next instance may start.
#[derive(Debug)]
pub(in crate::core) enum DataPlacement {
    Anywhere,
    Only {
        sources: BTreeSet<LocalSource>,
        locations: Vec<DataLocation>,
    },
    /// Nowhere until a task of this app has ended.
    After(AppId),
}

/// A named volume is in an agent's work directory. A host path outlasts that, and the agent's id.
fn belongs_to_agent(sources: &BTreeSet<LocalSource>) -> bool {
    (sources.iter()).any(|it| matches!(it, LocalSource::NamedVolume(_)))
}

fn have_overlap(one: &BTreeSet<LocalSource>, other: &BTreeSet<LocalSource>) -> bool {
    one.iter().any(|it| other.iter().any(|o| it.overlaps(o)))
}

impl DataLocation {
    fn of(app: &AppDefinition, sources: &BTreeSet<LocalSource>, task: &InstanceTask) -> Self {
        Self {
            agent: task.agent.to_string(),
            host: task.host.clone(),
            is_shared: data::is_shared_by(sources, &task.agent_fields),
            is_new_start: app.abandons_host(&task.host),
        }
    }

    fn key(&self, is_by_agent: bool) -> &str {
        if is_by_agent { &self.agent } else { &self.host }
    }

    fn is_abandoned_by(&self, app: &AppDefinition) -> bool {
        !self.is_new_start && app.abandons_host(&self.host)
    }
}

impl DataPlacement {
    pub(in crate::core) const fn is_restricted(&self) -> bool {
        !matches!(self, Self::Anywhere)
    }

    pub(in crate::core) fn allows(&self, agent: &str, fields: &ConstraintFields) -> bool {
        match self {
            Self::Anywhere => true,
            Self::After(_) => false,
            Self::Only { sources, locations } => {
                let host = fields
                    .get("hostname")
                    .filter(|_| !belongs_to_agent(sources));
                let is_shared = data::is_shared_by(sources, fields);
                locations.iter().any(|it| {
                    it.agent == agent || host == Some(&it.host) || (is_shared && it.is_shared)
                })
            }
        }
    }
}

/// Assigns each of the `used` locations to one of the `known` ones. Returns which of those are
/// occupied, and the used ones that are new. A shared location moves to the agent that uses it.
fn assign(
    known: &mut [DataLocation],
    used: Vec<DataLocation>,
    is_by_agent: bool,
) -> (Vec<bool>, Vec<DataLocation>) {
    let mut by_key: BTreeMap<String, Vec<DataLocation>> = BTreeMap::new();
    for location in used {
        let key = location.key(is_by_agent).to_owned();
        by_key.entry(key).or_default().push(location);
    }
    let take = |it: &DataLocation| by_key.get_mut(it.key(is_by_agent))?.pop();
    let mut is_occupied = Vec::from_iter(known.iter().map(take).map(|it| it.is_some()));
    let mut movable = (known.iter_mut().zip(&mut is_occupied))
        .filter(|(it, is_occupied)| it.is_shared && !**is_occupied);
    let mut new = Vec::new();
    for location in by_key.into_values().flatten() {
        match location.is_shared.then(|| movable.next()).flatten() {
            Some((known, is_occupied)) => (*known, *is_occupied) = (location, true),
            None => new.push(location),
        }
    }
    (is_occupied, new)
}

impl ServicesCore {
    /// The locations of the app's tasks for which `is_wanted` holds, if they have local data.
    fn used_locations(
        &self,
        app: &AppId,
        is_wanted: impl Fn(&AppInstance, &InstanceTask) -> bool,
    ) -> Vec<DataLocation> {
        let mut by_version = BTreeMap::new();
        let used = self.instances_of(app).filter_map(|instance| {
            let task = instance
                .task
                .as_ref()
                .filter(|it| is_wanted(instance, it))?;
            let sources = (by_version.entry(instance.app.version))
                .or_insert_with(|| instance.app.local_data());
            (!sources.is_empty()).then(|| DataLocation::of(&instance.app, sources, task))
        });
        used.collect()
    }

    /// Whether an instance stays, so that no replacement takes its location.
    fn is_staying(&self, instance: &AppInstance, restart_config: Option<AppVersion>) -> bool {
        instance.goal == InstanceGoal::Run
            && !instance.is_inactive()
            && !self.is_outgoing(instance, restart_config)
    }

    /// Records the locations of the app's tasks that have started. An agent may refuse a path, so a
    /// launch alone ties the app to nothing.
    pub(in crate::core) fn record_locations(&mut self, id: &AppId) {
        let Some(app) = self.apps.get(id).map(|it| Arc::clone(&it.spec)) else {
            return;
        };
        let sources = app.local_data();
        // The record stays, because a rollback may bring the mounts back.
        if sources.is_empty() {
            return;
        }
        let mut record = self.data_records.get(id).cloned().unwrap_or_default();
        if record.deleted_at.take().is_some() && !have_overlap(&record.sources, &sources) {
            record.locations.clear();
        }
        let (is_by_agent, restart_config) = (belongs_to_agent(&sources), self.restart_config(&app));
        let known = &mut record.locations;
        known.retain(|it| !it.is_abandoned_by(&app));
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
        ordered.sort_by_key(|(is_occupied, _)| !is_occupied);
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
        for location in known {
            location.is_new_start &= app.abandons_host(&location.host);
            let agent = location.agent.parse::<AgentId>().ok();
            if let Some(agent) = agent.and_then(|it| self.scheduler.plan().agents.get(&it)) {
                location.is_shared = data::is_shared_by(&sources, &ConstraintFields::of(agent));
            }
        }
        (record.sources, record.is_exclusive) = (sources, app.is_labelled_exclusive());
        if self.data_records.get(id) != Some(&record) {
            self.save_data_record(id, Some(record));
            self.app_demands.remove(id);
        }
    }

    /// Notices agents that have started or stopped declaring a path as shared.
    pub(in crate::core) fn record_all_locations(&mut self) {
        for app in Vec::from_iter(self.data_records.keys().cloned()) {
            self.record_locations(&app);
        }
    }

    /// Lets the other apps of the group state their demand again, because it may follow this app.
    pub(in crate::core) fn reconsider_followers(&mut self, app: &AppId) {
        if self
            .data_records
            .get(app)
            .is_some_and(|it| it.is_exclusive || !it.locations.is_empty())
        {
            let group = app.group();
            self.app_demands.retain(|other, _| other.group() != group);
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

    /// The records of the app's group, its own included, that overlap these sources.
    fn related_records<'a>(
        &'a self,
        app: &'a AppId,
        sources: &'a BTreeSet<LocalSource>,
    ) -> impl Iterator<Item = (&'a AppId, &'a AppDataRecord)> {
        // The apps at the top level have nothing to do with each other.
        let group = app.top_group().map(|_| app.group());
        let prefix = (group.as_ref()).map_or_else(|| app.to_string(), |it| format!("{it}/"));
        let from_prefix = (Bound::Included(prefix.as_str()), Bound::Unbounded);
        (self.data_records.range::<str, _>(from_prefix))
            .take_while(move |(other, _)| other.as_str().starts_with(&prefix))
            .filter(move |(other, record)| {
                (*other == app || group == Some(other.group()))
                    && have_overlap(&record.sources, sources)
            })
    }

    pub(in crate::core) fn data_placement(&self, app: &AppDefinition) -> DataPlacement {
        let mounted = app.mounted_sources();
        if mounted.is_empty() {
            return DataPlacement::Anywhere;
        }
        let (sources, written) = (app.local_data(), app.written_sources());
        // A service that was renamed is a new app, and the old one may still be stopping.
        let predecessor = self.related_records(&app.id, &written).find(|(other, it)| {
            it.deleted_at.is_some() && self.instances_of(other).any(|it| it.task.is_some())
        });
        if let Some((other, _)) = predecessor {
            return DataPlacement::After(other.clone());
        }
        let record = self
            .data_records
            .get(&app.id)
            .filter(|_| !sources.is_empty());
        let mut known = record.map(|it| it.locations.clone()).unwrap_or_default();
        let (may_overlap, restart_config) = (app.may_overlap(), self.restart_config(app));
        let used = self.used_locations(&app.id, |instance, _| {
            !may_overlap || self.is_staying(instance, restart_config)
        });
        let (n_used, n_wanted) = (used.len(), app.instances as usize);
        if !may_overlap && n_used >= n_wanted {
            return DataPlacement::After(app.id.clone());
        }
        let (is_occupied, _) = assign(&mut known, used, belongs_to_agent(&sources));
        let vacant = known.iter().zip(is_occupied).take(n_wanted);
        let vacant = Vec::from_iter(vacant.filter(|it| !it.1).map(|it| it.0.clone()));
        if sources.is_empty() || n_used + vacant.len() < n_wanted {
            return self.new_location(app, mounted);
        }
        // Only canaries exceed the number of instances.
        let locations = if vacant.is_empty() { known } else { vacant };
        match locations.is_empty() {
            true => DataPlacement::Anywhere,
            false => DataPlacement::Only { sources, locations },
        }
    }

    /// Where an instance may start that has no location yet.
    fn new_location(&self, app: &AppDefinition, mounted: BTreeSet<LocalSource>) -> DataPlacement {
        // Constraints and fixed ports may demand different hosts.
        let needs_own_host = app.instances > 1 && !ports::required(app).is_empty();
        if !app.constraints.is_empty() || needs_own_host {
            return DataPlacement::Anywhere;
        }
        let (mut locations, mut sources) = (Vec::new(), BTreeSet::new());
        for (other, record) in self.related_records(&app.id, &mounted) {
            if !record.is_exclusive && !app.is_labelled_exclusive() {
                continue;
            }
            let is_common = |it: &&LocalSource| record.sources.iter().any(|o| it.overlaps(o));
            sources.extend(mounted.iter().filter(is_common).cloned());
            locations.extend(record.locations.iter().cloned());
            locations.extend(self.used_locations(other, |_, task| task.started_at.is_none()));
            // A resident instance has chosen its agent one offer before its launch.
            let waiting = self.instances_of(other).filter(|it| it.task.is_none());
            locations.extend(waiting.filter_map(|it| {
                let agent = it.volume_location.as_ref()?.agent.to_string();
                Some(DataLocation {
                    host: agent.clone(),
                    agent,
                    is_shared: false,
                    is_new_start: false,
                })
            }));
        }
        locations.retain(|it| !it.is_abandoned_by(app));
        match locations.is_empty() {
            true => DataPlacement::Anywhere,
            false => DataPlacement::Only { sources, locations },
        }
    }

    /// The part of the `eligible` agents of a demand that a placement allows. `None` means all.
    pub(in crate::core) fn restrict_demand(
        &self,
        placement: &DataPlacement,
        eligible: Option<Arc<Vec<AgentGroup>>>,
    ) -> Option<Arc<Vec<AgentGroup>>> {
        if !placement.is_restricted() {
            return eligible;
        }
        let agents = self.scheduler.plan().agents.iter();
        let allowed =
            agents.filter(|(id, it)| placement.allows(id.as_str(), &ConstraintFields::of(it)));
        let allowed = BTreeSet::from_iter(allowed.map(|(id, _)| id.clone()));
        let Some(mut groups) = eligible.map(Arc::unwrap_or_clone) else {
            return Some(AgentGroup::only(allowed));
        };
        groups.retain_mut(|group| {
            group.agents.retain(|it| allowed.contains(it));
            !group.agents.is_empty()
        });
        Some(Arc::new(groups))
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
