//! `allot sim run SCENARIO`: a what-if experiment from a file.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use allotment_sim::lab::{self, LabScenario};
use anyhow::Context as _;
use indicatif::ProgressStyle;

use super::progress::SimulationProgress;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::files;
use crate::output::{self, OutputFormat};

/// The interval between progress lines when there is no terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the scenario and prints its report. Writes a chart to `svg` if it is given.
pub(super) fn run(
    ctx: &CliContext,
    file: &Path,
    seed: Option<u64>,
    svg: Option<&Path>,
) -> anyhow::Result<ExitCode> {
    let text = files::read_text("the scenario", file)?;
    let base_directory = file.parent().unwrap_or_else(|| Path::new("."));
    let scenario = LabScenario::parse(&text, |path| {
        let path = base_directory.join(path);
        files::read_text("the file", &path).map_err(|error| error.to_string())
    })
    .map_err(|error| CliError::Usage(format!("cannot run scenario {}: {error}", file.display())))?;

    let style = ProgressStyle::with_template("{wide_bar} {msg}, {elapsed}")?;
    let mut progress = SimulationProgress::new(scenario.time.0.as_secs(), style, PROGRESS_INTERVAL);
    let seed = seed.unwrap_or(scenario.seed);
    let report = lab::run(&scenario, seed, |so_far| {
        let now = so_far.now.as_secs_f64();
        let part = (so_far.now.as_millis() / 1000).min(scenario.time.0.as_secs());
        progress.update(part, |elapsed| {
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
        OutputFormat::Table => output::text(&report.table())?,
        OutputFormat::Json | OutputFormat::Yaml => output::one(ctx.output, &report, &[])?,
    }
    Ok(ExitCode::SUCCESS)
}
