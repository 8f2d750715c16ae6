//! `allot-bench`: whole-system benchmarks with real processes.
//!
//! Each prints the hardware, the command that repeats it, and every number beside its target and
//! the peer's. Nothing here asserts: machines are noisy, so compare numbers within one run.
//!
//! - [`cluster`]: starts the components as a user would, and stops them again.
//! - [`cpu`]: the resource usage of running processes.
//! - [`report`]: hardware line, percentiles, the table of numbers and targets.
//! - [`svg`]: plots usage over time.
//! - [`allocator`]: the allocation module alone, on the workloads that Mesos' was measured with.
//! - [`fairness`]: simulated shares over hours.
//! - [`masters`]: three masters, with thousands of simulated agents.
//! - [`network`]: load balancing, and requests during updates and drains.
//! - [`peers`]: Allotment compared with `xargs`, HyperQueue and Nomad.
//! - [`pools`]: how soon a pool grows, and many jobs on pools under failures.
//! - [`queue`]: the batch queue at scale.
//! - [`contention`]: backfill, a full cluster and oversubscription.
//! - the library's `faults`: a cluster under load with every kind of failure.
//! - [`app`], [`run`], [`images`], [`jobs`], [`idle`], [`sharing`], [`simulated`]: one benchmark
//!   each.
//!
//! Build first (`cargo build --release`), then run
//! `cargo run --release -p allotment-benches -- all`, or name one benchmark. Randomized benchmarks
//! print their seed.

#![expect(clippy::print_stdout, reason = "a benchmark's output is its purpose")]

mod allocator;
mod app;
mod cluster;
mod contention;
mod cpu;
mod fairness;
mod idle;
mod images;
mod jobs;
mod masters;
mod network;
mod peers;
mod pools;
mod queue;
mod report;
mod run;
mod sharing;
mod simulated;
mod spark;
mod svg;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

/// The same allocator as `allot`, where the code measured in this process normally runs.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Whole-system benchmarks of Allotment with real processes.
#[derive(Debug, Parser)]
#[command(name = "allot-bench")]
struct Cli {
    /// The `allot` binary to measure
    #[arg(
        long,
        global = true,
        default_value = "target/release/allot",
        value_name = "FILE"
    )]
    allot: PathBuf,

    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// All of them with their defaults, one after the other
    All,
    /// The allocation module alone: cycles, filters, quota, memory, growth
    Allocator(allocator::Args),
    /// Who gets what over hours, and how long anybody waits, simulated
    Fairness(fairness::Args),
    /// POST /v2/apps to TASK_RUNNING, one instance, idle cluster
    App(app::Args),
    /// `allot run -- true`, submit to exit
    Run(run::Args),
    /// Short jobs through the batch queue, plain and isolated, beside `xargs -P2`
    Jobs(jobs::Args),
    /// Compare jobs and instances with `xargs -P2`, HyperQueue and Nomad in one run; needs root
    Peers(peers::Args),
    /// The batch queue at size: a million jobs, `condor_q`, matching, short jobs, a DAG
    Queue(queue::Args),
    /// Measure autoscaling: how soon a pool grows, or many jobs under failures
    #[command(subcommand)]
    Pools(pools::Mode),
    /// Containers from images, with networks of their own, beside Docker; needs root
    Images(images::Args),
    /// Measure load balancing, and count failed requests during updates and drains; needs root
    Network(network::Args),
    /// Memory and CPU of an idle local cluster with three agents, and memory per task
    Idle(idle::Args),
    /// Two elastic frameworks on one shared cluster against a static half-half split
    Sharing(sharing::Args),
    /// Replay a trace of mixed-width jobs beside Slurm with backfill; needs root
    Backfill(contention::backfill::Args),
    /// Measure the waits of a wide job, an app and `allot run` on a cluster full of 1-core jobs
    FullCluster(contention::full_cluster::Args),
    /// Measure a service's latency alone and beside revocable jobs; needs root
    Oversubscription(contention::oversubscription::Args),
    /// The programs that `oversubscription` runs as tasks
    #[command(subcommand, hide = true)]
    ServiceTask(contention::service::Program),
    /// Apache Spark from its wheel: how soon executors come and go, beside Spark standalone
    Spark(spark::Args),
    /// Services, batch and Apache Spark on one shared cluster against three fixed parts
    Tenants(spark::tenants::Args),
    /// The same question in the simulator, at 1,000 machines
    Simulated(simulated::Args),
    /// Three masters: writes, failover, and how much passes through the leader
    Masters(masters::Args),
    /// The services framework with 5,000 apps, large deployments and 1,000 listeners
    Services(masters::services::Args),
    /// A cluster under load while masters, agents, links and disks fail; needs root
    Faults(allotment_benches::faults::Args),
    /// Apply random operator actions and failures to three hosts, and check that no data is lost (needs root)
    Site(allotment_benches::site_test::Args),
}

fn main() -> anyhow::Result<()> {
    let cli = Cli::parse();
    if let What::Allocator(args) = &cli.what {
        return allocator::measure(args);
    }
    if let What::Fairness(args) = &cli.what {
        report::heading();
        return fairness::measure(args);
    }
    if let What::ServiceTask(program) = &cli.what {
        return contention::service::run(program);
    }
    let allot = cli.allot.canonicalize().map_err(|e| {
        anyhow::anyhow!(
            "no binary at {}: {e}; build it with `cargo build --release`",
            cli.allot.display()
        )
    })?;
    report::measured_build(&allot)?;
    report::heading();
    match cli.what {
        What::Allocator(args) => allocator::measure(&args),
        What::Fairness(args) => fairness::measure(&args),
        What::All => {
            allocator::measure(&allocator::Args::default())?;
            fairness::measure(&fairness::Args::default())?;
            app::measure(&allot, &app::Args::default())?;
            run::measure(&allot, &run::Args::default())?;
            jobs::measure(&allot, &jobs::Args::default())?;
            idle::measure(&allot, &idle::Args::default())?;
            sharing::measure(&allot, &sharing::Args::default())?;
            simulated::measure(&simulated::Args::default())?;
            masters::measure(&allot, &masters::Args::default())
        }
        What::App(args) => app::measure(&allot, &args),
        What::Run(args) => run::measure(&allot, &args),
        What::Images(args) => images::measure(&allot, &args),
        What::Network(args) => network::measure(&allot, &args),
        What::Jobs(args) => jobs::measure(&allot, &args),
        What::Peers(args) => peers::measure(&allot, &args),
        What::Queue(args) => queue::measure(&allot, &args),
        What::Pools(mode) => pools::measure(&allot, &mode),
        What::Idle(args) => idle::measure(&allot, &args),
        What::Sharing(args) => sharing::measure(&allot, &args),
        What::Backfill(args) => contention::backfill::measure(&allot, &args),
        What::FullCluster(args) => contention::full_cluster::measure(&allot, &args),
        What::Oversubscription(args) => contention::oversubscription::measure(&allot, &args),
        What::ServiceTask(program) => contention::service::run(&program),
        What::Spark(args) => spark::measure(&allot, &args),
        What::Tenants(args) => spark::tenants::measure(&allot, &args),
        What::Simulated(args) => simulated::measure(&args),
        What::Services(args) => masters::services::measure(&allot, &args),
        What::Masters(args) => masters::measure(&allot, &args),
        What::Site(args) => {
            allotment_benches::site_test::run(&allot, &args, &|line| println!("{line}"))
        }
        What::Faults(args) => {
            let survived =
                allotment_benches::faults::run(&allot, &args, &|line| println!("{line}"))?;
            println!("{survived}");
            Ok(())
        }
    }
}
