//! `allot sim`: whole clusters on virtual time, from seeds, a scenario file or a trace.

mod lab;
mod progress;
mod replay;
mod replay_tables;

use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use allotment_sim::{Scenario, SeedReport, TraceDepth, run_seed};
use anyhow::bail;
use indicatif::ProgressStyle;
use serde::Serialize;

use self::progress::SimulationProgress;

use super::command::{PartCommand, PartCommands};
use super::{CliFuture, PartCode};
use crate::cli::VERSION;
use crate::context::CliContext;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow};

pub(super) static CODE: PartCode = PartCode {
    commands: Some(PartCommands::of::<SimCommands>()),
    simulator: Some(allotment_sim::lab::run_in_memory),
    ..PartCode::EMPTY
};

#[derive(Debug, clap::Subcommand)]
enum SimCommands {
    /// Simulate clusters in virtual time
    Sim(SimArgs),
}

impl PartCommand for SimCommands {
    fn uses_user_credentials(&self) -> bool {
        let Self::Sim(args) = self;
        matches!(&args.command, SimCommand::Replay(args) if args.cluster)
    }

    fn run(self: Box<Self>, ctx: &CliContext) -> CliFuture<'_, ExitCode> {
        let Self::Sim(args) = *self;
        Box::pin(async move { run(ctx, &args).await })
    }
}

/// How many failing seeds are shrunk before they are shown.
const SHRUNK_MAX: usize = 5;

/// The interval between progress lines when there is no terminal. An overnight search prints about
/// a thousand.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// Arguments of `allot sim`.
#[derive(Debug, clap::Args)]
pub(crate) struct SimArgs {
    #[command(subcommand)]
    command: SimCommand,
}

#[derive(Debug, clap::Subcommand)]
enum SimCommand {
    /// Simulate clusters on virtual time
    ///
    /// With SCENARIO, run a what-if experiment: read agents, roles, frameworks and their load from
    /// the file, and report utilisation, wait times and fairness.
    ///
    /// Without SCENARIO, simulate one hour of a cluster per seed, with three masters, twenty
    /// agents, five frameworks, operators and faults. Invariants are checked after every step.
    ///
    /// Example: `allot sim run --seeds 0..100`
    Run {
        /// Scenario file (TOML)
        #[arg(value_name = "SCENARIO", conflicts_with_all = ["seeds", "trace"])]
        scenario: Option<PathBuf>,
        /// Run the fault simulation with this seed, or override the scenario's seed [default with
        /// SCENARIO: the seed in the file]
        #[arg(long, value_name = "S", required_unless_present_any = ["scenario", "seeds"])]
        seed: Option<u64>,
        /// Run fault simulations for a range of seeds (A..B excludes B) or a single seed
        #[arg(long, value_parser = seeds, value_name = "A..B", conflicts_with = "seed")]
        seeds: Option<Range<u64>>,
        /// Plot the scenario's report to this SVG file
        #[arg(long, value_name = "FILE", requires = "scenario")]
        svg: Option<PathBuf>,
        /// Run this many seeds in parallel [default: the number of cores]
        #[arg(long, value_name = "N", requires = "seeds")]
        jobs: Option<NonZeroUsize>,
        /// Print every step of every run
        #[arg(long)]
        trace: bool,
    },
    /// Replay a recorded workload through the real scheduler, and compare settings
    ///
    /// FILE is in the Standard Workload Format, Alibaba's GPU pod list, the output of Slurm's
    /// `sacct`, or that of `allot job history -o json`. The real master and batch queue schedule
    /// its jobs on virtual time. A running cluster is only read.
    ///
    /// Example: `allot sim replay --cluster --last 30d --compare agents=+10`
    Replay(Box<replay::SimReplayArgs>),
}

/// Runs the command; clusters with faults succeed only if every seed was clean.
pub(crate) async fn run(ctx: &CliContext, args: &SimArgs) -> anyhow::Result<ExitCode> {
    let (scenario, seed, seeds, svg, jobs, trace) = match &args.command {
        SimCommand::Replay(args) => return replay::run(ctx, args).await,
        SimCommand::Run {
            scenario,
            seed,
            seeds,
            svg,
            jobs,
            trace,
        } => (scenario, seed, seeds, svg, jobs, trace),
    };
    if let Some(file) = scenario {
        return lab::run(ctx, file, *seed, svg.as_deref());
    }
    let one = |seed: u64| seed..seed.saturating_add(1);
    match (seeds.clone(), seed) {
        (Some(range), _) => search(ctx, range, *jobs, *trace),
        (None, Some(seed)) => {
            // A single seed is run to reproduce something, so verify that it is deterministic.
            allotment_sim::replay(*seed, &Scenario::default())?;
            search(ctx, one(*seed), None, *trace)
        }
        (None, None) => bail!("specify a SCENARIO, --seeds A..B or --seed S"),
    }
}

/// Reports the invariant that a seed violates. The first few failures are shrunk, which takes extra
/// runs.
fn explain(seed: u64, scenario: &Scenario, n_broken: usize) {
    if let Err(divergence) = allotment_sim::replay(seed, scenario) {
        output::print_error(&divergence.to_string());
    }
    let violation = if n_broken <= SHRUNK_MAX {
        allotment_sim::shrink(seed, scenario)
    } else {
        run_seed(seed, scenario).violation
    };
    if let Some(violation) = violation {
        output::print_error(&violation.to_string());
    }
}

