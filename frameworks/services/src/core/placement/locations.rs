//! The agents that have an app's local data, and the return of its instances to them.
//!
//! An app has one *location* for each instance that has run. The first `instances` of them are in
//! use, and a waiting instance may start only at a vacant one. The others return when the app is
//! scaled up. An instance that needs a new location joins the apps of its group with which it shares
//! data, as in Compose, where all services have one host.

mod copies;
mod dropped;
mod named;
mod recording;
mod removed;
mod unowned;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;

use allotment_framework_sdk::demand::AgentGroup;
use allotment_types::AgentId;
use serde::{Deserialize, Serialize};

use crate::core::app::AppDefinition;
use crate::core::constraint::ConstraintFields;
use crate::core::data::{self, LocalSource};
use crate::core::id::{AppId, AppVersion};
use crate::core::instance::{AppInstance, InstanceGoal, InstanceTask};
use crate::core::options::DATA_HOSTS;
use crate::core::{ServicesCore, ports};

pub(crate) use self::named::NamedVolumeCopy;
pub use self::unowned::REMOVED_OWNER;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::core) struct DataLocation {
    pub(in crate::core) agent: String,
    pub(in crate::core) host: String,
    /// The agent declares the app's paths as shared, so any other that does so has the data too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::core) is_shared: bool,
    /// The app had already abandoned its earlier data on this host when it started there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_new_start: bool,
    /// The named volumes that were moved ahead of the app's other data, each with its new agent.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(in crate::core) moved: BTreeMap<String, String>,
    /// The host paths, and the names of the volumes, to which an app that expects its data has written there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    paths: BTreeSet<PathBuf>,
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
    /// All local data that a task has had, also of earlier definitions.
    pub(in crate::core) used: BTreeSet<LocalSource>,
    /// Where it has left each path or volume that it no longer mounts.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    dropped: BTreeMap<String, Vec<DataLocation>>,
    /// Where each slot has started.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    slots: BTreeMap<u32, DataLocation>,
    /// The host user under whom agents store its named volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    host_user: Option<String>,
    /// The role whose members may see its named volumes, also after its deletion.
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<String>,
    /// The named volumes that were removed since its tasks last had them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    removed: BTreeSet<String>,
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
    sources.iter().any(|it| it.volume_name().is_some())
}

impl AppDataRecord {
    /// The data that is at its locations. What an earlier definition had may be elsewhere.
    pub(in crate::core) fn current_data(&self) -> BTreeSet<LocalSource> {
        &self.sources & &self.used
    }

    /// Whether the app has, or once had, files of this source.
    fn has(&self, source: &LocalSource) -> bool {
        self.sources
            .iter()
            .chain(&self.used)
            .any(|it| it.overlaps(source))
    }
}

impl DataLocation {
    fn new(agent: &str, host: &str) -> Self {
        Self {
            agent: agent.to_owned(),
            host: host.to_owned(),
            is_shared: false,
            is_new_start: false,
            moved: BTreeMap::new(),
            paths: BTreeSet::new(),
        }
    }

