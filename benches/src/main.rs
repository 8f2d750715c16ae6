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
//! - [`compare`]: two binaries in alternation, over the headline measures.
//! - [`busy_site`]: masters, services and the queue at once, with 10,000 simulated agents.
//! - [`fairness`]: simulated shares over hours.
//! - [`gpus`]: how fully real agents' GPUs are packed.
//! - [`ingress`]: the ingress beside HAProxy, its lost requests, and changes of routes.
//! - [`masters`]: three masters, with thousands of simulated agents.
//! - [`network`]: load balancing, and requests during updates and drains.
//! - [`peers`]: Allotment compared with `xargs`, HyperQueue and Nomad.
//! - [`pools`]: how soon a pool grows, and many jobs on pools under failures.
//! - [`queue`]: the batch queue at scale. [`projects`]: the cost of sending a directory.
//! - [`replicas`]: the replicated queue's takeover, job rate and catch-up.
//! - [`schedules`]: how late scheduled jobs start. [`autoscale`]: how soon an app follows its load.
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
mod autoscale;
mod busy_site;
mod cluster;
mod compare;
mod contention;
mod cpu;
mod fairness;
mod gpus;
mod idle;
mod images;
mod ingress;
mod jobs;
mod masters;
mod network;
mod peers;
mod pools;
mod projects;
mod queue;
mod replicas;
mod report;
mod run;
mod schedules;
mod sharing;
mod simulated;
mod spark;
mod svg;
mod wrk;

use std::path::PathBuf;

use clap::{Parser, Subcommand};

/// The same allocator as `allot`, where the code measured in this process normally runs.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Whole-system benchmarks of Allotment with real processes.
#[derive(Debug, Parser)]
#[command(name = "allot-bench")]
struct BenchCli {
    /// The `allot` binary to measure
    #[arg(
        long,
        global = true,
        default_value = "target/release/allot",
        value_name = "FILE"
    )]
    allot: PathBuf,

    #[command(subcommand)]
    what: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// All of them with their defaults, one after the other
    All,
    /// The allocation module alone: cycles, filters, quota, memory, growth
    Allocator(allocator::AllocatorBenchArgs),
    /// Compare two `allot` binaries in alternation, and print ratios with their spread
    ///
    /// Example: allot-bench compare old/allot target/release/allot run rate
    Compare(compare::CompareArgs),
    /// Who gets what over hours, and how long anybody waits, simulated
    Fairness(fairness::FairnessBenchArgs),
    /// POST /v2/apps to TASK_RUNNING, one instance, idle cluster
    App(app::AppBenchArgs),
    /// `allot run -- true`, submit to exit
    Run(run::RunBenchArgs),
    /// Short jobs through the batch queue, plain and isolated, beside `xargs -P2`
    Jobs(jobs::JobsBenchArgs),
    /// Compare jobs and instances with `xargs -P2`, HyperQueue and Nomad in one run; needs root
    Peers(peers::PeersBenchArgs),
    /// Time an array, `squeue` and an MPI job on Slurm and on Allotment; needs root
    Slurm(peers::slurm::SlurmBenchArgs),
    /// The batch queue at size: a million jobs, `condor_q`, matching, short jobs, a DAG
    Queue(queue::QueueBenchArgs),
    /// Projects: submitting again after an edit, an array, and the memory for a large result
    Projects(projects::ProjectsBenchArgs),
    /// How late the jobs of 10,000 schedules start
    Schedules(schedules::SchedulesBenchArgs),
    /// How soon an app follows a tenfold load; needs python3
    Autoscale(autoscale::AutoscaleBenchArgs),
    /// Measure the replicated batch queue: takeover, job rate, or a new replica
    #[command(subcommand)]
    Replicas(replicas::ReplicasBenchCommand),
    /// Measure autoscaling: how soon a pool grows, or many jobs under failures
    #[command(subcommand)]
    Pools(pools::PoolsBenchCommand),
    /// Containers from images, with networks of their own, beside Docker; needs root
    Images(images::ImagesBenchArgs),
    /// Measure load balancing, and count failed requests during updates and drains; needs root
    Network(network::NetworkBenchArgs),
    /// Compare the ingress with HAProxy, count its failed requests, and time a route change; needs root
    Ingress(ingress::IngressBenchArgs),
    /// Memory and CPU of an idle local cluster with three agents, and memory per task
    Idle(idle::IdleBenchArgs),
    /// Two elastic frameworks on one shared cluster against a static half-half split
    Sharing(sharing::SharingBenchArgs),
    /// Replay a trace of mixed-width jobs beside Slurm with backfill; needs root
    Backfill(contention::backfill::BackfillBenchArgs),
    /// Measure the waits of a wide job, an app and `allot run` on a cluster full of 1-core jobs
    FullCluster(contention::full_cluster::FullClusterBenchArgs),
    /// Fill real agents that declare GPUs with the jobs of a trace, beside best fit
    Gpus(gpus::GpusBenchArgs),
    /// Measure a service's latency alone and beside revocable jobs; needs root
    Oversubscription(contention::oversubscription::OversubscriptionBenchArgs),
    /// The programs that `oversubscription` runs as tasks
    #[command(subcommand, hide = true)]
    ServiceTask(contention::service::ServiceTaskCommand),
    /// Apache Spark from its wheel: how soon executors come and go, beside Spark standalone
    Spark(spark::SparkBenchArgs),
    /// Services, batch and Apache Spark on one shared cluster against three fixed parts
    Tenants(spark::tenants::SparkTenantsArgs),
    /// The same question in the simulator, at 1,000 machines
    Simulated(simulated::SimulatedBenchArgs),
    /// Three masters: writes, failover, and how much passes through the leader
    Masters(masters::MastersBenchArgs),
    /// The services framework with 5,000 apps, large deployments and 1,000 listeners
    Services(masters::services::ServicesBenchArgs),
    /// Measure a full cluster of 10,000 simulated agents with quotas, services and 1,000,000 waiting jobs
    BusySite(busy_site::BusySiteArgs),
    /// A cluster under load while masters, agents, links and disks fail; needs root
    Faults(allotment_benches::faults::FaultsBenchArgs),
    /// Apply random operator actions and failures to three hosts, and check that no data is lost (needs root)
    Site(allotment_benches::site_test::SiteTestArgs),
}

