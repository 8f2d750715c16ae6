//! Simulated shares and waiting times over hours, for frameworks with different behaviours.
//!
//! They report pending tasks, state a demand, or only decline, like those written for Mesos. Also
//! measures whether frameworks with different task sizes reach their fair shares.

use std::path::PathBuf;
use std::time::Duration;

use allotment_allocator::AllocatorSettings;
use allotment_sim::fairness::{
    DemandReporting, MIXES, MixReport, fairness_experiment, mix_experiment,
};
use allotment_sim::lab::{LabScenario, SizeReport, compare_with_partitions};

/// Arguments.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct FairnessBenchArgs {
    /// Machines
    #[arg(long, default_value_t = Self::default().agents)]
    agents: usize,
    /// Hours of virtual time
    #[arg(long, default_value_t = Self::default().hours)]
    hours: u64,
    /// The root seed
    #[arg(long, default_value_t = Self::default().seed)]
    seed: u64,
    /// Only the mixes of task sizes, of frameworks that say which tasks wait
    #[arg(long)]
    mixes: bool,
    /// Write the plot here
    #[arg(long, default_value = "target/fairness.svg", value_name = "FILE")]
    svg: PathBuf,
}

impl Default for FairnessBenchArgs {
    fn default() -> Self {
        Self {
            agents: 50,
            hours: 8,
            seed: 1,
            mixes: false,
            svg: "target/fairness.svg".into(),
        }
    }
}

/// Runs the benchmark.
pub(crate) fn measure(args: &FairnessBenchArgs) -> anyhow::Result<()> {
    if args.mixes {
        return mixes(args);
    }
    let lasting = Duration::from_secs(args.hours * 3600);
    let never_aside = AllocatorSettings {
        decline_patience: u32::MAX,
        ..AllocatorSettings::default()
    };
    let ways = [
        (
            "frameworks declare their demand",
            DemandReporting::Pending,
            AllocatorSettings::default(),
        ),
        (
            "demands",
            DemandReporting::Demands,
            AllocatorSettings::default(),
        ),
        (
            "only declines",
            DemandReporting::Declines,
            AllocatorSettings::default(),
        ),
        (
            "declines only, no yielding",
            DemandReporting::Declines,
            never_aside,
        ),
    ];
    for (n, (words, speech, settings)) in ways.into_iter().enumerate() {
        println!(
            "fairness, simulated: {} machines, {} h, seed {}; {words}",
            args.agents, args.hours, args.seed
        );
        let report = fairness_experiment(args.seed, args.agents, lasting, speech, settings)
            .map_err(anyhow::Error::msg)?;
        println!("{}{} rounds\n", report.table(), report.rounds);
        if n == 0 {
            if let Some(directory) = args.svg.parent() {
                std::fs::create_dir_all(directory)?;
            }
            std::fs::write(&args.svg, report.svg())?;
            println!("plot: {}\n", args.svg.display());
        }
    }
    mixes(args)?;
    partitions(args)
}

