//! Sends services to the agents that have their data, and rejects those that would get an empty
//! directory in its place.
//!
//! The import asks the agents what they have. Once a service has used a source, the framework keeps it
//! with that one.

use std::collections::{BTreeMap, BTreeSet};

use super::defaults::Dialect;
use super::error::ClusterImportError;
use super::fields::ComposeWarnings;
use super::service::ComposeService;
use super::{Project, label};
use crate::core::data::LocalSource;
use crate::core::options::{DATA_ABANDON, DATA_HOSTS};
use crate::core::storage::{AgentData, AppPlace, GroupStorage};

/// The label names at most this many hosts.
const HOSTS_MAX: usize = 100;

/// Positions in [`GroupStorage::agents`].
type Agents = BTreeSet<usize>;

/// Something that limits a service to some agents.
struct Tie<'a> {
    service: &'a str,
    data: String,
    agents: Agents,
    /// The service has not had this data before.
    is_new: bool,
}

impl GroupStorage {
    fn select(&self, is_wanted: impl Fn(&AgentData) -> bool) -> Agents {
        let all = self.agents.iter().enumerate();
        all.filter(|(_, it)| is_wanted(it))
            .map(|(index, _)| index)
            .collect()
    }

    /// The agents and hosts on which apps use this named volume.
    fn needed(&self, source: &LocalSource) -> Option<&BTreeMap<String, String>> {
        self.needed_copies
            .get(source.volume_name()?)
            .filter(|it| !it.is_empty())
    }

    /// The host on which a deleted app has left this named volume, unless that can be asked.
    fn absent_holder(&self, source: &LocalSource) -> Option<&str> {
        let mut hosts = self.last_copies.get(source.volume_name()?)?.values();
        let responds = |host: &str| {
            self.agents
                .iter()
                .any(|it| it.host == host && !it.is_silent)
        };
        hosts.find(|it| !responds(it)).map(String::as_str)
    }

    /// Those on which apps use it, or else those that have files in it, or else those that have it at all.
    fn holders(&self, source: &LocalSource) -> Agents {
        if let Some(needed) = self.needed(source) {
            return self.select(|it| needed.contains_key(&it.id));
        }
        let key = source.path_or_name();
        let mut with_data = self.select(|it| it.with_data.contains(&key));
        // A copy of a host path may have stayed on the host that its writer has left.
        if let LocalSource::HostPath(path) = source
            && let Some(hosts) = self
                .written_paths
                .get(path)
                .filter(|_| !self.is_shared(source))
            && with_data
                .iter()
                .any(|it| hosts.contains(&self.agents[*it].host))
        {
            with_data.retain(|it| hosts.contains(&self.agents[*it].host));
        }
        match with_data.is_empty() {
            true => self.select(|it| it.empty.contains(&key)),
            false => with_data,
        }
    }

    fn hosts(&self, agents: &Agents) -> String {
        let hosts = BTreeSet::from_iter(agents.iter().map(|it| &*self.agents[*it].host));
        let shown = hosts
            .iter()
            .copied()
            .take(3)
            .chain((hosts.len() > 3).then_some("…"));
        Vec::from_iter(shown).join(", ")
    }

    fn is_shared(&self, source: &LocalSource) -> bool {
        let mut shared = self.shared_paths.iter();
        matches!(source, LocalSource::HostPath(path) if shared.any(|it| path.starts_with(it)))
    }
}

impl ComposeService {
    fn is_placed_by_file(&self) -> bool {
        self.is_global() || self.app["constraints"].is_array()
    }