fn main() -> anyhow::Result<()> {
    let cli = BenchCli::parse();
    if let BenchCommand::Allocator(args) = &cli.what {
        return allocator::measure(args);
    }
    if let BenchCommand::Fairness(args) = &cli.what {
        report::heading();
        return fairness::measure(args);
    }
    if let BenchCommand::ServiceTask(program) = &cli.what {
        return contention::service::run(program);
    }
    if let BenchCommand::Compare(args) = &cli.what {
        return compare::measure(args);
    }
    let allot = report::find_binary(&cli.allot)?;
    println!("binary:   {}", report::version_of(&allot)?);
    report::heading();
    match cli.what {
        BenchCommand::Allocator(args) => allocator::measure(&args),
        BenchCommand::Compare(args) => compare::measure(&args),
        BenchCommand::Fairness(args) => fairness::measure(&args),
        BenchCommand::All => {
            allocator::measure(&allocator::AllocatorBenchArgs::default())?;
            fairness::measure(&fairness::FairnessBenchArgs::default())?;
            app::measure(&allot, &app::AppBenchArgs::default())?;
            run::measure(&allot, &run::RunBenchArgs::default())?;
            jobs::measure(&allot, &jobs::JobsBenchArgs::default())?;
            idle::measure(&allot, &idle::IdleBenchArgs::default())?;
            sharing::measure(&allot, &sharing::SharingBenchArgs::default())?;
            simulated::measure(&simulated::SimulatedBenchArgs::default())?;
            masters::measure(&allot, &masters::MastersBenchArgs::default())
        }
        BenchCommand::App(args) => app::measure(&allot, &args),
        BenchCommand::Run(args) => run::measure(&allot, &args),
        BenchCommand::Images(args) => images::measure(&allot, &args),
        BenchCommand::Network(args) => network::measure(&allot, &args),
        BenchCommand::Ingress(args) => ingress::measure(&allot, &args),
        BenchCommand::Jobs(args) => jobs::measure(&allot, &args),
        BenchCommand::Peers(args) => peers::measure(&allot, &args),
        BenchCommand::Slurm(args) => peers::slurm::measure(&allot, &args),
        BenchCommand::Queue(args) => queue::measure(&allot, &args),
        BenchCommand::Projects(args) => projects::measure(&allot, &args),
        BenchCommand::Schedules(args) => schedules::measure(&allot, &args),
        BenchCommand::Autoscale(args) => autoscale::measure(&allot, &args),
        BenchCommand::Replicas(part) => replicas::measure(&allot, &part),
        BenchCommand::Pools(mode) => pools::measure(&allot, &mode),
        BenchCommand::Gpus(args) => gpus::measure(&allot, &args),
        BenchCommand::Idle(args) => idle::measure(&allot, &args),
        BenchCommand::Sharing(args) => sharing::measure(&allot, &args),
        BenchCommand::Backfill(args) => contention::backfill::measure(&allot, &args),
        BenchCommand::FullCluster(args) => contention::full_cluster::measure(&allot, &args),
        BenchCommand::Oversubscription(args) => {
            contention::oversubscription::measure(&allot, &args)
        }
        BenchCommand::ServiceTask(program) => contention::service::run(&program),
        BenchCommand::Spark(args) => spark::measure(&allot, &args),
        BenchCommand::Tenants(args) => spark::tenants::measure(&allot, &args),
        BenchCommand::Simulated(args) => simulated::measure(&args),
        BenchCommand::Services(args) => masters::services::measure(&allot, &args),
        BenchCommand::Masters(args) => masters::measure(&allot, &args),
        BenchCommand::BusySite(args) => busy_site::measure(&allot, &args),
        BenchCommand::Site(args) => {
            allotment_benches::site_test::run(&allot, &args, &|line| println!("{line}"))
        }
        BenchCommand::Faults(args) => {
            let survived =
                allotment_benches::faults::run(&allot, &args, &|line| println!("{line}"))?;
            println!("{survived}");
            Ok(())
        }
    }
}
