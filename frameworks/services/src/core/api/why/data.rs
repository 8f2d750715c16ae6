//! Explanations and warnings about local data.

use std::collections::BTreeSet;

use super::{BriefExplanation, NAMES_MAX};
use crate::core::app::AppDefinition;
use crate::core::data::{LocalSource, SHARED_PATHS};
use crate::core::locations::{DataLocation, DataPlacement};
use crate::core::options::{DATA, DATA_ABANDON};
use crate::core::response::Warning;
use crate::core::{ServicesCore, instance::InstanceTask};

fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let names = BTreeSet::from_iter(items.into_iter().map(|it| it.to_string()));
    let mut shown = Vec::from_iter(names.iter().take(NAMES_MAX).cloned());
    shown.extend((names.len() > NAMES_MAX).then(|| "…".to_owned()));
    shown.join(", ")
}

fn hosts(locations: &[DataLocation]) -> String {
    list(locations.iter().map(|it| &it.host))
}

impl DataPlacement {
    /// The explanation for a waiting instance that no available agent is allowed to take.
    pub(super) fn explain_wait(&self) -> Option<(String, String)> {
        match self {
            Self::Anywhere => None,
            Self::After(other) => Some((
                format!(
                    "waits until an earlier task of {other} has ended, because its data allows one writer"
                ),
                "wait; if that task's node is lost, remove it with `allot node rm`".to_owned(),
            )),
            Self::Only { sources, locations }
                if !locations.is_empty() && locations.iter().all(|it| it.moved.len() >= sources.len()) =>
            {
                Some((
                    format!("its volumes {} were moved to different nodes", list(sources)),
                    "bring them to one with `allot volume move NAME --to NODE`; `allot volume list` shows where each is".to_owned(),
                ))
            }
            Self::Only { sources, locations }
                if locations.iter().all(|it| !it.moved.is_empty()) =>
            {
                Some((
                    format!(
                        "only a part of its data was moved from {}",
                        hosts(locations)
                    ),
                    format!(
                        "move or import {} to the same node; after copying a host path, pin the app there and \
                     add the label {DATA_ABANDON}={}",
                        list(
                            sources
                                .iter()
                                .filter(|it| it.volume_name().is_none_or(|name| !locations
                                    .iter()
                                    .all(|it| it.moved.contains_key(name))))
                        ),
                        hosts(locations).replace(", ", ",")
                    ),
                ))
            }
            Self::Only { sources, locations } => {
                let names =
                    Option::<Vec<_>>::from_iter(sources.iter().map(LocalSource::volume_name));
                let fix = match names.as_deref() {
                    Some([name, ..]) => format!(
                        "run `allot volume move {name} --to NODE`; if its node is lost, run `allot node rm`, \
                         and then `allot volume import {name} FILE --to NODE` or `allot volume rm {name} --force`"
                    ),
                    _ => format!(
                        "restore {} on another host, pin the app there, and add the label {DATA_ABANDON}={}",
                        list(sources),
                        hosts(locations).replace(", ", ",")
                    ),
                };
                let cause = format!(
                    "its data is on {}, where no agent is available",
                    hosts(locations)
                );
                Some((cause, format!("bring that agent back; or {fix}")))
            }
        }
    }

    /// The explanation for a waiting instance that lacks room beside its data.
    pub(super) fn explain_no_room(&self, app: &AppDefinition) -> Option<BriefExplanation> {
        let Self::Only { locations, .. } = self else {
            return None;
        };
        let next = match app.may_overlap() {
            true => format!(
                "free room there, or stop old instances first with the label {DATA}=exclusive"
            ),
            false => "free room there, or request less".to_owned(),
        };
        let cause = format!(
            "its data is on {}, which has no room for it",
            hosts(locations)
        );
        Some(BriefExplanation::new(cause, next))
    }
}

impl ServicesCore {
    /// The hosts to which an app's local data ties it.
    pub(in crate::core) fn data_hosts(&self, app: &AppDefinition) -> BTreeSet<&str> {
        let record = self.data_records.get(&app.id);
        let record = record.filter(|_| !app.local_data().is_empty());
        let tied = record.into_iter().flat_map(|it| &it.locations);
        tied.filter(|it| !it.is_shared)
            .map(|it| it.host.as_str())
            .collect()
    }

    pub(super) fn explain_split_volumes(&self, app: &AppDefinition) -> Option<(String, String)> {
        let waiting = self.instances_of(&app.id).filter(|it| it.task.is_none());
        let mut agents = waiting.filter_map(|it| Some(&it.volume_location.as_ref()?.agent));
        let host = self
            .location_on(agents.find(|it| self.lacks_named_volumes(app, it))?)
            .host;
        Some((
            format!("only a part of its data was moved from {host}"),
            format!(
                "move the rest with `allot volume move {} --to NODE`, or if that node is lost, restore it with `allot volume import --to`, the named volumes first",
                app.id
            ),
        ))
    }

