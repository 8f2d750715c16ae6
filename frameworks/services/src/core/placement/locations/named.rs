//! Named volumes as objects: the apps that use each, and the host user under whom an agent stores it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use allotment_framework_sdk::runtime::volumes::VolumeClaim;
use allotment_types::AgentId;

use super::{AppDataRecord, DataLocation};
use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::constraint::ConstraintFields;
use crate::core::data::{self, LocalSource};
use crate::core::id::{AppId, GroupId};

const PREFIX: &str = "named:";

/// A named volume on one agent. As the instance of a claim, it is `named:NAME@AGENT[@HOST_USER]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NamedVolumeCopy<'a> {
    pub(crate) name: &'a str,
    pub(super) agent: &'a str,
    /// `None` stands for any.
    pub(crate) host_user: Option<&'a str>,
}

impl<'a> NamedVolumeCopy<'a> {
    pub(crate) fn parse(instance: &'a str) -> Option<Self> {
        let mut parts = instance.strip_prefix(PREFIX)?.splitn(3, '@');
        Some(Self {
            name: parts.next()?,
            agent: parts.next()?,
            host_user: parts.next(),
        })
    }

    pub(super) fn claim(self, role: String, owner: String) -> VolumeClaim {
        let (Self { name, agent, .. }, mut claim) = (self, VolumeClaim::default());
        (claim.id, claim.agent) = (name.to_owned(), agent.to_owned());
        (claim.role, claim.owner) = (role, owner);
        claim.instance = format!("{PREFIX}{name}@{agent}");
        (claim.instance).extend(self.host_user.map(|it| format!("@{it}")));
        claim
    }

    pub(super) fn has_host_user_of(self, record: &AppDataRecord) -> bool {
        let users = self.host_user.zip(record.host_user.as_deref());
        users.is_none_or(|(one, other)| one == other)
    }

    pub(super) fn is_of(self, record: &AppDataRecord) -> bool {
        record
            .sources
            .contains(&LocalSource::NamedVolume(self.name.to_owned()))
            && self.has_host_user_of(record)
    }
}

/// The apps that have one named volume.
#[derive(Default)]
struct VolumeUsers<'a> {
    writers: Vec<&'a AppDataRecord>,
    readers: Vec<&'a AppDataRecord>,
    deleted: Vec<&'a AppDataRecord>,
}

impl DataLocation {
    pub(super) fn agent_of(&self, name: &str) -> &str {
        self.moved.get(name).unwrap_or(&self.agent)
    }

    /// Follows a named volume to another agent, once the app's other `sources` are there too.
    pub(super) fn follow(
        &mut self,
        sources: &BTreeSet<LocalSource>,
        from: NamedVolumeCopy<'_>,
        to: &Self,
    ) {
        if self.agent_of(from.name) != from.agent {
            return;
        }
        self.moved.insert(from.name.to_owned(), to.agent.clone());
        self.moved.retain(|_, agent| *agent != self.agent);
        let has_arrived = |it: &LocalSource| {
            it.volume_name().and_then(|it| self.moved.get(it)) == Some(&to.agent)
        };
        if sources.iter().all(has_arrived) {
            self.clone_from(to);
        }
    }
}

impl ServicesCore {
    /// The host user who has all named volumes that the apps directly in a group have used.
    pub(in crate::core) fn host_user_of_volumes_in(&self, group: &GroupId) -> Option<&String> {
        let records = self
            .data_records
            .iter()
            .filter(|(id, it)| id.group() == *group && !it.locations.is_empty());
        let mut users = records.filter_map(|(_, it)| it.host_user.as_ref());
        users.next().filter(|first| users.all(|it| it == *first))
    }

    /// The host name of each agent on which an app has had local data.
    pub(crate) fn hosts_with_data(&self) -> BTreeMap<String, String> {
        let all = self.data_records.values().flat_map(|it| &it.locations);
        all.map(|it| (it.agent.clone(), it.host.clone())).collect()
    }

    /// Each host and app that is tied to it by a host path.
    pub(crate) fn apps_with_host_paths(&self) -> Vec<(String, AppId)> {
        let apps = self
            .data_records
            .keys()
            .filter_map(|id| Some(&self.apps.get(id)?.spec));
        let tied = apps.filter(|app| app.local_data().iter().any(|it| it.volume_name().is_none()));
        let pairs = tied.flat_map(|app| {
            self.data_hosts(app)
                .into_iter()
                .map(|host| (host.to_owned(), app.id.clone()))
        });
        pairs.collect()
    }

