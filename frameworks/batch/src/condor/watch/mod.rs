//! `condor_watch_q`: follows jobs through their event logs. The queue is asked only where the logs are.
//!
//! - `logs`: finds and reads the logs. `screen`: the table and the summary. `exit`: `-exit`.

mod exit;
mod logs;
mod screen;

use std::process::ExitCode;
use std::time::Duration;

use jiff::Zoned;
use tokio::time::Instant;

use super::args::{CondorArgs, OptionArity};
use super::log_state::JobStatusCounts;
use crate::condor::CondorPool;
use crate::internal::client::CommandOutput;
use exit::WatchExitCondition;
use screen::WatchScreen;

/// The options of `condor_watch_q`.
pub(super) const OPTIONS: &[(&str, OptionArity)] = &[
    ("users", OptionArity::Several),
    ("clusters", OptionArity::Several),
    ("larger-than", OptionArity::Words(1)),
    ("files", OptionArity::Several),
    ("batches", OptionArity::Several),
    ("collector", OptionArity::Words(1)),
    ("schedd", OptionArity::Words(1)),
    ("exit", OptionArity::Words(1)),
    ("groupby", OptionArity::Words(1)),
    ("summary-type", OptionArity::Words(1)),
    ("table", OptionArity::Nothing),
    ("no-table", OptionArity::Nothing),
    ("progress", OptionArity::Nothing),
    ("no-progress", OptionArity::Nothing),
    ("row-progress", OptionArity::Nothing),
    ("no-row-progress", OptionArity::Nothing),
    ("summary", OptionArity::Nothing),
    ("no-summary", OptionArity::Nothing),
    ("updated-at", OptionArity::Nothing),
    ("no-updated-at", OptionArity::Nothing),
    ("color", OptionArity::Nothing),
    ("no-color", OptionArity::Nothing),
    ("refresh", OptionArity::Nothing),
    ("no-refresh", OptionArity::Nothing),
];

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PRINT_INTERVAL: Duration = Duration::from_secs(2);

/// The value of an option that also has a `-no-` form.
fn switch(args: &CondorArgs, name: &str, default: bool) -> bool {
    !args.has_option(&format!("no-{name}")) && (default || args.has_option(name))
}

fn now() -> String {
    Zoned::now().strftime("%Y-%m-%d %H:%M:%S").to_string()
}

pub(super) async fn run(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    args: &CondorArgs,
) -> anyhow::Result<ExitCode> {
    let conditions = args.values("exit").map(str::parse);
    let conditions: Vec<WatchExitCondition> = conditions.collect::<Result<_, _>>()?;
    let screen = WatchScreen::from_args(output, args)?;
    let refreshes = switch(args, "refresh", output.is_terminal());
    let mut logs = logs::find(ctx, output, args).await?;
    if logs.is_empty() {
        output.error_bytes(b"WARNING: No jobs found, exiting...\n");
        return Ok(ExitCode::SUCCESS);
    }
    let (mut printed_at, mut n_lines) = (None::<Instant>, 0);
    loop {
        let (mut counts, mut expects_jobs) = (JobStatusCounts::default(), false);
        for log in &mut logs {
            log.read()?;
            expects_jobs |= log.expects_jobs();
            if log.is_shown() {
                counts.add(&log.state.counts);
            }
        }
        let met = conditions.iter().find(|c| c.is_met(&counts, expects_jobs));
        if met.is_some() || printed_at.is_none_or(|time| time.elapsed() >= PRINT_INTERVAL) {
            let text = screen.text(&logs, &counts);
            if !refreshes {
                output.line(&format!("{text}..."))?;
            } else if n_lines > 0 {
                // Moves up to the previous output and erases it.
                output.text(&format!("\x1b[{n_lines}F\x1b[J{text}"))?;
            } else {
                output.text(&text)?;
            }
            (printed_at, n_lines) = (Some(Instant::now()), text.lines().count());
        }
        if let Some(WatchExitCondition { name, code, .. }) = met {
            output.line(&format!(
                "Exiting with code {code} because of condition \"{name}\" at {}",
                now()
            ))?;
            return Ok(ExitCode::from(*code));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
