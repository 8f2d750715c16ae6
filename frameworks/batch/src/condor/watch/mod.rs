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

use super::log_state::Counts;
use super::words::{Takes, Words};
use crate::client::Output;
use crate::condor::Pool;
use exit::Condition;
use screen::Screen;

/// The options of `condor_watch_q`.
pub(super) const OPTIONS: &[(&str, Takes)] = &[
    ("users", Takes::Several),
    ("clusters", Takes::Several),
    ("larger-than", Takes::Words(1)),
    ("files", Takes::Several),
    ("batches", Takes::Several),
    ("collector", Takes::Words(1)),
    ("schedd", Takes::Words(1)),
    ("exit", Takes::Words(1)),
    ("groupby", Takes::Words(1)),
    ("summary-type", Takes::Words(1)),
    ("table", Takes::Nothing),
    ("no-table", Takes::Nothing),
    ("progress", Takes::Nothing),
    ("no-progress", Takes::Nothing),
    ("row-progress", Takes::Nothing),
    ("no-row-progress", Takes::Nothing),
    ("summary", Takes::Nothing),
    ("no-summary", Takes::Nothing),
    ("updated-at", Takes::Nothing),
    ("no-updated-at", Takes::Nothing),
    ("color", Takes::Nothing),
    ("no-color", Takes::Nothing),
    ("refresh", Takes::Nothing),
    ("no-refresh", Takes::Nothing),
];

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PRINT_INTERVAL: Duration = Duration::from_secs(2);

/// The value of an option that also has a `-no-` form.
fn switch(words: &Words, name: &str, default: bool) -> bool {
    !words.has(&format!("no-{name}")) && (default || words.has(name))
}

fn now() -> String {
    Zoned::now().strftime("%Y-%m-%d %H:%M:%S").to_string()
}

pub(super) async fn run(
    ctx: &dyn Pool,
    output: &dyn Output,
    words: &Words,
) -> anyhow::Result<ExitCode> {
    let conditions = words.values("exit").map(str::parse);
    let conditions: Vec<Condition> = conditions.collect::<Result<_, _>>()?;
    let screen = Screen::of(output, words)?;
    let refreshes = switch(words, "refresh", output.is_terminal());
    let mut logs = logs::find(ctx, output, words).await?;
    if logs.is_empty() {
        output.error_bytes(b"WARNING: No jobs found, exiting...\n");
        return Ok(ExitCode::SUCCESS);
    }
    let (mut printed_at, mut n_lines) = (None::<Instant>, 0);
    loop {
        let (mut counts, mut expects_jobs) = (Counts::default(), false);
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
        if let Some(Condition { name, code, .. }) = met {
            output.line(&format!(
                "Exiting with code {code} because of condition \"{name}\" at {}",
                now()
            ))?;
            return Ok(ExitCode::from(*code));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