fn search(
    ctx: &CliContext,
    seeds: Range<u64>,
    jobs: Option<NonZeroUsize>,
    trace: bool,
) -> anyhow::Result<ExitCode> {
    let scenario = Scenario {
        trace: if trace {
            TraceDepth::Full
        } else {
            TraceDepth::Tail
        },
        ..Scenario::default()
    };
    let (first, total) = (seeds.start, seeds.end - seeds.start);
    let style = ProgressStyle::with_template("{wide_bar} {msg}, {elapsed}")?;
    let mut progress = SimulationProgress::new(total, style, PROGRESS_INTERVAL);
    let mut rows = Vec::new();
    let mut broken = Vec::new();
    simulate(seeds, jobs, &scenario, |report| {
        if report.violation.is_some() {
            broken.push(report.seed);
            progress.suspend(|| explain(report.seed, &scenario, broken.len()));
        }
        if trace {
            output::text(&report.trace)?;
        }
        rows.push(SeedRow::new(&report));
        let n_done = u64::try_from(rows.len()).unwrap_or(u64::MAX);
        progress.update(n_done, |elapsed| {
            progress_message(first, n_done, total, broken.len(), elapsed)
        });
        anyhow::Ok(())
    })?;
    progress.finish();
    rows.sort_by_key(|row| row.seed);
    if ctx.output == OutputFormat::Table {
        output::line(&summary(&rows))?;
    } else {
        output::rows(ctx.output, &rows)?;
    }
    if !broken.is_empty() {
        broken.sort_unstable();
        let listed_seeds: Vec<_> = broken.iter().take(10).map(u64::to_string).collect();
        bail!(
            "{} of {} seeds violated an invariant: {}{}; replay them with allot {VERSION}",
            broken.len(),
            rows.len(),
            listed_seeds.join(", "),
            if broken.len() > listed_seeds.len() {
                ", …"
            } else {
                ""
            }
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the seeds on `jobs` threads. The callback receives each report as it completes, in no
/// particular order.
fn simulate(
    seeds: Range<u64>,
    jobs: Option<NonZeroUsize>,
    scenario: &Scenario,
    mut on_report: impl FnMut(SeedReport) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let next = AtomicU64::new(seeds.start);
    let cores = || std::thread::available_parallelism().ok();
    let threads = jobs.or_else(cores).map_or(1, NonZeroUsize::get);
    std::thread::scope(|scope| {
        // The channel is unbounded but holds at most one report per seed, and the receiver only
        // prints.
        let (sender, reports) = mpsc::channel();
        for _ in 0..threads {
            let (sender, next) = (sender.clone(), &next);
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || sender.send(run_seed(seed, scenario)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        reports.into_iter().try_for_each(&mut on_report)
    })
}

/// Formats the progress of a search.
#[expect(clippy::cast_precision_loss, reason = "for people")]
fn progress_message(
    first: u64,
    n_done: u64,
    total: u64,
    n_broken: usize,
    elapsed: Duration,
) -> String {
    format!(
        "{n_done} of {total} seeds done, starting at {first}; {n_broken} violated an invariant; \
         {:.1} seeds per second",
        n_done as f64 / elapsed.as_secs_f64().max(0.001)
    )
}

fn summary(rows: &[SeedRow]) -> String {
    let sum = |of: fn(&SeedRow) -> u64| rows.iter().map(of).sum::<u64>();
    let clean = rows.iter().filter(|row| row.violation.is_none()).count();
    format!(
        "{clean} of {} seeds clean; {} steps, {} tasks started, {} faults",
        rows.len(),
        sum(|row| row.steps),
        sum(|row| row.tasks_started),
        sum(|row| row.faults)
    )
}

/// The machine-readable result of one seed.
#[derive(Debug, Serialize)]
struct SeedRow {
    seed: u64,
    steps: u64,
    virtual_seconds: f64,
    tasks_started: u64,
    tasks_ended: u64,
    faults: u64,
    /// Equal runs have equal digests.
    digest: String,
    violation: Option<String>,
}

impl SeedRow {
    fn new(report: &SeedReport) -> Self {
        Self {
            seed: report.seed,
            steps: report.steps,
            virtual_seconds: report.ended_at.as_secs_f64(),
            tasks_started: report.tasks_started,
            tasks_ended: report.tasks_ended,
            faults: report.faults,
            digest: format!("{:016x}", report.digest),
            violation: report.violation.as_ref().map(|v| v.invariant.clone()),
        }
    }
}

impl TableRow for SeedRow {
    const COLUMNS: &'static [&'static str] = &[">SEED", ">STEPS", ">TASKS", ">FAULTS", "VERDICT"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.seed.to_string().into(),
            self.steps.to_string().into(),
            self.tasks_started.to_string().into(),
            self.faults.to_string().into(),
            match &self.violation {
                None => TableCell::new("clean", CellTone::Good),
                Some(invariant) => TableCell::new(invariant.as_str(), CellTone::Bad),
            },
        ]
    }
}

/// Parses `A..B`, excluding B as in Rust, or a single seed.
fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |part: &str| {
        part.parse::<u64>()
            .map_err(|_| format!("{part:?} is not a valid seed; use for example 0..200 or 7"))
    };
    let range = match text.split_once("..") {
        Some((first, end)) => number(first)?..number(end)?,
        None => {
            let seed = number(text)?;
            seed..seed.saturating_add(1)
        }
    };
    if range.is_empty() {
        return Err(
            "is an empty range: the end must be greater than the start, as in 0..200".to_owned(),
        );
    }
    Ok(range)
}

#[cfg(test)]
mod tests {
    use super::seeds;

    #[test]
    fn a_range_excludes_its_end() {
        assert_eq!(seeds("3..5"), Ok(3..5));
        assert_eq!(seeds("7"), Ok(7..8));
        for wrong in ["", "5..3", "4..4", "a..b", "1..", "-1..2"] {
            assert!(seeds(wrong).is_err(), "{wrong}");
        }
    }
}
