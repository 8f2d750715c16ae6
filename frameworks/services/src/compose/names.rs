//! The names by which services find each other. All are aliases in the project's group.

use std::collections::BTreeMap;

use super::error::ComposeError;
use super::fields::{ComposeMapping, ComposeWarnings};
use super::label;
use super::service::ComposeService;
use crate::core::names;

impl ComposeService {
    /// Adds a name that the value of `key` gives this service.
    pub(super) fn alias(&mut self, mapping: &ComposeMapping<'_>, key: &str, name: &str) {
        match names::alias(name) {
            Some(alias) if alias == label(&self.name) => {}
            Some(alias) => drop(self.aliases.insert(alias)),
            None => mapping.note(
                key,
                &format!("does not resolve, because {name:?} is not a valid DNS name"),
            ),
        }
    }
}

/// Reads the names that do not depend on other services. `hostname` is read with the options.
pub(super) fn read(
    mapping: &mut ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    let service_name = service.name.clone();
    service.alias(mapping, "", &service_name);
    if let Some(name) = mapping.text("container_name")? {
        service.alias(mapping, "container_name", &name);
    }
    Ok(())
}

/// Gives the targets of `links` their aliases. `services` are keyed by their apps' ids.
pub(super) fn link(services: &mut BTreeMap<String, ComposeService>, notes: &ComposeWarnings) {
    let links = services.values().flat_map(|service| {
        service
            .links
            .iter()
            .map(|link| (service.name.clone(), link.clone()))
    });
    for (name, link) in links.collect::<Vec<_>>() {
        let Some((target, link_alias)) = link.split_once(':') else {
            continue;
        };
        let target = label(target);
        let is_free = |alias: &String| {
            let mut others = services.iter().filter(|(id, _)| **id != target);
            !others.any(|(id, other)| id == alias || other.aliases.contains(alias))
        };
        match (names::alias(link_alias).filter(is_free), services.get_mut(&target)) {
            (Some(alias), Some(service)) => service.aliases.extend(Some(alias).filter(|alias| *alias != target)),
            _ => notes.add(format!(
                "services.{name}.links does not add the name {link_alias}, because it is invalid or another service has it"
            )),
        }
    }
}
