//! Validation across the containers and volumes of a pod.

use std::collections::{BTreeMap, BTreeSet};

use crate::core::app::AppDefinition;
use crate::core::parse::ports::PORTS_MAX;
use crate::core::response::ValidationProblems;

/// The maximum number of containers, and of volumes. An agent mounts no more volumes into one
/// container.
const PARTS_MAX: usize = 64;

/// The maximum combined length of a pod's id and a container's name, so that a task id has at most
/// 255 bytes.
const NAMES_LEN_MAX: usize = 198;

pub(super) fn check(app: &AppDefinition, p: &mut ValidationProblems) {
    let Some(pod) = &app.pod else {
        return;
    };
    if pod.containers.is_empty() {
        p.rule_error("/containers", "must not be empty");
    }
    for (at, noun, n, max) in [
        ("/containers", "containers", pod.containers.len(), PARTS_MAX),
        ("/volumes", "volumes", pod.volumes.len(), PARTS_MAX),
        ("/containers", "endpoints", app.n_ports(), PORTS_MAX),
    ] {
        if n > max {
            return p.rule_error(at, format!("has {n} {noun}; the limit is {max}"));
        }
    }
    let endpoints = pod.containers.iter().flat_map(|c| &c.endpoints);
    check_unique(
        "/containers",
        "container",
        pod.containers.iter().map(|c| &c.name),
        p,
    );
    check_unique("/containers", "endpoint", endpoints.map(|e| &e.name), p);
    check_unique("/volumes", "volume", pod.volumes.iter().map(|v| &v.name), p);
    for (i, container) in pod.containers.iter().enumerate() {
        if app.id.as_str().len() + container.name.len() > NAMES_LEN_MAX {
            p.rule_error(
                format!("/containers({i})/name"),
                format!("must not exceed {NAMES_LEN_MAX} bytes together with the pod's id"),
            );
        }
        for (j, mount) in container.volume_mounts.iter().enumerate() {
            if pod.volumes.iter().all(|volume| volume.name != mount.name) {
                p.rule_error(
                    format!("/containers({i})/volumeMounts({j})"),
                    format!("{:?} is not defined in the pod's volumes", mount.name),
                );
            }
        }
    }
    for (at, name) in pod.secrets(&app.env) {
        if !app.secrets.contains_key(name) {
            p.rule_error(at, format!("{name:?} is not defined in the pod's secrets"));
        }
    }
    check_ports(app, p);
}

fn check_unique<'a>(
    at: &str,
    noun: &str,
    mut names: impl Iterator<Item = &'a String>,
    p: &mut ValidationProblems,
) {
    let mut seen = BTreeSet::new();
    if let Some(name) = names.find(|name| !seen.insert(*name)) {
        p.rule_error(
            at,
            format!("{noun} names must be unique, {name:?} is listed twice"),
        );
    }
}

/// The containers share one network, so each port can belong to only one of them.
fn check_ports(app: &AppDefinition, p: &mut ValidationProblems) {
    let mut used_ports = BTreeMap::new();
    for container in app.containers() {
        for endpoint in &container.endpoints {
            let sides = [
                ("host", endpoint.host_port),
                ("container", endpoint.container_port),
            ];
            let fixed = sides
                .into_iter()
                .filter_map(|(side, port)| Some((side, port.filter(|n| *n > 0)?)));
            for (side, port) in fixed {
                for protocol in super::mapping(endpoint).protocol.split(',') {
                    let name = &container.name;
                    if let Some(other) = used_ports.insert((side, port, protocol.to_owned()), name)
                    {
                        let message = format!(
                            "{side} ports must be unique across all containers: {other} and \
                             {name} both have {port}/{protocol}"
                        );
                        p.rule_error("/containers", message);
                    }
                }
            }
            let is_known =
                |name: &&String| app.networks.iter().any(|n| n.name.as_ref() == Some(name));
            if let Some(name) = endpoint.network_names.iter().find(|name| !is_known(name)) {
                p.rule_error(
                    "/containers",
                    format!("{name:?} is not defined in the pod's networks"),
                );
            }
        }
    }
}
