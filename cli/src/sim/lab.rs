//! `allot sim run SCENARIO`: a what-if experiment from a file.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use allotment_sim::lab::{self, LabScenario};
use anyhow::Context as _;
use indicatif::ProgressStyle;

use super::progress::Progress;
use crate::context::Context;
use crate::exit::Failure;
use crate::files;
use crate::output::{self, Format};

/// The interval between progress lines when there is no terminal.
const SAID_EVERY: Duration = Duration::from_secs(10);

/// Runs the scenario and prints its report. Writes a chart to `svg` if it is given.
pub(super) fn run(
    ctx: &Context,
    file: &Path,
    seed: Option<u64>,
    svg: Option<&Path>,
) -> anyhow::Result<ExitCode> {
    let text = files::text("the scenario", file)?;
    let beside = file.parent().unwrap_or_else(|| Path::new("."));
    let scenario = LabScenario::parse(&text, |path| {
        let path = beside.join(path);
        files::text("the file", &path).map_err(|error| error.to_string())
    })
    .map_err(|error| Failure::Usage(format!("cannot run scenario {}: {error}", file.display())))?;

    let style = ProgressStyle::with_template("{wide_bar} {msg}, {elapsed}")?;
    let mut progress = Progress::new(scenario.time.0.as_secs(), style, SAID_EVERY);
    let seed = seed.unwrap_or(scenario.seed);
    let report = lab::run(&scenario, seed, |so_far| {
        let now = so_far.now.as_secs_f64();
        let part = (so_far.now.as_millis() / 1000).min(scenario.time.0.as_secs());
        progress.at(part, |elapsed| {
            format!(
                "{now:.0} of {} simulated seconds, {:.1} times real time",
                so_far.time.as_secs_f64(),
                now / elapsed.as_secs_f64().max(0.001)
            )
        });
    })
    .with_context(|| format!("scenario {} did not finish", file.display()))?;
    progress.finish();

    if let Some(path) = svg {
        std::fs::write(path, report.svg())
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    match ctx.output {
        Format::Table => output::text(&report.table())?,
        Format::Json | Format::Yaml => output::one(ctx.output, &report, &[])?,
    }
    Ok(ExitCode::SUCCESS)
}
