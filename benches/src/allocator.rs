//! The allocation module alone, on the workloads that Mesos' allocator was measured with.
//!
//! The workloads match those measurements (master c1b42f79, -O2, one thread of a 2-vCPU EPYC guest)
//! exactly: agents, frameworks, roles, what is declined and for how long. Each runs on one thread
//! in its own process, so that its memory is measured separately. Wall and thread CPU time are both
//! printed, as the minimum and the median of the samples. A peer's number was measured on that
//! machine class, not in the same run.
//!
//! - [`cluster`]: agents and frameworks of those shapes.
//! - [`timing`]: samples, resident memory.
//! - [`cycles`]: full cycles, nothing left, one agent freed.
//! - [`declines`]: filters for all pairs.
//! - [`bound`]: the longest call of a round that examines every pair without allocating.
//! - [`others`]: adding, quota, finishing frameworks, explanation, memory.
//! - [`growth`]: the grid and its plot.

mod bound;
mod cluster;
mod cycles;
mod declines;
mod growth;
mod others;
mod timing;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use clap::ValueEnum;

use crate::report::{BenchFigure, heading, table};

/// Arguments.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct AllocatorBenchArgs {
    /// One workload; all of them when none is named
    #[arg(value_enum)]
    workload: Option<AllocatorWorkload>,
    /// Where the plot of growth goes
    #[arg(
        long,
        default_value = "target/allocator-growth.svg",
        value_name = "FILE"
    )]
    svg: PathBuf,
    /// Run the named workload here instead of in a process of its own
    #[arg(long, hide = true)]
    here: bool,
}

impl Default for AllocatorBenchArgs {
    fn default() -> Self {
        Self {
            workload: None,
            svg: "target/allocator-growth.svg".into(),
            here: false,
        }
    }
}

/// The workloads that can be measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum AllocatorWorkload {
    /// W-EMPTY, 10,000 agents x 1,000 frameworks, one role
    Empty10k,
    /// W-EMPTY, 10,000 x 1,000, a role per framework
    Empty10kRoles,
    /// W-EMPTY, 30,000 x 1,000, a role per framework; with nothing left
    Empty30kRoles,
    /// W-EMPTY, 50,000 x 6,000, one role; adding; one agent freed
    Empty50k,
    /// W-USED, 10,000 x 1,000, one role
    Used10k,
    /// W-DECLINE, 5,000 x 200, all pairs filtered
    Decline5k,
    /// W-DECLINE, 10,000 x 1,000, all pairs filtered
    Decline10k,
    /// 50,000 x 6,000 whose constraints no agent meets: the longest call
    Bound,
    /// LargeAndSmallQuota, 3,000 roles x 3,000 agents
    Quota,
    /// MultiFrameworkAllocations, 19,500 tasks
    Multi,
    /// Why one framework was offered nothing on 50,000 agents
    Explain,
    /// 50,000 agents, 1,000 frameworks, 1,000,000 tasks
    Memory,
    /// The grid of agents and frameworks, as a plot
    Growth,
}

impl AllocatorWorkload {
    fn name(self) -> anyhow::Result<String> {
        let value = self
            .to_possible_value()
            .context("every workload has a name")?;
        Ok(value.get_name().to_owned())
    }
}

/// The median CPU time of a steady cycle of `empty10k`, in the allocator that is built into another
/// `allot-bench`.
pub(crate) fn steady_cycle_of(driver: &Path) -> anyhow::Result<Duration> {
    let figures = in_own_process(
        driver,
        AllocatorWorkload::Empty10k,
        &AllocatorBenchArgs::default(),
    )?;
    let steady = figures
        .iter()
        .find(|figure| figure.what.ends_with("steady cycle"));
    steady
        .and_then(|figure| timing::parse_median_cpu(&figure.measured))
        .with_context(|| format!("{} printed no steady cycle", driver.display()))
}

/// Runs the benchmark.
pub(crate) fn measure(args: &AllocatorBenchArgs) -> anyhow::Result<()> {
    if args.here {
        let workload = args.workload.context("--here needs a workload")?;
        for number in run(workload, args)? {
            let BenchFigure {
                what,
                measured,
                target,
                peer,
            } = number;
            println!("{what}\t{measured}\t{target}\t{peer}");
        }
        return Ok(());
    }
    heading();
    println!("allocation module `drf`, one thread; per number: smallest / median [CPU], wall\n");
    let workloads = match args.workload {
        Some(one) => vec![one],
        None => AllocatorWorkload::value_variants().to_vec(),
    };
    let mut numbers = Vec::new();
    for workload in workloads {
        progress(&format!("… {}", workload.name()?));
        numbers.extend(in_own_process(&std::env::current_exe()?, workload, args)?);
    }
    table(&numbers);
    Ok(())
}

fn run(workload: AllocatorWorkload, args: &AllocatorBenchArgs) -> anyhow::Result<Vec<BenchFigure>> {
    use cluster::RoleLayout::{Own, Single};
    match workload {
        AllocatorWorkload::Empty10k => cycles::empty(10_000, 1000, Single, ["≤ 8 ms", "≤ 60 MB"]),
        AllocatorWorkload::Empty10kRoles => {
            cycles::empty(10_000, 1000, Own, ["≤ 10 ms", "≤ 60 MB"])
        }
        AllocatorWorkload::Empty30kRoles => cycles::empty(30_000, 1000, Own, ["≤ 30 ms", ""]),
        AllocatorWorkload::Empty50k => cycles::largest(50_000, 6000),
        AllocatorWorkload::Used10k => cycles::used(10_000, 1000),
        AllocatorWorkload::Decline5k => declines::saturated(5000, 200, ["≤ 5 ms", ""]),
        AllocatorWorkload::Decline10k => declines::saturated(10_000, 1000, ["≤ 20 ms", "≤ 700 MB"]),
        AllocatorWorkload::Bound => bound::fruitless_round(50_000, 6000),
        AllocatorWorkload::Quota => others::large_and_small_quota(2500, 500),
        AllocatorWorkload::Multi => others::finishing_frameworks(),
        AllocatorWorkload::Explain => others::explanation(50_000),
        AllocatorWorkload::Memory => others::memory(50_000, 1000, 20),
        AllocatorWorkload::Growth => growth::grid(&args.svg),
    }
}

/// Prints a progress line.
fn progress(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Runs a workload in a child process, to measure its memory separately.
fn in_own_process(
    driver: &Path,
    workload: AllocatorWorkload,
    args: &AllocatorBenchArgs,
) -> anyhow::Result<Vec<BenchFigure>> {
    let name = workload.name()?;
    let out = Command::new(driver)
        .args(["allocator", &name, "--here", "--svg"])
        .arg(&args.svg)
        .stderr(std::process::Stdio::inherit())
        .output()?;
    anyhow::ensure!(
        out.status.success(),
        "workload {name} exited with {}",
        out.status
    );
    let lines = String::from_utf8(out.stdout)?;
    lines
        .lines()
        .map(|line| {
            let mut parts = line.split('\t');
            let mut part = || parts.next().map(str::to_owned).context("four columns");
            Ok(BenchFigure {
                what: part()?,
                measured: part()?,
                target: part()?,
                peer: part()?,
            })
        })
        .collect()
}
