//! `allot doctor`: checks this host and the cluster.
//!
//! `facts` gathers without judging. `host` and `cluster` are pure checks over the facts.

mod cluster;
mod facts;
mod host;

use std::process::ExitCode;

use serde::Serialize;

use crate::context::Context;
use crate::output::{self, Cell, Format, Row, Tone};

/// The end of the command's help.
pub(crate) const HELP: &str = "Checks quorum, frameworks, agents, the network, certificates, join tokens, clocks, \
reachability, cgroups, firewall, MTU and disk space.\nExits with 1 if a check finds an error, and with 0 if there \
are only warnings.\n\nExample:\n  allot doctor --output json";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Ok,
    Skipped,
    Warning,
    Error,
}

/// The result of one check of one subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Finding {
    check: &'static str,
    subject: String,
    status: Status,
    message: String,
    /// Set unless the status is `Ok`.
    fix: Option<String>,
}

/// A check of one subject, before its result.
#[derive(Debug, Clone, Copy)]
struct Check<'a>(&'static str, &'a str);

impl Check<'_> {
    fn ok(self, message: impl Into<String>) -> Finding {
        Finding {
            check: self.0,
            subject: self.1.to_owned(),
            status: Status::Ok,
            message: message.into(),
            fix: None,
        }
    }

    fn found(self, status: Status, message: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding {
            status,
            fix: Some(fix.into()),
            ..self.ok(message)
        }
    }

    /// The problems, or one finding that says that there are none.
    fn or_ok(self, mut problems: Vec<Finding>, message: impl Into<String>) -> Vec<Finding> {
        if problems.is_empty() {
            problems.push(self.ok(message));
        }
        problems
    }
}

impl Row for Finding {
    const COLUMNS: &'static [&'static str] = &["STATUS", "CHECK", "SUBJECT", "RESULT"];

    fn cells(&self) -> Vec<Cell> {
        let status = match self.status {
            Status::Ok => Cell::new("ok", Tone::Good),
            Status::Skipped => Cell::new("skipped", Tone::Dim),
            Status::Warning => Cell::new("warning", Tone::Busy),
            Status::Error => Cell::new("error", Tone::Bad),
        };
        vec![
            status,
            self.check.into(),
            self.subject.as_str().into(),
            self.message.as_str().into(),
        ]
    }
}

/// Runs the command.
pub(crate) async fn run(ctx: &Context) -> anyhow::Result<ExitCode> {
    // The cluster comes first, because contacting it renews the user's certificate.
    let cluster = facts::cluster(ctx).await;
    let now = jiff::Timestamp::now().as_second().unsigned_abs();
    let mut findings = host::check(&facts::host(), now);
    match cluster {
        Ok(facts) => findings.extend(cluster::check(&facts, now)),
        Err(reason) => findings.push(cluster::absent(&reason, ctx.is_named)),
    }
    output::rows(ctx.output, &findings)?;
    if ctx.output == Format::Table {
        print_fixes(&findings)?;
    }
    let has_failed = findings
        .iter()
        .any(|finding| finding.status == Status::Error);
    Ok(if has_failed {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// Below the table, where long commands are not cut to the terminal's width.
fn print_fixes(findings: &[Finding]) -> anyhow::Result<()> {
    for finding in findings {
        let Finding {
            check,
            subject,
            message,
            fix: Some(fix),
            ..
        } = finding
        else {
            continue;
        };
        output::line(&output::lines(&format!(
            "\n{check}, {subject}: {message}\n  fix: {fix}"
        )))?;
    }
    Ok(())
}
