//! The labels through which an instance takes part in the cluster network and in drains.

use std::collections::BTreeMap;

use allotment_proto::network::{
    ALIASES, CLOSED, DRAIN, DRAIN_LAST, PUBLISH, READINESS, SEARCH, SERVICE,
};

use crate::core::app::AppDefinition;
use crate::core::constraint::ConstraintOperator;
use crate::core::instance::InstanceTask;
use crate::core::options::AppPublishedPort;
use crate::core::pod::PodEndpoint;
use crate::core::{names, ports};

/// The labels that only the framework sets. An app's own labels with these keys never reach its
/// tasks, because they could claim any name.
pub(in crate::core) const RESERVED: [&str; 6] =
    [SERVICE, ALIASES, PUBLISH, SEARCH, CLOSED, READINESS];

/// Sets the network and drain labels of one task of an instance.
///
/// - `SERVICE`, `ALIASES`: its DNS names. `SEARCH`: the domains in which it looks up short names.
/// - `PUBLISH`: its published ports. `CLOSED`: other teams' containers cannot connect to it.
/// - `READINESS`: it is not ready until this framework reports so.
/// - `DRAIN`: a drain kills it at once if it cannot move, and last if it is global, unless the
///   app sets this label.
///
/// In a pod, `container_index` is the container's index. `domain` is the framework's DNS domain.
pub(in crate::core) fn set_network_labels(
    app: &AppDefinition,
    launched: &InstanceTask,
    container_index: usize,
    domain: &str,
    labels: &mut BTreeMap<String, String>,
) {
    labels.retain(|key, _| !RESERVED.contains(&key.as_str()));
    if app.is_global() {
        labels
            .entry(DRAIN.to_owned())
            .or_insert_with(|| DRAIN_LAST.to_owned());
    } else if app.is_immovable(launched) && !app.is_step() {
        labels
            .entry(DRAIN.to_owned())
            .or_insert_with(|| "kill".to_owned());
    }
    let names = app.names(domain);
    let Some((name, aliases)) = names.split_first() else {
        return;
    };
    let mut search = vec![
        names::name_of_path(app.id.group().as_str(), domain),
        domain.to_owned(),
    ];
    search.dedup();
    // Each labelled task is a backend of its own.
    let container = app.containers().get(container_index);
    let serves =
        app.n_ports() == 0 || container.is_none_or(|container| !container.endpoints.is_empty());
    let is_target = |endpoint: &PodEndpoint, port: &AppPublishedPort| {
        let number = if app.has_own_network() {
            endpoint.container_port
        } else {
            endpoint.host_port
        };
        number == Some(port.target)
    };
    let published: Vec<String> = app
        .published_ports()
        .filter(|port| {
            container.is_none_or(|container| {
                container
                    .endpoints
                    .iter()
                    .any(|endpoint| is_target(endpoint, port))
            })
        })
        .map(|port| {
            AppPublishedPort {
                target: ports::listening_port(app, &launched.ports, port.target),
                ..port
            }
            .to_string()
        })
        .collect();
    let value_if = |is_set: bool, value: &str| if is_set { value } else { "" }.to_owned();
    let values = [
        (SERVICE, value_if(serves, name)),
        (ALIASES, value_if(serves, &aliases.join(","))),
        (PUBLISH, published.join(",")),
        (SEARCH, search.join(",")),
        (CLOSED, value_if(app.closed, "true")),
        (
            READINESS,
            value_if(launched.traffic.is_reported, "framework"),
        ),
    ];
    for (key, value) in values.into_iter().filter(|(_, value)| !value.is_empty()) {
        labels.insert(key.to_owned(), value);
    }
}

impl AppDefinition {
    /// Whether no replacement can start on another agent while this task runs.
    pub(in crate::core) fn is_immovable(&self, task: &InstanceTask) -> bool {
        let mut hosts = self
            .constraints
            .iter()
            .filter(|c| matches!(c.field.as_str(), "hostname" | "@hostname"));
        let is_literal = |pattern: &str| {
            pattern
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        };
        self.must_stop_first()
            || self.is_tied_to(&task.agent_fields)
            || hosts.any(|c| match (c.operator, &c.value) {
                (ConstraintOperator::Is | ConstraintOperator::Cluster, Some(host)) => {
                    !host.is_empty()
                }
                (ConstraintOperator::Like, Some(pattern)) => is_literal(pattern),
                _ => false,
            })
    }
}