    fn of(app: &AppDefinition, sources: &BTreeSet<LocalSource>, task: &InstanceTask) -> Self {
        Self {
            is_shared: data::is_shared_by(sources, &task.agent_fields),
            is_new_start: app.abandons_host(&task.host),
            ..Self::new(task.agent.as_str(), &task.host)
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
                locations.iter().filter(|it| it.moved.is_empty()).any(|it| {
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
                .or_insert_with(|| self.local_or_adopted_data(&instance.app));
            (!sources.is_empty()).then(|| DataLocation::of(&instance.app, sources, task))
        });
        used.collect()
    }

    /// The local data of a definition, with the named volumes that its persistent ones are becoming.
    fn local_or_adopted_data(&self, app: &AppDefinition) -> BTreeSet<LocalSource> {
        let mut sources = app.local_data();
        let adoptions = self
            .apps
            .get(&app.id)
            .into_iter()
            .flat_map(|it| it.spec.adoptions());
        let own = adoptions.filter(|it| {
            it.app == app.id && app.persistent_volumes().any(|(path, _)| path == it.volume)
        });
        sources.extend(own.map(|it| LocalSource::NamedVolume(it.name.to_owned())));
        sources
    }

    /// Whether an instance stays, so that no replacement takes its location.
    pub(super) fn is_staying(
        &self,
        instance: &AppInstance,
        restart_config: Option<AppVersion>,
    ) -> bool {
        instance.goal == InstanceGoal::Run
            && !instance.is_inactive()
            && !self.is_outgoing(instance, restart_config)
    }

    pub(in crate::core) fn location_on(&self, agent: &AgentId) -> DataLocation {
        let planned = self
            .scheduler
            .plan()
            .agents
            .get(agent)
            .map(|it| it.hostname.as_str());
        let host = planned.or_else(|| self.agents.get(agent)?.fields.get("hostname"));
        DataLocation::new(agent.as_str(), host.unwrap_or(agent.as_str()))
    }

    /// Whether a task of the app has had this named volume.
    pub(in crate::core) fn has_used_named(&self, app: &AppId, name: &str) -> bool {
        let source = LocalSource::NamedVolume(name.to_owned());
        self.data_records
            .get(app)
            .is_some_and(|it| it.used.contains(&source))
    }

    /// The host paths and volumes that had the app's data on this host. A new machine may have taken its name.
    pub(in crate::core) fn paths_with_data(
        &self,
        app: &AppDefinition,
        host: &str,
    ) -> Option<BTreeSet<PathBuf>> {
        if !app.expects_its_data() {
            return None;
        }
        let record = self.data_records.get(&app.id);
        let here = record
            .into_iter()
            .flat_map(|it| &it.locations)
            .filter(|it| it.host == host || it.is_shared);
        let paths = BTreeSet::from_iter(here.flat_map(|it| it.paths.iter().cloned()));
        let writes_host_path = || {
            app.written_sources()
                .iter()
                .any(|it| it.volume_name().is_none())
        };
        (!paths.is_empty() || writes_host_path()).then_some(paths)
    }

    /// Whether a slot's local data is on this agent. `None` if it has none.
    pub(super) fn slot_has_data_on(
        &self,
        app: &AppDefinition,
        slot: u32,
        (agent, fields): (&AgentId, &ConstraintFields),
    ) -> Option<bool> {
        let record = self.data_records.get(&app.id)?;
        let (sources, locations) = (
            record.sources.clone(),
            vec![record.slots.get(&slot)?.clone()],
        );
        Some(DataPlacement::Only { sources, locations }.allows(agent.as_str(), fields))
    }

    /// The hosts of the other apps with which this one shares data, if it has none of them.
    pub(in crate::core) fn hosts_of_separated(
        &self,
        app: &AppDefinition,
    ) -> Option<(AppId, Vec<DataLocation>)> {
        let mut own = BTreeSet::from_iter(
            self.volume_holders(&app.id)
                .into_iter()
                .map(|(_, it)| it.agent.as_str()),
        );
        own.extend(
            self.data_records
                .get(&app.id)
                .iter()
                .flat_map(|it| &it.locations)
                .filter(|it| !it.is_abandoned_by(app))
                .map(|it| it.agent.as_str()),
        );
        // An app waits while only a part of its data has moved.
        let record = self.data_records.get(&app.id);
        if record.is_some_and(|it| it.locations.iter().any(|it| !it.moved.is_empty())) {
            return None;
        }
        let mounted = app.mounted_sources();
        let is_separate = |it: &DataLocation| {
            !it.is_shared
                && !own.contains(it.agent.as_str())
                && (!own.is_empty() || app.excludes_host(&it.host))
        };
        let mut others = self
            .related_records(&app.id, &mounted)
            .filter(|(id, it)| **id != app.id && it.is_exclusive && it.deleted_at.is_none());
        let (id, record) = others
            .find(|(_, it)| !it.locations.is_empty() && it.locations.iter().all(is_separate))?;
        Some((id.clone(), record.locations.clone()))
    }

    /// A running app of the same program that writes this stopped one's data, as after a rename.
    pub(in crate::core) fn running_twin(&self, app: &AppDefinition) -> Option<AppId> {
        let has_task = |id: &AppId| self.instances_of(id).any(|it| it.task.is_some());
        let has_run = (self.data_records.get(&app.id)).is_some_and(|it| !it.locations.is_empty());
        if app.instances == 0 || !app.is_labelled_exclusive() || !has_run || has_task(&app.id) {
            return None;
        }
        let (written, program) = (app.written_sources(), app.image().map(data::repository)?);
        let is_twin = |other: &AppDefinition| {
            (other.image().map(data::repository), &other.args) == (Some(program), &app.args)
                && !other.written_sources().is_disjoint(&written)
        };
        let mut others = self.related_records(&app.id, &written).map(|(id, _)| id);
        let twin = others
            .find(|id| has_task(id) && self.apps.get(*id).is_some_and(|it| is_twin(&it.spec)));
        twin.cloned()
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
                    && sources.iter().any(|it| record.has(it))
            })
    }

    pub(in crate::core) fn data_placement(&self, app: &AppDefinition) -> DataPlacement {
        let mounted = app.mounted_sources();
        if mounted.is_empty() {
            return self
                .beside_dropped_data(app)
                .unwrap_or(DataPlacement::Anywhere);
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
        // An app that only reads has no data of its own, so it follows the writers.
        if written.is_empty()
            && let DataPlacement::Only { sources, locations } =
                self.new_location(app, mounted.clone())
            && !known
                .iter()
                .any(|own| locations.iter().any(|it| it.agent == own.agent))
        {
            return DataPlacement::Only { sources, locations };
        }
        let (may_overlap, restart_config) = (app.may_overlap(), self.restart_config(app));
        let used = self.used_locations(&app.id, |instance, _| {
            !may_overlap || self.is_staying(instance, restart_config)
        });
        let (n_used, n_wanted) = (used.len(), app.instances as usize);
        if !may_overlap && n_used >= n_wanted {
            return DataPlacement::After(app.id.clone());
        }
        if let Some(record) = record.filter(|_| app.has_slots()) {
            let slots = self.free_slots(app).into_iter();
            let locations: Option<Vec<_>> =
                slots.map(|it| record.slots.get(&it).cloned()).collect();
            if let Some(locations) = locations.filter(|it| !it.is_empty()) {
                return DataPlacement::Only { sources, locations };
            }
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

    /// New persistent volumes go to the local data that the app has dropped, so that a later
    /// definition can have both.
    fn beside_dropped_data(&self, app: &AppDefinition) -> Option<DataPlacement> {
        let record = self.data_records.get(&app.id);
        let record = record.filter(|it| {
            app.is_resident() && app.constraints.is_empty() && it.deleted_at.is_none()
        })?;
        let holders = BTreeSet::from_iter(
            self.volume_holders(&app.id)
                .into_iter()
                .map(|(_, it)| it.agent.as_str()),
        );
        let mut locations = record.locations.clone();
        locations.retain(|it| {
            !it.is_shared && !it.is_abandoned_by(app) && !holders.contains(it.agent.as_str())
        });
        let sources = record.sources.clone();
        (!locations.is_empty() && holders.len() < record.locations.len())
            .then_some(DataPlacement::Only { sources, locations })
    }

    /// Where an instance may start that has no location yet.
    fn new_location(&self, app: &AppDefinition, mounted: BTreeSet<LocalSource>) -> DataPlacement {
        let related = self.beside_related_data(app, &mounted);
        let agents = &self.scheduler.plan().agents;
        let mut listed = Vec::new();
        // The label is older than the removal of the data.
        let is_current = self.recreated_volumes(app).is_empty();
        for name in app.label_items(DATA_HOSTS).filter(|_| is_current) {
            let (before, found) = (
                listed.len(),
                agents
                    .iter()
                    .filter(|(id, it)| it.hostname == name || id.as_str() == name),
            );
            listed.extend(found.map(|(id, it)| {
                (
                    self.location_on(id),
                    related.allows(id.as_str(), &ConstraintFields::of(it)),
                )
            }));
            // The app waits for a host that is away.
            listed.extend((listed.len() == before).then(|| (DataLocation::new(name, name), false)));
        }
        listed.retain(|(it, _)| !it.is_abandoned_by(app));
        let has_run = self
            .data_records
            .get(&app.id)
            .is_some_and(|it| !it.locations.is_empty());
        // The label may be older than a move of the data.
        if listed.iter().any(|it| it.1) || (has_run && related.is_restricted()) {
            listed.retain(|it| it.1);
        }
        let locations = Vec::from_iter(listed.into_iter().map(|it| it.0));
        match locations.is_empty() {
            true => related,
            false => DataPlacement::Only {
                sources: mounted,
                locations,
            },
        }
    }

    /// Where the apps of the group have the data that this one mounts.
    fn beside_related_data(
        &self,
        app: &AppDefinition,
        mounted: &BTreeSet<LocalSource>,
    ) -> DataPlacement {
        // Constraints and fixed ports may demand different hosts.
        let needs_own_host = app.instances > 1 && !ports::required(app).is_empty();
        if !app.constraints.is_empty() || needs_own_host {
            return DataPlacement::Anywhere;
        }
        let (mut locations, mut sources) = (Vec::new(), BTreeSet::new());
        for (other, record) in self.related_records(&app.id, mounted) {
            if !record.is_exclusive && !app.is_labelled_exclusive() {
                continue;
            }
            sources.extend(mounted.iter().filter(|it| record.has(it)).cloned());
            locations.extend(record.locations.iter().cloned());
            locations.extend(self.used_locations(other, |_, task| task.started_at.is_none()));
            // A resident instance has chosen its agent one offer before its launch.
            let waiting = self.instances_of(other).filter(|it| it.task.is_none());
            locations.extend(
                waiting
                    .filter_map(|it| Some(self.location_on(&it.volume_location.as_ref()?.agent))),
            );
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
}
