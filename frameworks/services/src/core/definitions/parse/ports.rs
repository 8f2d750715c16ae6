//! `ports` and `portDefinitions`. Either one is given, or both with the same ports.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::start::labels;
use crate::core::app::PortDefinition;
use crate::core::json::JsonFieldReader;
use crate::core::response::ValidationProblems;

/// The maximum number of ports of one instance.
pub(super) const PORTS_MAX: usize = 1000;

/// The default ports of an app on the host's network.
pub(super) fn default() -> Vec<PortDefinition> {
    vec![plain(0, Some("default"))]
}

fn plain(port: u16, name: Option<&str>) -> PortDefinition {
    PortDefinition {
        labels: BTreeMap::new(),
        name: name.map(str::to_owned),
        port,
        protocol: "tcp".to_owned(),
    }
}

pub(super) fn read(
    f: &mut JsonFieldReader<'_>,
    p: &mut ValidationProblems,
) -> Option<Vec<PortDefinition>> {
    let legacy = f.list("ports", p).map(|list| {
        let mut numbers = Vec::new();
        for (i, value) in list.iter().enumerate() {
            match port(value) {
                Some(port) => numbers.push(port),
                None => p.rule_error(format!("/ports({i})"), "must be a port between 0 and 65535"),
            }
        }
        numbers
    });
    let declared = f.list("portDefinitions", p).map(|list| {
        let each = list.iter().enumerate();
        each.filter_map(|(i, v)| read_port(i, v, p))
            .collect::<Vec<_>>()
    });
    let definitions = match (declared, legacy) {
        (Some(declared), Some(legacy)) => {
            let ports: Vec<u16> = declared.iter().map(|d| d.port).collect();
            if ports != legacy {
                p.rule_error(
                    "/ports",
                    "ports and portDefinitions list different ports; set only one of them",
                );
            }
            declared
        }
        (Some(declared), None) => declared,
        (None, Some(legacy)) => legacy.into_iter().map(|port| plain(port, None)).collect(),
        (None, None) => return None,
    };
    if definitions.len() > PORTS_MAX {
        p.rule_error(
            "/portDefinitions",
            format!("has {} ports; the limit is {PORTS_MAX}", definitions.len()),
        );
    }
    let mut names = BTreeSet::new();
    let mut numbers = BTreeSet::new();
    for definition in &definitions {
        if let Some(name) = &definition.name
            && !names.insert(name.clone())
        {
            p.rule_error(
                "/portDefinitions",
                format!("port names must be unique, {name:?} is listed twice"),
            );
        }
        if definition.port != 0 && !numbers.insert(definition.port) {
            p.rule_error(
                "/portDefinitions",
                format!("ports must be unique, {} is listed twice", definition.port),
            );
        }
    }
    Some(definitions)
}

/// A port, `8080` or `8080.0`.
fn port(value: &Value) -> Option<u16> {
    // A whole number prints without its point.
    value.as_f64()?.to_string().parse().ok()
}

fn read_port(i: usize, value: &Value, p: &mut ValidationProblems) -> Option<PortDefinition> {
    let mut inner = JsonFieldReader::new(format!("/portDefinitions({i})"), value, p)?;
    let port = inner.integer("port", (0, 65_535), p).unwrap_or(0);
    let definition = PortDefinition {
        labels: labels(&mut inner, "labels", p),
        name: name(&mut inner, p),
        port: u16::try_from(port).unwrap_or(0),
        protocol: protocol(&mut inner, p),
    };
    inner.finish(p);
    Some(definition)
}

/// The protocol of a port. The default is TCP.
pub(super) fn protocol(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> String {
    let protocol = f.text("protocol", p).unwrap_or_else(|| "tcp".to_owned());
    if !matches!(protocol.as_str(), "tcp" | "udp" | "udp,tcp" | "tcp,udp") {
        p.rule_error(
            f.field_path("protocol"),
            format!("must be tcp, udp or udp,tcp, got {protocol:?}"),
        );
    }
    protocol
}

/// The name of a port.
pub(super) fn name(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> Option<String> {
    let name = f.text("name", p)?;
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if name.is_empty() || name.len() > 63 || !name.chars().all(plain) {
        p.rule_error(
            f.field_path("name"),
            "must fully match regular expression '^[a-z0-9-]{1,63}$'",
        );
    }
    Some(name)
}