/// Four frameworks with Facebook's jobs of 2009 on machines that they share, and each alone on a
/// quarter of them.
fn partitions(args: &FairnessBenchArgs) -> anyhow::Result<()> {
    const SCENARIO: &str = r#"
        time = "30m"
        [[agents]]
        count = 160
        resources = "cpus:16;mem:65536"
        [[frameworks]]
        name = "facebook"
        count = 4
        workload = "facebook-2009"
    "#;
    let scenario = LabScenario::parse(SCENARIO, |_| Err("it names no file".to_owned()))?;
    println!(
        "four frameworks with Facebook's jobs of 2009, simulated: 160 machines shared, or 40 for \
         each; 30 min, seeds {} to {}\n{:>12} {:>6} {:>10} {:>10} {:>8}",
        args.seed,
        args.seed + SEEDS - 1,
        "tasks",
        "jobs",
        "alone",
        "shared",
        "faster"
    );
    let seeds = args.seed..args.seed + SEEDS;
    let reports: Result<Vec<Vec<SizeReport>>, _> = seeds
        .map(|seed| compare_with_partitions(&scenario, seed))
        .collect();
    let reports = reports.map_err(anyhow::Error::msg)?;
    let sizes = reports.first().map_or(0, Vec::len);
    for at in 0..sizes {
        let of_size = reports.iter().filter_map(|report| report.get(at));
        let sum = |of: fn(&SizeReport) -> f64| -> f64 {
            of_size
                .clone()
                .map(|size| of(size) * size.jobs as f64)
                .sum()
        };
        let jobs: usize = of_size.clone().map(|size| size.jobs).sum();
        let most = of_size.clone().map(|size| size.tasks_max).max();
        let (alone, shared) = (sum(|size| size.alone), sum(|size| size.shared));
        let n = (jobs as f64).max(1.0);
        println!(
            "{:>12} {jobs:>6} {:>8.1} s {:>8.1} s {:>8.2}",
            match most {
                Some(usize::MAX) | None => "more".to_owned(),
                Some(most) => format!("to {most}"),
            },
            alone / n,
            shared / n,
            alone / shared.max(f64::EPSILON)
        );
    }
    Ok(())
}

/// The number of seeds run for each mix.
const SEEDS: u64 = 5;

/// Prints the means over all seeds, except for the longest wait, which is the maximum.
fn mixes(args: &FairnessBenchArgs) -> anyhow::Result<()> {
    let nothing_kept = AllocatorSettings {
        kept_percent: 0,
        ..AllocatorSettings::default()
    };
    let ways = [
        (
            "frameworks declare their demand",
            DemandReporting::Pending,
            AllocatorSettings::default(),
        ),
        (
            "only declines",
            DemandReporting::Declines,
            AllocatorSettings::default(),
        ),
        (
            "declines only, nothing is held back",
            DemandReporting::Declines,
            nothing_kept,
        ),
    ];
    let n_ways = if args.mixes { 1 } else { ways.len() };
    for (words, speech, settings) in ways.into_iter().take(n_ways) {
        println!(
            "mixes, simulated: {} machines, 1 h, seeds {} to {}; {words}\n\
             {:22} {:>24} {:>8} {:>14} {:>9}",
            args.agents,
            args.seed,
            args.seed + SEEDS - 1,
            "cores per task",
            "shares (fair), %",
            "off",
            "used, %",
            "waited"
        );
        for mix in MIXES {
            let seeds = args.seed..args.seed + SEEDS;
            let reports: Result<Vec<MixReport>, _> = seeds
                .map(|seed| mix_experiment(seed, args.agents, mix, speech, settings.clone()))
                .collect();
            println!("{}", line(mix.name, &reports.map_err(anyhow::Error::msg)?));
        }
        println!();
    }
    Ok(())
}

fn line(name: &str, reports: &[MixReport]) -> String {
    let n = reports.len() as f64;
    let mean = |of: &dyn Fn(&MixReport) -> f64| reports.iter().map(of).sum::<f64>() / n;
    let members = reports.first().map_or(0, |report| report.shares.len());
    let shares: Vec<String> = (0..members)
        .map(|at| {
            let share = mean(&|report| report.shares.get(at).map_or(0.0, |(_, share)| *share));
            let fair = mean(&|report| report.shares.get(at).map_or(0.0, |(fair, _)| *fair));
            format!("{share:.0} ({fair:.0})")
        })
        .collect();
    let waited = reports.iter().map(|report| report.longest_wait).max();
    format!(
        "{name:22} {:>24} {:>8.1} {:>7.1} {:>6.1} {:>7.0} s",
        shares.join(", "),
        mean(&|report| report.max_deviation),
        mean(&|report| report.used.0),
        mean(&|report| report.used.1),
        waited.unwrap_or_default().as_secs_f64()
    )
}