    /// One claim for each named volume that apps need on an agent. Its id lacks the uid.
    pub(crate) fn named_volume_claims(&self) -> Vec<VolumeClaim> {
        let mut users: BTreeMap<NamedVolumeCopy<'_>, Vec<&AppDefinition>> = BTreeMap::new();
        for (id, record) in &self.data_records {
            let Some(state) = self.apps.get(id) else {
                continue;
            };
            let app = &*state.spec;
            // An app with slots has a volume of another name for each.
            let mounted = Vec::from_iter(app.parameters().map(|it| &it.value));
            let names = record.sources.iter().filter_map(LocalSource::volume_name);
            for name in names
                .filter(|name| app.mounts_named(name) && mounted.iter().any(|it| it.contains(name)))
            {
                let mut agents =
                    BTreeSet::from_iter(record.locations.iter().map(|it| it.agent_of(name)));
                // A task that has not started yet, or has failed to, may have created it.
                if agents.is_empty() && record.used.iter().any(|it| it.volume_name() == Some(name))
                {
                    agents.extend(
                        self.instances_of(id)
                            .filter_map(|it| Some(it.task.as_ref()?.agent.as_str())),
                    );
                    let failed_on = state.last_failure.as_ref().map(|it| &*it.slave_id);
                    agents.extend(failed_on.filter(|failed_on| {
                        self.scheduler
                            .plan()
                            .agents
                            .keys()
                            .any(|it| it.as_str() == *failed_on)
                    }));
                }
                for agent in agents {
                    let host_user = record.host_user.as_deref();
                    users
                        .entry(NamedVolumeCopy {
                            name,
                            agent,
                            host_user,
                        })
                        .or_default()
                        .push(app);
                }
            }
        }
        let claims = users.into_iter().map(|(volume, apps)| {
            let owner = Vec::from_iter(apps.iter().map(|it| it.id.as_str())).join(", ");
            let has_written = |app: &&AppDefinition| {
                let mut locations = self
                    .data_records
                    .get(&app.id)
                    .into_iter()
                    .flat_map(|it| &it.locations);
                locations
                    .any(|it| it.agent == volume.agent && it.paths.contains(Path::new(volume.name)))
            };
            let mut claim = volume.claim(self.role_of(apps[0]).to_string(), owner);
            // With a path, the volume counts as missing if its agent lacks it.
            if apps.iter().any(has_written) {
                claim.container_path = volume.name.to_owned();
            }
            claim
        });
        claims.chain(self.claims_of_deleted_apps()).collect()
    }

    /// Whether an instance has its persistent volumes on this agent, and its named ones elsewhere.
    pub(in crate::core) fn lacks_named_volumes(
        &self,
        app: &AppDefinition,
        agent: &AgentId,
    ) -> bool {
        let record = self.data_records.get(&app.id).filter(|_| app.is_resident());
        record.is_some_and(|record| {
            let mut names = record
                .sources
                .intersection(&record.used)
                .filter_map(LocalSource::volume_name);
            // A further instance has no location before it starts.
            record.locations.len() >= self.volume_holders(&app.id).len()
                && names.any(|name| {
                    app.mounts_named(name)
                        && record
                            .locations
                            .iter()
                            .all(|it| it.agent_of(name) != agent.as_str())
                })
        })
    }

    /// The agents and hosts on which this host user's apps need each named volume. Other copies may be
    /// stale, and so may that of a reader: its writers come first, and then the one that was deleted last.
    pub(in crate::core) fn needed_copies(
        &self,
        host_user: &str,
    ) -> BTreeMap<String, BTreeMap<String, String>> {
        let mut users: BTreeMap<&str, VolumeUsers<'_>> = BTreeMap::new();
        let records = self.data_records.iter();
        for (id, record) in records.filter(|(_, it)| it.host_user.as_deref() == Some(host_user)) {
            let app = self.apps.get(id).map(|it| &it.spec);
            let written = app.map(|it| it.written_sources()).unwrap_or_default();
            for source in &record.sources {
                let Some(name) = source.volume_name() else {
                    continue;
                };
                let users = users.entry(name).or_default();
                match app {
                    Some(_) if written.contains(source) => users.writers.push(record),
                    Some(app) if app.mounts_named(name) => users.readers.push(record),
                    None if !record.locations.is_empty() => users.deleted.push(record),
                    _ => {}
                }
            }
        }
        let copies = users.into_iter().filter_map(|(name, users)| {
            let last = users.deleted.into_iter().max_by_key(|it| it.deleted_at);
            let last = Vec::from_iter(last.filter(|_| !users.readers.is_empty()));
            let has_location =
                |all: &Vec<&AppDataRecord>| all.iter().any(|it| !it.locations.is_empty());
            let records = [users.writers, last, users.readers]
                .into_iter()
                .find(has_location)?;
            let locations = records.into_iter().flat_map(|it| &it.locations);
            let agents = locations.map(|it| (it.agent_of(name).to_owned(), it.host.clone()));
            Some((name.to_owned(), agents.collect()))
        });
        copies.collect()
    }

