//! `check`, and the `healthCheck` of a pod's container: one of `http`, `tcp` and `exec`.

use super::{SECONDS_MAX, checks, start};
use crate::core::check::{
    Exec, MarathonCheck, MarathonCheckAction, MarathonCheckTarget, MarathonCommand,
};
use crate::core::json::JsonFieldReader;
use crate::core::response::ValidationProblems;

/// The ports that a check may name.
#[derive(Clone, Copy)]
pub(super) enum CheckablePorts<'a> {
    /// The number of an app's ports, which a check names by index.
    Counted(usize),
    /// A container's endpoints.
    Named(&'a [&'a str]),
}

/// Reads `check` or `healthCheck`.
pub(super) fn read(
    f: &mut JsonFieldReader<'_>,
    key: &'static str,
    ports: CheckablePorts<'_>,
    p: &mut ValidationProblems,
) -> Option<MarathonCheck> {
    let (at, is_health_check) = (f.field_path(key), key == "healthCheck");
    let mut f = f.nested(key, p)?;
    let http = f.nested("http", p).map(|mut f| {
        let (path, scheme) = (checks::path(&mut f, p), f.text("scheme", p));
        match scheme.as_deref() {
            None | Some("HTTP") => {}
            Some("HTTPS") if is_health_check => {}
            Some(_) => p.rule_error(
                f.field_path("scheme"),
                "must be HTTP; only health checks support HTTPS",
            ),
        }
        MarathonCheckAction::Http(MarathonCheckTarget {
            path,
            scheme,
            ..read_target(f, ports, p)
        })
    });
    let tcp = f
        .nested("tcp", p)
        .map(|f| MarathonCheckAction::Tcp(read_target(f, ports, p)));
    let mut actions = [http, tcp, exec(&mut f, p).map(MarathonCheckAction::Exec)]
        .into_iter()
        .flatten();
    let (Some(question), None) = (actions.next(), actions.next()) else {
        p.rule_error(at, "set exactly one of http, tcp and exec");
        return None;
    };
    let mut number = |key, default: u32| f.integer_as(key, (0, SECONDS_MAX), p).unwrap_or(default);
    let check = MarathonCheck {
        question,
        delay_seconds: number("delaySeconds", 15),
        interval_seconds: number("intervalSeconds", 60).max(1),
        timeout_seconds: number("timeoutSeconds", 20),
        grace_period_seconds: is_health_check.then(|| number("gracePeriodSeconds", 300)),
        max_consecutive_failures: is_health_check.then(|| number("maxConsecutiveFailures", 3)),
    };
    f.finish(p);
    Some(check)
}

fn read_target(
    mut f: JsonFieldReader<'_>,
    ports: CheckablePorts<'_>,
    p: &mut ValidationProblems,
) -> MarathonCheckTarget {
    let mut target = MarathonCheckTarget {
        endpoint: None,
        port: None,
        port_index: None,
        path: None,
        scheme: None,
    };
    match ports {
        CheckablePorts::Named(names) => {
            target.endpoint = f.text("endpoint", p);
            if !target
                .endpoint
                .as_deref()
                .is_some_and(|name| names.contains(&name))
            {
                p.rule_error(
                    f.field_path("endpoint"),
                    format!("must name an endpoint of this container: {names:?}"),
                );
            }
        }
        CheckablePorts::Counted(n) => {
            target.port = f.integer_as("port", (1, 65_535), p);
            target.port_index = f.integer_as("portIndex", (0, 65_535), p);
            let index = target.port_index.unwrap_or(0);
            if target.port.is_some() && target.port_index.is_some() {
                p.rule_error(f.field_path("port"), "set port or portIndex, not both");
            } else if target.port.is_none() && index >= n {
                p.rule_error(
                    f.field_path("portIndex"),
                    format!("refers to port index {index}, but the app has {n} ports"),
                );
            }
        }
    }
    f.finish(p);
    target
}

/// `"exec": {"command": {"shell": LINE}}`, or with `argv`.
pub(super) fn exec(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> Option<Exec> {
    let mut f = f.nested("exec", p)?;
    let command = f.nested("command", p).and_then(|mut f| {
        let command_forms = (
            f.text("shell", p).filter(|line| !line.is_empty()),
            f.texts("argv", p).filter(|words| !words.is_empty()),
        );
        for text in command_forms
            .0
            .iter()
            .chain(command_forms.1.iter().flatten())
        {
            start::check_text(f.field_path("").trim_end_matches('/'), text, p);
        }
        f.finish(p);
        match command_forms {
            (Some(line), None) => Some(MarathonCommand::Shell(line)),
            (None, Some(words)) => Some(MarathonCommand::Argv(words)),
            _ => None,
        }
    });
    if command.is_none() {
        p.rule_error(
            f.field_path("command"),
            "set either shell (a command line) or argv (a list of arguments)",
        );
    }
    let override_entrypoint = f.flag("overrideEntrypoint", p);
    f.finish(p);
    Some(Exec {
        command: command?,
        override_entrypoint,
    })
}
