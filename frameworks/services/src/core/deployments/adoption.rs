//! Named volumes that take over persistent ones, so that several apps can mount the data.
//!
//! The label [`DATA_ADOPT`] names both. The app then starts on the agents that have the persistent
//! volume, and asks them to rename its directory.

use std::collections::BTreeSet;

use allotment_images::run_options::ADOPT_OPTION;
use allotment_proto::mesos::{self, volume::Source, volume::source};
use allotment_types::AgentId;

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::id::{AppId, InstanceId};
use crate::core::options::{DATA_ADOPT, LabelValueError};
use crate::core::resident::{InstanceVolumeLocation, volume_id};
use crate::core::response::ServicesResponse;

/// One item of the label: `NAME=APP:VOLUME`.
pub(in crate::core) struct VolumeAdoption<'a> {
    pub(in crate::core) name: &'a str,
    pub(in crate::core) app: AppId,
    pub(in crate::core) volume: &'a str,
}

impl AppDefinition {
    pub(in crate::core) fn adoptions(&self) -> impl Iterator<Item = VolumeAdoption<'_>> {
        self.label_items(DATA_ADOPT).filter_map(|item| {
            let (name, source) = item.split_once('=')?;
            let (app, volume) = source.split_once(':')?;
            Some(VolumeAdoption {
                name,
                app: AppId::parse(app).ok()?,
                volume,
            })
        })
    }

    pub(in crate::core) fn check_adoptions(&self) -> Result<(), LabelValueError> {
        let names = self.adoptions().map(|it| it.name);
        let names = BTreeSet::from_iter(names.filter(|name| self.mounts_named(name)));
        match names.len() == self.label_items(DATA_ADOPT).count() {
            true => Ok(()),
            false => Err(self.label_error(
                DATA_ADOPT,
                "NAME=APP:VOLUME, once for each named volume that the app mounts",
            )),
        }
    }
}

/// Whether the import gives a volume of a Compose file these two names.
fn is_same_compose_volume(named: &str, persistent: &str) -> bool {
    let named = named.to_ascii_lowercase().replace(['_', '.'], "-");
    named
        .strip_suffix(persistent)
        .is_some_and(|project| project.ends_with('-'))
}

impl ServicesCore {
    /// The instances that have the persistent volume.
    pub(in crate::core) fn adoption_sources(
        &self,
        adoption: &VolumeAdoption<'_>,
    ) -> Vec<(&InstanceId, &InstanceVolumeLocation)> {
        let mut holders = self.volume_holders(&adoption.app);
        holders.retain(|(id, _)| self.has_used_volume(id, adoption.volume));
        holders
    }

    /// The named volume that a persistent one has become.
    pub(in crate::core) fn adopter_of(&self, id: &InstanceId, path: &str) -> Option<&str> {
        Some(self.holdings.get(id)?.adopted.get(path)?)
    }

    /// Records the adoptions that the app's started tasks have performed.
    pub(in crate::core) fn record_adoptions(&mut self, app: &AppId) {
        let mut done = Vec::new();
        for instance in self.instances_of(app) {
            let Some(task) = instance.task.as_ref().filter(|it| it.started_at.is_some()) else {
                continue;
            };
            for it in instance.app.adoptions() {
                let source = self
                    .adoption_sources(&it)
                    .into_iter()
                    .find(|(_, it)| it.agent == task.agent);
                if let Some((id, _)) =
                    source.filter(|(id, _)| self.adopter_of(id, it.volume).is_none())
                {
                    done.push((it.app, id.clone(), it.volume.to_owned(), it.name.to_owned()));
                }
            }
        }
        for (holder, id, path, name) in done {
            self.holdings
                .entry(id.clone())
                .or_default()
                .adopted
                .insert(path, name);
            self.save_instance(&holder, &id);
            self.save_parked(&holder, &id);
        }
    }

