//! Checks the labels of [`crate::core::options`], and maps the targets of published ports.

use allotment_proto::network;

use super::ports::PORTS_MAX;
use crate::core::app::AppDefinition;
use crate::core::container::{AppContainerType, AppPortMapping, Parameter};
use crate::core::id::APP_ID_LEN_MAX;
use crate::core::options::{
    ALIASES, AUTO_ROLLBACK, AppPublishedPort, CANARY, CANARY_DURATION, CANARY_MAX_ERRORS,
    CANARY_TRAFFIC, EXPOSE, GLOBAL, INGRESS_HOSTS, PROGRESS_DEADLINE, PROGRESS_DEADLINE_MAX,
    PUBLISH, PUBLISHED_MAX, REBALANCE, SHUTDOWN_DELAY, SHUTDOWN_DELAY_MAX, STEP, TEMPLATES,
    WAIT_FOR_PORT, duration,
};
use crate::core::response::ValidationProblems;
use crate::core::{names, ports, task_labels};

/// The maximum number of aliases of one app, which is the master's limit.
const ALIASES_MAX: usize = 32;

pub(super) fn label_path(label: &str) -> String {
    format!("/labels/{label}")
}

/// Validates the app's option labels, and adds the port mappings that its published ports need.
pub(super) fn read(app: &mut AppDefinition, p: &mut ValidationProblems) {
    check_aliases(app, p);
    let mut published = published(app, p);
    // A target that is also published on every address needs an unrestricted mapping.
    published.sort_by_key(|port| port.address);
    for port in published {
        map_published_port(app, port, p);
    }
    read_routes(app, p);
    check_canary(app, p);
    check_values(app, p);
    super::policies::check(app, p);
    super::parameters::check_templates(app, p);
    let containers = app.containers().iter().map(|container| &container.labels);
    for labels in containers.chain([&app.labels]) {
        for key in task_labels::RESERVED
            .into_iter()
            .filter(|key| labels.contains_key(*key))
        {
            let message =
                format!("is ignored, because the framework sets it; use {PUBLISH} and {ALIASES}");
            p.ignored(label_path(key), message);
        }
        if let Some(value) = labels
            .get(network::DRAIN)
            .filter(|value| !matches!(value.as_str(), "kill" | "migrate"))
        {
            p.rule_error(
                label_path(network::DRAIN),
                format!("is \"{value:.100}\"; use kill or migrate"),
            );
        }
    }
}

fn read_routes(app: &mut AppDefinition, p: &mut ValidationProblems) {
    let all = app.routes();
    for (label, message) in all.errors {
        p.rule_error(label_path(&label), message);
    }
    for (label, message) in all.warnings {
        p.ignored(label_path(&label), message);
    }
    // A node without root, or one whose backend has none, reaches a container only at a host port.
    let is_mappable = app.pod.is_none() && app.has_own_network() && !app.has_own_address();
    let first = all
        .routes
        .first()
        .filter(|_| is_mappable && app.labels.contains_key(INGRESS_HOSTS));
    if let Some(target) = first
        .and_then(|it| it.target.common_port(app))
        .filter(|port| *port != 0)
    {
        map_published_port(
            app,
            AppPublishedPort {
                address: None,
                port: 0,
                target,
                protocol: "tcp",
            },
            p,
        );
    }
    if app.label_items(EXPOSE).count() != app.exposed_ports().count() {
        p.rule_error(
            label_path(EXPOSE),
            "is not a list of ports; use numbers from 1 to 65535, separated by commas",
        );
    }
}

fn check_canary(app: &AppDefinition, p: &mut ValidationProblems) {
    let has = |label: &str| app.labels.contains_key(label);
    match app.canary_plan() {
        Err(error) => p.rule_error(label_path(&error.label), error.to_string()),
        Ok(Some(_)) if app.has_claimed_volumes() => p.rule_error(
            label_path(CANARY),
            "cannot be used with persistent or exclusive volumes, which allow one version at a time; remove it",
        ),
        Ok(Some(_)) if app.must_stop_first() && !app.is_labelled_exclusive() => p.ignored(
            label_path(CANARY),
            "is ignored, because a canary would need the fixed ports on the host with the app's data",
        ),
        Ok(Some(_)) if app.routed_port().is_none() => {
            for label in [CANARY_TRAFFIC, CANARY_MAX_ERRORS].into_iter().filter(|label| has(label)) {
                p.ignored(label_path(label), "concerns only requests through the ingress, and the app has no route");
            }
        }
        Ok(None) if !has(CANARY) => {
            for label in [CANARY_DURATION, CANARY_MAX_ERRORS].into_iter().filter(|label| has(label)) {
                p.ignored(label_path(label), format!("is ignored without {CANARY} or {CANARY_TRAFFIC}"));
            }
        }
        Ok(_) => {}
    }
}

fn check_aliases(app: &AppDefinition, p: &mut ValidationProblems) {
    for alias in app
        .label_items(ALIASES)
        .filter(|alias| names::alias(alias).is_none())
    {
        let message = format!(
            "\"{alias:.100}\" is not a valid DNS name; use letters, digits, - and _, at most 63 between dots, and do not start with `tasks`"
        );
        p.rule_error(label_path(ALIASES), message);
    }
    let aliases = app.aliases();
    if aliases.len() > ALIASES_MAX {
        p.rule_error(
            label_path(ALIASES),
            format!("has {} names; the limit is {ALIASES_MAX}", aliases.len()),
        );
    }
    let len_max = APP_ID_LEN_MAX.saturating_sub(app.id.group().as_str().len());
    if let Some(alias) = aliases.iter().find(|alias| alias.len() > len_max) {
        let message = format!(
            "\"{alias:.100}\" has {} bytes; the limit in this group is {len_max}",
            alias.len()
        );
        p.rule_error(label_path(ALIASES), message);
    }
    if !aliases.is_empty() && app.is_isolated() {
        p.ignored(
            label_path(ALIASES),
            "is ignored, because the app has no network",
        );
    }
}

