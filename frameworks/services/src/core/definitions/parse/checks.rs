//! `healthChecks`. This framework performs HTTP and TCP checks, and agents perform COMMAND and
//! MESOS_… checks.

use serde_json::Value;

use super::SECONDS_MAX;
use super::start::check_text;
use crate::core::app::{CheckCommand, CheckProtocol, HealthCheck};
use crate::core::check::MarathonCommand;
use crate::core::json::JsonFieldReader;
use crate::core::response::ValidationProblems;

pub(super) fn read(
    f: &mut JsonFieldReader<'_>,
    n_ports: usize,
    p: &mut ValidationProblems,
) -> Vec<HealthCheck> {
    let mut checks: Vec<HealthCheck> = Vec::new();
    for (i, value) in f.list("healthChecks", p).into_iter().flatten().enumerate() {
        let Some(check) = read_check(i, value, n_ports, p) else {
            continue;
        };
        // Marathon accepts several, and passes only the first to the agent.
        let is_command = |check: &HealthCheck| check.protocol == CheckProtocol::Command;
        if is_command(&check) && checks.iter().any(is_command) {
            p.ignored(
                format!("/healthChecks({i})"),
                "is ignored, because only the first COMMAND check runs; join the commands with &&",
            );
        } else {
            checks.push(check);
        }
    }
    let agent_checks = checks.iter().filter(|c| c.protocol.is_run_by_agent());
    if agent_checks.count() > 1 {
        p.rule_error(
            "/healthChecks",
            "at most one COMMAND or MESOS_... check is allowed, because an agent runs one per \
             task",
        );
    }
    checks
}

fn read_check(
    i: usize,
    value: &Value,
    n_ports: usize,
    p: &mut ValidationProblems,
) -> Option<HealthCheck> {
    let at = format!("/healthChecks({i})");
    let mut c = JsonFieldReader::new(at.clone(), value, p)?;
    let protocol = match c.text("protocol", p).as_deref() {
        None | Some("HTTP") => CheckProtocol::Http,
        Some("TCP") => CheckProtocol::Tcp,
        Some("COMMAND") => CheckProtocol::Command,
        Some("MESOS_HTTP") => CheckProtocol::MesosHttp,
        Some("MESOS_HTTPS") => CheckProtocol::MesosHttps,
        Some("MESOS_TCP") => CheckProtocol::MesosTcp,
        Some("HTTPS") => CheckProtocol::Https,
        Some(other) => {
            p.rule_error(
                c.field_path("protocol"),
                format!(
                    "must be HTTP, HTTPS, TCP, COMMAND, MESOS_HTTP, MESOS_HTTPS or MESOS_TCP, got \
                     {other:?}"
                ),
            );
            CheckProtocol::Http
        }
    };
    let port = c.integer("port", (1, 65_535), p);
    let port_index = c.integer("portIndex", (0, 65_535), p);
    if port.is_some() && port_index.is_some() {
        p.ignored(
            c.field_path("portIndex"),
            "is ignored, because port is set; remove one of them",
        );
    }
    let command = command(&mut c, protocol, p);
    let index = match (port, port_index) {
        _ if protocol == CheckProtocol::Command => None,
        (Some(_), _) => None,
        (None, index) => Some(usize::try_from(index.unwrap_or(0)).unwrap_or(usize::MAX)),
    };
    if let Some(index) = index
        && index >= n_ports
    {
        p.rule_error(
            c.field_path("portIndex"),
            format!("refers to port index {index}, but the app has {n_ports} ports"),
        );
    }
    let path = protocol
        .has_path()
        .then(|| path(&mut c, p).unwrap_or_else(|| "/".to_owned()));
    if path.is_none() && c.value("path").is_some() {
        // Many definitions have the path "/" in a TCP check, and Marathon ignores it.
        p.ignored(
            c.field_path("path"),
            "is ignored, because only HTTP health checks have a path",
        );
    }
    let ip_protocol = c.text("ipProtocol", p).filter(|name| name != "IPv4");
    if ip_protocol
        .as_ref()
        .is_some_and(|name| name != "IPv6" || !protocol.is_run_by_agent())
    {
        p.rule_error(
            c.field_path("ipProtocol"),
            "must be IPv4; only MESOS_... checks support IPv6",
        );
    }
    let check = HealthCheck {
        ip_protocol,
        grace_period_seconds: c
            .integer("gracePeriodSeconds", (0, SECONDS_MAX), p)
            .unwrap_or(300),
        ignore_http1xx: c.flag("ignoreHttp1xx", p).unwrap_or(false),
        interval_seconds: c
            .integer("intervalSeconds", (1, SECONDS_MAX), p)
            .unwrap_or(60),
        max_consecutive_failures: c
            .integer("maxConsecutiveFailures", (0, 1_000_000), p)
            .and_then(|n| u32::try_from(n).ok())
            .unwrap_or(3),
        path,
        command,
        port: port.and_then(|n| u16::try_from(n).ok()),
        port_index: index,
        protocol,
        timeout_seconds: c
            .integer("timeoutSeconds", (1, SECONDS_MAX), p)
            .unwrap_or(20),
        delay_seconds: c.integer("delaySeconds", (0, SECONDS_MAX), p).unwrap_or(15),
    };
    c.finish(p);
    Some(check)
}

fn command(
    c: &mut JsonFieldReader<'_>,
    protocol: CheckProtocol,
    p: &mut ValidationProblems,
) -> Option<CheckCommand> {
    let inner = c.nested("command", p);
    let is_command = protocol == CheckProtocol::Command;
    let Some(mut inner) = inner else {
        if is_command {
            p.rule_error(
                c.field_path("command"),
                "is undefined; set it to {\"value\": COMMAND}",
            );
        }
        return None;
    };
    if !is_command {
        p.rule_error(
            c.field_path("command"),
            "is allowed only in a COMMAND health check",
        );
    }
    let argv = inner.texts("argv", p).unwrap_or_default();
    let line = MarathonCommand::Argv(argv.clone()).line();
    let value = inner.text("value", p).unwrap_or_else(|| line.clone());
    if !argv.is_empty() && value != line {
        p.rule_error(
            inner.field_path("value"),
            "differs from argv; set only one of them",
        );
    }
    if argv.first().is_some_and(String::is_empty) {
        p.rule_error(
            inner.field_path("argv(0)"),
            "must not be empty, because it is the program to run",
        );
    }
    check_text(&inner.field_path("value"), &value, p);
    if value.is_empty() {
        p.rule_error(inner.field_path("value"), "must not be empty");
    }
    inner.finish(p);
    Some(CheckCommand { value, argv })
}

/// The path of an HTTP check. As in Marathon, the leading slash is optional.
pub(super) fn path(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> Option<String> {
    let path = f.text("path", p)?;
    if path.chars().any(|c| c.is_whitespace() || c.is_control()) {
        p.rule_error(f.field_path("path"), "must not contain spaces");
    }
    Some(format!("/{}", path.strip_prefix('/').unwrap_or(&path)))
}