    fn place<'a>(&self, project: &Project<'a>) -> Option<&'a AppPlace> {
        project.present.places.get(&label(&self.name))
    }

    /// Under Swarm, each host of a service's replicas has its own copy of a volume.
    fn has_copy_per_host(&self, source: &LocalSource, project: &Project<'_>) -> bool {
        let is_spread = self.is_global()
            || (self.is_placed_by_file() && self.app["instances"].as_u64() > Some(1));
        is_spread && source.volume_name().is_some() && !project.storage.is_external(source)
    }

    fn adopts(&self, source: &LocalSource) -> bool {
        self.adoptions
            .iter()
            .any(|it| it.split('=').next() == source.volume_name())
    }

    fn has_had(&self, source: &LocalSource, project: &Project<'_>) -> bool {
        self.place(project)
            .is_some_and(|it| it.used.contains(source))
    }

    /// The data that keeps it on the agents where it has run.
    fn own_tie(&self, project: &Project<'_>) -> Option<Tie<'_>> {
        let (place, present) = (self.place(project)?, project.present);
        let mut agents = present.select(|it| place.agents.contains(&it.id));
        if agents.is_empty() {
            agents = present.select(|it| place.hosts.contains(&it.host));
        }
        // The volume of a deleted app may have been restored on another host.
        let has_left = |source: &LocalSource| {
            let holders = present.holders(source);
            source.volume_name().is_some()
                && !present.apps.contains_key(&label(&self.name))
                && !holders.is_empty()
                && agents
                    .iter()
                    .all(|it| !holders.contains(it) && !present.agents[*it].is_silent)
        };
        let kept = self
            .mounted_sources()
            .find(|it| place.local_data.contains(it) && !present.is_shared(it) && !has_left(it));
        let data = kept.map(|it| it.to_string());
        let data = data.or_else(|| {
            place
                .has_persistent
                .then(|| "a persistent volume".to_owned())
        })?;
        Some(Tie {
            service: &self.name,
            data,
            agents,
            is_new: false,
        })
    }

    fn ties(&self, project: &Project<'_>) -> Vec<Tie<'_>> {
        let (present, mut ties) = (project.present, Vec::from_iter(self.own_tie(project)));
        for source in self.mounted_sources() {
            let is_tied = self
                .place(project)
                .is_some_and(|it| it.local_data.contains(&source));
            let is_per_host = self.has_copy_per_host(&source, project);
            let mut agents = present.holders(&source);
            // A new path is created where it is allowed, which may not be where the service has run.
            if let (LocalSource::HostPath(path), Some(place)) = (&source, self.place(project))
                && agents.is_empty()
                && !place.hosts.is_empty()
                && let allowing = present.select(|it| it.allows(path))
                && allowing
                    .iter()
                    .all(|it| !place.hosts.contains(&present.agents[*it].host))
                && !self.has_had(&source, project)
            {
                agents = allowing;
            }
            if !is_per_host && (!is_tied || ties.is_empty()) && agents.len() < present.agents.len()
            {
                let is_new = !self.has_had(&source, project);
                ties.push(Tie {
                    service: &self.name,
                    data: source.to_string(),
                    agents,
                    is_new,
                });
            }
        }
        ties.retain(|it| !it.agents.is_empty());
        ties
    }
}

pub(super) fn place(
    services: &mut [ComposeService],
    project: &Project<'_>,
    notes: &ComposeWarnings,
) -> Result<(), ClusterImportError> {
    if project.present.agents.is_empty() {
        return Ok(());
    }
    for service in services.iter() {
        for source in service.mounted_sources() {
            note_loss(service, &source, project, notes);
            note_copies(service, &source, project, notes);
            note_separation((service, services), &source, project, notes);
            check_last_holder(service, &source, project, notes)?;
            if !service.has_had(&source, project) {
                check_source(service, &source, project, notes)?;
            }
        }
    }
    let mut unplaced = Vec::from_iter(
        services
            .iter_mut()
            .filter(|it| !it.is_global() && it.host.is_none()),
    );
    while let Some(first) = unplaced.pop() {
        let (mut together, mut next) = (vec![first], 0);
        while let Some(service) = together.get(next).filter(|it| !it.is_placed_by_file()) {
            let sources = Vec::from_iter(
                service
                    .mounted_sources()
                    .filter(|it| !project.present.is_shared(it)),
            );
            let shares = |other: &mut &mut ComposeService| {
                !other.is_placed_by_file()
                    && other
                        .mounted_sources()
                        .any(|it| sources.iter().any(|own| own.overlaps(&it)))
            };
            together.extend(unplaced.extract_if(.., shares));
            next += 1;
        }
        place_together(&mut together, project, notes)?;
    }
    Ok(())
}

/// An error, or with `--force` a note.
fn reject(
    (service, data): (&str, &str),
    (cause, fix): (String, String),
    project: &Project<'_>,
    notes: &ComposeWarnings,
) -> Result<(), ClusterImportError> {
    if project.present.is_forced {
        notes.add(format!(
            "services.{service} may start without the files of {data}, because {cause}"
        ));
        return Ok(());
    }
    let (service, data) = (service.to_owned(), data.to_owned());
    Err(ClusterImportError::DataUnavailable {
        service,
        data,
        cause,
        fix,
    })
}

/// Says that a source is created, unless that is what a new named volume is expected to be.
fn note_loss(
    service: &ComposeService,
    source: &LocalSource,
    project: &Project<'_>,
    notes: &ComposeWarnings,
) {
    let (present, key) = (project.present, source.path_or_name());
    if present
        .agents
        .iter()
        .any(|it| it.is_silent || it.with_data.contains(&key) || it.empty.contains(&key))
    {
        return;
    }
    // It waits for a node that has left.
    let waits = |place: &AppPlace| {
        place.local_data.contains(source)
            && present
                .select(|it| place.hosts.contains(&it.host))
                .is_empty()
    };
    if present.places.values().any(waits) {
        if let Some(place) = service.place(project).filter(|it| waits(it)) {
            let hosts = Vec::from_iter(place.hosts.iter().cloned()).join(", ");
            notes.add(format!(
                "services.{} waits for {source}, which was on {hosts}; that node has left, so bring it back or restore the data",
                service.name
            ));
        }
        return;
    }
    // The agent refuses to create the path of a service that still exists.
    let is_running =
        service.has_had(source, project) && present.apps.contains_key(&label(&service.name));
    let had_data =
        present.places.values().any(|it| it.used.contains(source)) && !service.adopts(source);
    let is_on_lost_node = present.absent_holder(source).is_some()
        || present.needed(source).is_some() && present.holders(source).is_empty();
    match source {
        LocalSource::NamedVolume(_) if had_data && !is_on_lost_node => notes.add(format!(
            "{source} no longer exists, and is created empty; `allot volume list --destroyed` shows whether you can restore it"
        )),
        LocalSource::HostPath(path) if !is_running && present.agents.iter().any(|it| it.allows(path)) => {
            notes.add(match had_data {
                true => format!("{source} had the data of this group and no longer exists, so it is created empty"),
                false => format!("no agent that allows {source} has it, so it is created empty"),
            });
        }
        _ => {}
    }
}

/// Says that a new service, or one that was deleted, may get a stale copy of a source.
fn note_copies(
    service: &ComposeService,
    source: &LocalSource,
    project: &Project<'_>,
    notes: &ComposeWarnings,
) {
    let (present, key) = (project.present, source.path_or_name());
    let filled = present.select(|it| it.with_data.contains(&key));
    let is_settled =
        service.has_had(source, project) && present.apps.contains_key(&label(&service.name));
    // An operator provides the same read-only files on many hosts.
    let is_data =
        source.volume_name().is_some() || service.written_sources().any(|it| it == *source);
    let is_per_host = service.is_global() || service.has_copy_per_host(source, project);
    if is_data
        && !is_settled
        && !is_per_host
        && !present.is_shared(source)
        && filled.len() > 1
        && present.holders(source).len() > 1
    {
        let own = service.own_tie(project).filter(|it| !it.agents.is_empty());
        let advice = own.map_or_else(
            || "check that it starts where the current ones are".to_owned(),
            |it| {
                format!(
                    "it returns to {}, where it ran last",
                    present.hosts(&it.agents)
                )
            },
        );
        notes.add(format!(
            "services.{}: {} each have files in {source}, which may differ; {advice}",
            service.name,
            present.hosts(&filled)
        ));
    }
}

/// Says that a constraint, its own or that of the writer, keeps a service from a source.
fn note_separation(
    (service, all): (&ComposeService, &[ComposeService]),
    source: &LocalSource,
    project: &Project<'_>,
    notes: &ComposeWarnings,
) {
    let present = project.present;
    let pinned = |it: &ComposeService| {
        Some(present.select(|agent| it.host.as_ref() == Some(&agent.host)))
            .filter(|it| !it.is_empty())
    };
    let writers = all
        .iter()
        .filter(|it| it.written_sources().any(|it| it.overlaps(source)));
    let current = Agents::from_iter(writers.filter_map(pinned).flatten());
    // A pinned writer defines where the data is only once it has had it.
    let has_had = service.has_had(source, project);
    let current = match current.is_empty() || !has_had {
        true => present.holders(source),
        false => current,
    };
    // `place_together` rejects a new source that conflicts with the service's other data.
    let tie = || Some(service.own_tie(project).filter(|_| has_had)?.agents);
    let own = pinned(service).or_else(tie);
    if let Some(own) = own.filter(|it| !it.is_empty() && it.is_disjoint(&current))
        && !current.is_empty()
        && own.iter().all(|it| !present.agents[*it].is_silent)
        && !present.is_shared(source)
        && !service.is_global()
        && !service.has_copy_per_host(source, project)
    {
        notes.add(format!(
            "services.{} runs on {}, so it gets an empty or stale copy of {source}, which is on {}; pin it there, and move its other volumes",
            service.name,
            present.hosts(&own),
            present.hosts(&current)
        ));
    }
}

/// Rejects a new app, or a new mount, of a volume that a deleted app has left on an absent node.
fn check_last_holder(
    service: &ComposeService,
    source: &LocalSource,
    project: &Project<'_>,
    notes: &ComposeWarnings,
) -> Result<(), ClusterImportError> {
    let absent = (project.present.absent_holder(source)).zip(source.volume_name());
    let is_running = service.has_had(source, project)
        && project.present.apps.contains_key(&label(&service.name));
    let Some((host, name)) =
        absent.filter(|_| !is_running && !service.has_copy_per_host(source, project))
    else {
        return Ok(());
    };
    let cause = format!("it was last used on {host}, whose agent does not respond or has left");
    let fix = format!(
        "bring that agent back; if it is lost, run `allot node rm {host}` and `allot volume import {name} FILE --to NODE`"
    );
    reject(
        (&service.name, &source.to_string()),
        (cause, fix),
        project,
        notes,
    )
}

/// Checks a source that a service has not had before.
fn check_source(
    service: &ComposeService,
    source: &LocalSource,
    project: &Project<'_>,
    notes: &ComposeWarnings,
) -> Result<(), ClusterImportError> {
    let (present, data) = (project.present, source.to_string());
    let (holders, silent) = (present.holders(source), present.select(|it| it.is_silent));
    let is_external = project.storage.is_external(source) && !service.adopts(source);
    let subject = (&*service.name, &*data);
    let is_per_host = service.has_copy_per_host(source, project);
    if let Some(needed) = present
        .needed(source)
        .filter(|_| holders.is_empty() && !is_per_host)
    {
        let hosts = Vec::from_iter(needed.values().cloned()).join(", ");
        let cause = format!("it was on {hosts}, which has left the cluster");
        return reject(
            subject,
            (
                cause,
                "restore it with `allot volume import --to NODE`".to_owned(),
            ),
            project,
            notes,
        );
    }
    let is_unneeded = source.volume_name().is_some() && present.needed(source).is_none();
    if is_unneeded
        && holders.len() > 1
        && !is_per_host
        && service.host.is_none()
        && !project.present.is_forced
    {
        let cause = format!(
            "{} each have a copy of it, and no app uses one",
            present.hosts(&holders)
        );
        let fix = "remove the stale ones with `allot volume rm --node`".to_owned();
        return reject(subject, (cause, fix), project, notes);
    }
    if !holders.is_empty() || (present.used.contains(source) && !silent.is_empty()) {
        return Ok(());
    }
    let may_have_it = present.select(|agent| match source {
        LocalSource::HostPath(path) => {
            agent.is_silent
                && agent.allows(path)
                && service.written_sources().any(|it| it == *source)
        }
        LocalSource::NamedVolume(_) => agent.is_silent && is_external,
    });
    if !may_have_it.is_empty() {
        let cause = format!(
            "it may be on {}, whose agent does not respond",
            present.hosts(&may_have_it)
        );
        return reject(
            subject,
            (cause, "bring that agent back".to_owned()),
            project,
            notes,
        );
    }
    match project.dialect {
        _ if !is_external => Ok(()),
        Dialect::Swarm => {
            notes.add(format!(
                "services.{}: no agent has {data}, so it is created empty, as under Swarm",
                service.name
            ));
            Ok(())
        }
        Dialect::Compose => {
            let cause = "it is external, and no agent has it for your team".to_owned();
            let fix =
                "check its name in `allot volume list`, and first import the project that has it"
                    .to_owned();
            reject(subject, (cause, fix), project, notes)
        }
    }
}

/// Gives services that share data the agents that have all of it.
fn place_together(
    services: &mut [&mut ComposeService],
    project: &Project<'_>,
    notes: &ComposeWarnings,
) -> Result<(), ClusterImportError> {
    let (present, mut ties) = (
        project.present,
        Vec::from_iter(services.iter().flat_map(|it| it.ties(project))),
    );
    ties.sort_by_key(|it| it.is_new);
    let Some((first, others)) = ties.split_first() else {
        return Ok(());
    };
    let (mut agents, mut narrowest) = (first.agents.clone(), first);
    for tie in others {
        if !agents.is_disjoint(&tie.agents) {
            narrowest = if agents.is_subset(&tie.agents) {
                narrowest
            } else {
                tie
            };
            agents.retain(|it| tie.agents.contains(it));
        } else if tie.is_new {
            let (here, there) = (present.hosts(&agents), present.hosts(&tie.agents));
            let cause = format!(
                "that is on {there}, and services.{} has {} on {here}",
                narrowest.service, narrowest.data
            );
            let fix = "bring both to one host; `allot volume move` moves a volume whose apps are scaled to 0".to_owned();
            reject((tie.service, &tie.data), (cause, fix), project, notes)?;
        }
    }
    let (data, hosts) = (narrowest.data.clone(), present.hosts(&agents));
    let is_ambiguous = |agent: &AgentData| present.select(|it| it.host == agent.host).len() > 1;
    let chosen = agents.iter().take(HOSTS_MAX).map(|it| &present.agents[*it]);
    let names = Vec::from_iter(
        chosen
            .clone()
            .map(|it| if is_ambiguous(it) { &*it.id } else { &*it.host }),
    );
    for service in services
        .iter_mut()
        .filter(|it| it.own_tie(project).is_none())
    {
        // The label restarts nothing by itself.
        let app = present.apps.get(&label(&service.name));
        let restart = match app.is_some_and(|it| it.has_tasks) {
            true => "; if it keeps running elsewhere, `allot app restart` moves it",
            false => "",
        };
        notes.add(format!(
            "services.{} starts on {hosts}, where {data} is{restart}",
            service.name
        ));
        service.default_label(DATA_HOSTS, &names.join(","));
        // It mounts nothing that it has had on its earlier hosts.
        let earlier = service.place(project).into_iter().flat_map(|it| &it.hosts);
        let left = Vec::from_iter(
            earlier
                .filter(|host| chosen.clone().all(|it| it.host != **host))
                .cloned(),
        );
        if !left.is_empty() {
            service.default_label(DATA_ABANDON, &left.join(","));
        }
    }
    Ok(())
}