fn published(app: &AppDefinition, p: &mut ValidationProblems) -> Vec<AppPublishedPort> {
    let (mut accepted, n) = (
        Vec::<AppPublishedPort>::new(),
        app.label_items(PUBLISH).count(),
    );
    if n > PUBLISHED_MAX {
        p.rule_error(
            label_path(PUBLISH),
            format!("has {n} ports; the limit is {PUBLISHED_MAX}"),
        );
        return accepted;
    }
    for item in app.label_items(PUBLISH) {
        match item.parse::<AppPublishedPort>() {
            Err(error) => p.rule_error(label_path(PUBLISH), error.to_string()),
            Ok(port) if accepted.iter().any(|other| other.overlaps(&port)) => {
                let message = format!(
                    "port {}/{} is listed twice; remove one",
                    port.port, port.protocol
                );
                p.rule_error(label_path(PUBLISH), message);
            }
            Ok(port) => accepted.push(port),
        }
    }
    accepted
}

/// Gives a target a host port, through which agents without a route to the container reach it.
fn map_published_port(app: &mut AppDefinition, port: AppPublishedPort, p: &mut ValidationProblems) {
    let AppPublishedPort {
        target, protocol, ..
    } = port;
    let is_target = |number: u16, protocols: &str| number == target && protocols.contains(protocol);
    if app.is_isolated() {
        return p.rule_error(
            label_path(PUBLISH),
            "an app without a network cannot publish ports; use container/bridge",
        );
    }
    if !app.has_own_network() {
        if !app
            .port_definitions
            .iter()
            .any(|d| is_target(d.port, &d.protocol))
        {
            let field = if app.pod.is_some() {
                "an endpoint with this hostPort"
            } else {
                "a port definition with this port"
            };
            let message = format!(
                "the target {target}/{protocol} is not defined; on the host network, add {field}"
            );
            p.rule_error(label_path(PUBLISH), message);
        }
        return;
    }
    let mut mappings = app
        .port_mappings()
        .iter()
        .filter(|m| is_target(m.container_port, &m.protocol));
    if app.pod.is_some() {
        if mappings.next().is_none() {
            let message = format!(
                "the target {target}/{protocol} is not defined; add an endpoint with this containerPort"
            );
            p.rule_error(label_path(PUBLISH), message);
        }
        return;
    }
    let is_mapped = mappings.any(|mapping| mapping.host_port.is_some());
    let Some(container) = app.container.as_mut().filter(|_| !is_mapped) else {
        return;
    };
    // A port that is published on loopback must not open a host port on other addresses.
    if port.address.is_some() {
        let Some(docker) = container
            .docker
            .as_mut()
            .filter(|_| container.engine == AppContainerType::Docker)
        else {
            return;
        };
        docker.parameters.push(Parameter {
            key: "publish".to_owned(),
            value: format!("127.0.0.1::{target}/{protocol}"),
        });
    }
    let mappings = container.port_mappings.get_or_insert_default();
    mappings.push(AppPortMapping {
        container_port: target,
        host_port: Some(0),
        protocol: protocol.to_owned(),
        ..AppPortMapping::default()
    });
    if mappings.len() == PORTS_MAX + 1 {
        p.rule_error(
            label_path(PUBLISH),
            format!("needs more than {PORTS_MAX} port mappings, which is the limit"),
        );
    }
}

fn check_values(app: &AppDefinition, p: &mut ValidationProblems) {
    for label in [
        WAIT_FOR_PORT,
        AUTO_ROLLBACK,
        REBALANCE,
        GLOBAL,
        STEP,
        TEMPLATES,
    ] {
        if let Some(text) = app
            .labels
            .get(label)
            .filter(|text| text.parse::<bool>().is_err())
        {
            p.rule_error(
                label_path(label),
                format!("is \"{text:.100}\"; use true or false"),
            );
        }
    }
    for (label, min, max) in [
        (SHUTDOWN_DELAY, 0, SHUTDOWN_DELAY_MAX),
        (PROGRESS_DEADLINE, 1, PROGRESS_DEADLINE_MAX),
    ] {
        let is_valid =
            |text: &str| duration(text).is_some_and(|time| time.as_secs() >= min && time <= max);
        if let Some(text) = app.labels.get(label).filter(|text| !is_valid(text)) {
            let hours = max.as_secs() / 3600;
            p.rule_error(
                label_path(label),
                format!("is \"{text:.100}\"; use a duration from {min}s to {hours}h, such as 30s"),
            );
        }
    }
    if app.labels.contains_key(PROGRESS_DEADLINE) && app.progress_deadline().is_none() {
        p.ignored(
            label_path(PROGRESS_DEADLINE),
            format!("is ignored without {AUTO_ROLLBACK}=true"),
        );
    }
    if app.waits_for_port() == Some(true) {
        let any_ports = vec![1; app.n_ports()];
        if app.has_checks() {
            p.ignored(
                label_path(WAIT_FOR_PORT),
                "is ignored, because the app's checks decide readiness",
            );
        } else if ports::readiness_ports(app, &any_ports).is_empty() && app.inner_port().is_none() {
            p.ignored(
                label_path(WAIT_FOR_PORT),
                "is ignored, because the app has no TCP port on all addresses of its agent",
            );
        }
    }
}
