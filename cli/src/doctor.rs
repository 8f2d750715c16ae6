//! `allot doctor`: checks this host and the cluster.

use std::process::ExitCode;

use allotment_operator::doctor::{self, DoctorFinding, DoctorStatus};

use crate::context::CliContext;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow};

/// The end of the command's help.
pub(crate) const HELP: &str = "Checks quorum, frameworks, agents, the network, certificates, join tokens, clocks, \
reachability, cgroups, firewall, MTU and disk space.\nExits with 1 if a check finds an error, and with 0 if there \
are only warnings.\n\nExample:\n  allot doctor --output json";

impl TableRow for DoctorFinding {
    const COLUMNS: &'static [&'static str] = &["STATUS", "CHECK", "SUBJECT", "RESULT"];

    fn cells(&self) -> Vec<TableCell> {
        let status = match self.status {
            DoctorStatus::Ok => TableCell::new("ok", CellTone::Good),
            DoctorStatus::Skipped => TableCell::new("skipped", CellTone::Dim),
            DoctorStatus::Warning => TableCell::new("warning", CellTone::Busy),
            DoctorStatus::Error => TableCell::new("error", CellTone::Bad),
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
pub(crate) async fn run(ctx: &CliContext) -> anyhow::Result<ExitCode> {
    let findings = doctor::diagnose(ctx, allotment_agent::firewall_advice).await;
    output::rows(ctx.output, &findings)?;
    if ctx.output == OutputFormat::Table {
        print_fixes(&findings)?;
    }
    let has_failed = findings
        .iter()
        .any(|finding| finding.status == DoctorStatus::Error);
    Ok(if has_failed {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

/// Prints the fixes below the table, where long commands are not truncated to the terminal's width.
fn print_fixes(findings: &[DoctorFinding]) -> anyhow::Result<()> {
    for finding in findings {
        let DoctorFinding {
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