    pub(super) fn explain_data(&self, app: &AppDefinition) -> Vec<String> {
        let (mut lines, hosts, sources) = (Vec::new(), self.data_hosts(app), app.local_data());
        if !hosts.is_empty() {
            let can_be_shared = sources
                .iter()
                .all(|it| matches!(it, LocalSource::HostPath(_)));
            lines.push(format!(
                "it stays on {} with its data in {}{}",
                list(hosts),
                list(&sources),
                match can_be_shared {
                    true => format!(
                        "; declare a shared file system with the agent attribute {SHARED_PATHS}"
                    ),
                    false => String::new(),
                }
            ));
        }
        if let Some(writer) = self.writer_before(app) {
            lines.push(format!("it starts when the old version of {writer} has stopped, because both write the same data"));
        }
        if self.awaits_migration(&app.id) {
            lines.push("its old version stays stopped until the step that migrates its data succeeds; importing the earlier file starts it again".to_owned());
        }
        let awaited = self
            .instances_of(&app.id)
            .filter(|it| it.awaits_its_agent());
        let is_unreachable = |task: &&InstanceTask| task.unreachable_since.is_some();
        let lost =
            list(awaited.filter_map(|it| Some(&it.task.as_ref().filter(is_unreachable)?.host)));
        if !lost.is_empty() {
            lines.push(format!(
                "its instances on {lost} are unreachable and may still write, so they are not \
                 replaced; if that node is lost, remove it with `allot node rm`"
            ));
        }
        lines
    }

    /// A warning if the app's own data or constraints keep it from data that it shares.
    pub(in crate::core) fn separation_warning(&self, app: &AppDefinition) -> Option<Warning> {
        let (other, locations) = self.hosts_of_separated(app)?;
        Some(Warning {
            path: app.id.to_string(),
            message: format!(
                "mounts data of {other}, which is on {}, but runs on another host and gets a \
                 separate directory there; move one of them",
                hosts(&locations)
            ),
        })
    }

    pub(in crate::core) fn spare_copies_warning(&self, app: &AppDefinition) -> Option<Warning> {
        let hosts = self.hosts_of_copies(app);
        (1..hosts.len()).contains(&(app.instances as usize)).then(|| Warning {
            path: app.id.to_string(),
            message: format!(
                "has {} separate copies of its data, on {}, but only {} instance(s); what the others \
                 have written stays unused, and `allot volume list` shows which copy is in use",
                hosts.len(),
                list(&hosts),
                app.instances
            ),
        })
    }

    pub(in crate::core) fn new_copies_warning(&self, app: &AppDefinition) -> Option<Warning> {
        self.may_add_copies(app).then(|| Warning {
            path: app.id.to_string(),
            message: format!(
                "has {} on {}, and a new instance on another host starts with a separate, empty copy; to give all the same data, pin the app to one host",
                list(app.written_sources()),
                list(self.data_hosts(app))
            ),
        })
    }

    pub(in crate::core) fn removal_warning(&self, app: &AppDefinition) -> Option<Warning> {
        let names = self.recreated_volumes(app);
        (!names.is_empty()).then(|| Warning {
            path: app.id.to_string(),
            message: format!(
                "starts without the files of the removed volume {}, empty or on an older copy; `allot volume list --destroyed` \
                 shows whether you can restore them",
                list(names)
            ),
        })
    }

    pub(in crate::core) fn twin_warning(&self, app: &AppDefinition) -> Option<Warning> {
        let twin = self.running_twin(app)?;
        Some(Warning {
            path: app.id.to_string(),
            message: format!(
                "starts beside {twin}, which runs the same program on the same data; two writers \
                 destroy a database, so if one replaces the other, scale it to 0"
            ),
        })
    }

    /// The number of waiting instances that may start only beside their data.
    pub(crate) fn n_waiting_for_data(&self) -> u64 {
        let waiting = self
            .apps
            .values()
            .filter(|it| it.offer_stats.since.is_some());
        let counts = waiting.map(|state| {
            let is_tied = self.data_placement(&state.spec).is_restricted();
            let instances = self
                .instances_of(&state.spec.id)
                .filter(|it| it.task.is_none());
            instances
                .filter(|it| is_tied || it.volume_location.is_some())
                .count() as u64
        });
        counts.sum()
    }

    /// A warning if an update would run two writers on the same data, and the app does not say that
    /// this is intended.
    pub(in crate::core) fn overlap_warning(&self, app: &AppDefinition) -> Option<Warning> {
        let written = app.written_sources();
        let is_unintended = !written.is_empty() && !app.labels.contains_key(DATA);
        (is_unintended && app.instances > 0 && app.may_overlap()).then(|| Warning {
            path: app.id.to_string(),
            message: format!(
                "an update starts the new instance while the old one still writes to {}, which \
                 destroys a database; add the label {DATA}=exclusive, or {DATA}=concurrent if the \
                 data allows two writers",
                list(written)
            ),
        })
    }
}