    /// Lets the apps that have a named volume follow it to another agent. Without one, those that have
    /// nothing else on its agent may start anywhere.
    pub(in crate::core) fn relocate_named_volume(
        &mut self,
        volume: NamedVolumeCopy<'_>,
        to: Option<&AgentId>,
    ) {
        let agents = &self.scheduler.plan().agents;
        let is_lost = !agents.keys().any(|it| it.as_str() == volume.agent);
        let fields = to
            .and_then(|it| agents.get(it))
            .map(|it| ConstraintFields::of(it));
        // An app may have abandoned that host, but the operator has now chosen it.
        let to = to.map(|it| DataLocation {
            is_new_start: true,
            ..self.location_on(it)
        });
        match &to {
            Some(to) if to.agent == volume.agent => return self.record_restore(volume, to),
            Some(to) => self.relocate_dropped(volume, to),
            None => self.record_removal(volume),
        }
        let users = self.data_records.iter().filter(|(_, it)| volume.is_of(it));
        for (app, mut record) in Vec::from_iter(users.map(|(app, it)| (app.clone(), it.clone()))) {
            let mut sources = record.sources.clone();
            sources.retain(|it| {
                !fields
                    .as_ref()
                    .is_some_and(|agent| data::is_shared_by(&[it.clone()].into(), agent))
            });
            let stays = |it: &DataLocation| {
                it.agent_of(volume.name) != volume.agent || (!is_lost && sources.len() > 1)
            };
            for location in &mut record.locations {
                if location.agent_of(volume.name) == volume.agent {
                    location.paths.remove(Path::new(volume.name));
                }
            }
            match &to {
                Some(to) => (record.locations.iter_mut().chain(record.slots.values_mut()))
                    .for_each(|it| it.follow(&sources, volume, to)),
                // The location stays, so that the next import says that the volume is new.
                None if record.deleted_at.is_some() && !is_lost => {}
                None => {
                    record.locations.retain(stays);
                    record.slots.retain(|_, it| stays(it));
                }
            }
            self.save_data_record(&app, Some(record));
            self.app_demands.remove(&app);
            self.reconsider_followers(&app);
            self.dirty.insert(app);
            self.scheduler.wake();
        }
    }

    /// The host user who has the data of an app's named volumes, if there is any yet.
    pub(in crate::core) fn host_user_of_data(&self, app: &AppDefinition) -> Option<String> {
        let named = BTreeSet::from_iter(app.all_sources().filter(|it| it.volume_name().is_some()));
        let has_data = |record: &&AppDataRecord| {
            record.used.iter().any(|it| it.volume_name().is_some())
                && record.locations.iter().any(|it| !it.is_abandoned_by(app))
        };
        let own = self
            .data_records
            .get(&app.id)
            .filter(|it| it.deleted_at.is_none());
        let related = self.related_records(&app.id, &named).map(|(_, it)| it);
        let recorded = own.into_iter().chain(related).find(has_data);
        let of_app = |id: &AppId| Some(self.host_user_of(&self.apps.get(id)?.spec));
        let adopted = || {
            app.adoptions()
                .find(|it| !self.adoption_sources(it).is_empty())
        };
        // A first task may be starting, and has no location yet.
        let is_starting = self.instances_of(&app.id).any(|it| {
            it.task.is_some()
                && named
                    .iter()
                    .any(|name| it.app.all_sources().any(|it| it == *name))
        });
        (recorded.and_then(|it| it.host_user.clone()))
            .or_else(|| of_app(&adopted()?.app))
            .or_else(|| {
                of_app(&app.id)
                    .filter(|_| is_starting && own.is_none_or(|it| it.locations.is_empty()))
            })
    }
}