    /// Whether two instances that are in use have this persistent volume on one agent.
    pub(in crate::core) fn has_two_on_one_agent(&self, app: &AppId, volume: &str) -> bool {
        let mut holders = self.volume_holders(app);
        holders.retain(|(id, _)| {
            self.has_used_volume(id, volume) && self.instances_of(app).any(|it| it.id == **id)
        });
        BTreeSet::from_iter(holders.iter().map(|(_, it)| &it.agent)).len() < holders.len()
    }

    /// The volumes with which a task asks this agent for its adoptions.
    pub(in crate::core) fn adoptions_on(
        &self,
        app: &AppDefinition,
        agent: &AgentId,
    ) -> Vec<mesos::Volume> {
        let requests = app.adoptions().filter_map(|adoption| {
            let sources = self.adoption_sources(&adoption);
            let (id, location) = sources.into_iter().find(|(_, it)| it.agent == *agent)?;
            let role = location.role.as_ref().unwrap_or(&self.settings.role);
            let value = format!(
                "{role}/{}",
                volume_id(&self.settings.name, id, adoption.volume)
            );
            let parameter = vec![mesos::Parameter {
                key: ADOPT_OPTION.to_owned(),
                value,
            }];
            let docker_volume = source::DockerVolume {
                driver: Some("local".to_owned()),
                name: adoption.name.to_owned(),
                driver_options: Some(mesos::Parameters { parameter }),
            };
            Some(mesos::Volume {
                mode: mesos::volume::Mode::Rw.into(),
                container_path: adoption.name.to_owned(),
                source: Some(Source {
                    r#type: Some(source::Type::DockerVolume.into()),
                    docker_volume: Some(Box::new(docker_volume)),
                    ..Source::default()
                }),
                ..mesos::Volume::default()
            })
        });
        requests.collect()
    }

    /// Rejects an adoption that would merge the data of two instances, and a switch between the two
    /// kinds of volume that would leave the data behind. An import that cannot see the cluster does that.
    pub(in crate::core) fn check_volume_kinds(
        &self,
        app: &AppDefinition,
    ) -> Result<(), ServicesResponse> {
        let reject =
            |message: String| Err(ServicesResponse::invalid("/container/volumes", message));
        for it in app
            .adoptions()
            .filter(|it| !self.has_used_named(&app.id, it.name))
        {
            if self.has_two_on_one_agent(&it.app, it.volume) {
                return reject(format!(
                    "two instances of {} have their own volume {} on one agent, and cannot both become {}; \
                     scale it down, or move one with `allot volume move`",
                    it.app, it.volume, it.name
                ));
            }
        }
        let Some(current) = self.apps.get(&app.id).map(|it| &*it.spec) else {
            return Ok(());
        };
        let fix = "import the file with this release's `allot app import`, without --print";
        for (from, to) in [(current, app), (app, current)] {
            for (path, _) in from.persistent_volumes() {
                let is_replaced = to.persistent_volumes().all(|(other, _)| other != path);
                let mut names = to
                    .all_sources()
                    .filter_map(|it| Some(it.volume_name()?.to_owned()));
                let name =
                    names.find(|it| is_same_compose_volume(it, path) && !from.mounts_named(it));
                let Some(name) = name.filter(|_| is_replaced) else {
                    continue;
                };
                let (has_persistent, has_named) = (
                    self.kept_volumes(&app.id).contains(path),
                    self.has_used_named(&app.id, &name),
                );
                let is_adopted = to.adoptions().any(|it| it.name == name);
                match app.mounts_named(&name) {
                    true if has_persistent && !has_named && !is_adopted => {
                        let label = format!("{DATA_ADOPT}={name}={}:{path}", app.id);
                        return reject(format!(
                            "the named volume {name} would start without the data of the persistent volume {path}; {fix}, or add the label {label}"
                        ));
                    }
                    false if has_named && !has_persistent => {
                        return reject(format!(
                            "the persistent volume {path} would start without the data of the named volume {name}; {fix}, or give it another name"
                        ));
                    }
                    true | false => {}
                }
            }
        }
        Ok(())
    }
}
