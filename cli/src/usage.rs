//! `allot usage`: allocated and used resource hours over a period.

use std::process::ExitCode;

use allotment_proto::allot::{GetUsageRequest, UsageRow, UsageView};
use jiff::Timestamp;

use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, CellTone, OutputFormat, TableCell};
use crate::values::time;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  allot usage --since 2026-11-01 --until 2026-12-01 --by user --csv"
)]
pub(crate) struct UsageArgs {
    /// Start at this UTC date (2026-11-01), time (2026-11-01T08:00+01:00) or age (12h, 7d)
    /// [default: 30 days before the end]
    #[arg(long, value_name = "TIME", value_parser = |text: &str| time(text, Timestamp::now()))]
    since: Option<u64>,
    /// End before this date, time or age [default: now]
    #[arg(long, value_name = "TIME", value_parser = |text: &str| time(text, Timestamp::now()))]
    until: Option<u64>,
    /// Group by these columns, separated by commas [default: all]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',', value_parser = ["role", "user", "framework"])]
    by: Vec<String>,
    /// Count only this role and its subroles
    #[arg(long)]
    role: Option<String>,
    /// Count only this user
    #[arg(long)]
    user: Option<String>,
    /// Count only frameworks with this name
    #[arg(long, value_name = "NAME")]
    framework: Option<String>,
    /// Print CSV instead of a table
    #[arg(long)]
    csv: bool,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: UsageArgs) -> anyhow::Result<ExitCode> {
    if args.csv && ctx.output != OutputFormat::Table {
        return Err(
            CliError::Usage("--csv conflicts with --output: use one of them".to_owned()).into(),
        );
    }
    let request = GetUsageRequest {
        since: args.since,
        until: args.until,
        by: args.by,
        role: args.role,
        user: args.user,
        framework: args.framework,
    };
    let view = match ctx.operator().await?.get_usage(request).await {
        Err(status) if status.code() == tonic::Code::Unimplemented => anyhow::bail!(
            "the leading master of {} does not support usage accounting: upgrade the masters",
            ctx.master
        ),
        answer => answer.map_err(|status| ctx.refused(&status))?.into_inner(),
    };
    match ctx.output {
        OutputFormat::Table if args.csv => output::text(&allotment_page::usage_csv(&view))?,
        OutputFormat::Table => print_table(&view)?,
        format => output::one(format, &view, &[])?,
    }
    for warning in &view.warnings {
        output::note(warning);
    }
    Ok(ExitCode::SUCCESS)
}

fn print_table(view: &UsageView) -> anyhow::Result<()> {
    let [since, until] =
        [view.since, view.until].map(|time| allotment_types::Timestamp::from_secs(time).utc());
    if view.rows.is_empty() {
        return output::line(&format!(
            "No matching usage from {since} to {until}. New usage appears after about 15 seconds."
        ));
    }
    output::line(&format!(
        "Core, memory (GiB) and GPU hours from {since} to {until}\n"
    ))?;
    let groups: Vec<_> = view.by.iter().map(|name| name.to_uppercase()).collect();
    let mut columns: Vec<_> = groups.iter().map(String::as_str).collect();
    columns.extend([
        ">TASKS",
        ">CORE-ALLOC",
        ">CORE-USED",
        ">MEM-ALLOC",
        ">MEM-USED",
        ">GPU-ALLOC",
        ">GPU-USED",
    ]);
    let mut rows: Vec<_> = view.rows.iter().map(cells).collect();
    let label = (0..groups.len())
        .map(|i| TableCell::new(if i == 0 { "(total)" } else { "" }, CellTone::Dim));
    rows.push(label.chain(cells(&view.total)).collect());
    output::cells(&columns, &rows)
}

fn cells(row: &UsageRow) -> Vec<TableCell> {
    let names = [&row.role, &row.user, &row.framework].into_iter().flatten();
    let hours = [
        Some(row.allocated_core_hours),
        row.used_core_hours,
        Some(row.allocated_memory_gib_hours),
        row.used_memory_gib_hours,
        Some(row.allocated_gpu_hours),
        row.used_gpu_hours,
    ];
    let hours = hours.map(|hours| match hours {
        None => TableCell::new("unknown", CellTone::Dim),
        Some(n) if n > 0.0 && n < 0.001 => "<0.001".into(),
        Some(n) => format!("{n:.3}").into(),
    });
    names
        .map(TableCell::from)
        .chain([TableCell::from(row.tasks_started.to_string())])
        .chain(hours)
        .collect()
}
