//! `allot doctor`: checks this host and the cluster.

use std::process::ExitCode;

use allotment_operator::doctor::{self, DoctorFinding, DoctorStatus};

use crate::context::CliContext;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow};

/// The end of the command's help.
pub(crate) const HELP: &str = "Checks quorum, frameworks, agents, the network, certificates, join tokens, clocks, \
reachability, cgroups, firewall, MTU and disk space.\nExits with 1 if a check finds an error, and with 0 if there \
are only warnings.\n\nExamples:\n  allot doctor --output json\n  allot doctor --test-nodes gpu1,gpu2";

#[derive(Debug, clap::Args)]
pub(crate) struct DoctorArgs {
    /// Instead, run small jobs as you on these nodes, or on all: GPUs, shared memory, RDMA, your home
    /// directory, an image and connections
    #[arg(long, value_name = "NODE,...", num_args = 0.., value_delimiter = ',')]
    test_nodes: Option<Vec<String>>,
    /// The image for those jobs. The GPU test needs python3 in it
    #[arg(
        long,
        value_name = "IMAGE",
        default_value = "python:3-slim",
        requires = "test_nodes"
    )]
    test_image: String,
}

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
pub(crate) async fn run(ctx: &CliContext, args: DoctorArgs) -> anyhow::Result<ExitCode> {
    let findings = match &args.test_nodes {
        None => doctor::diagnose(ctx, allotment_agent::firewall_advice).await,
        Some(nodes) => {
            anyhow::ensure!(
                crate::parts::is_compiled("slurm"),
                "--test-nodes needs srun; use a build with the feature `slurm`"
            );
            doctor::test_nodes(ctx, nodes, &args.test_image).await?
        }
    };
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
