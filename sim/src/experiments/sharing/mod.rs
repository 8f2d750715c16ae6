//! The fine-grained sharing experiment: a service, batch jobs and Spark applications on one
//! cluster, compared with the same machines in three static partitions.
//!
//! It follows the macrobenchmark of the Mesos paper (NSDI 2011, section 6.1), with the job shapes
//! of the Omega simulator's default generator: exponential gaps, exponential numbers of tasks,
//! tasks of 100 s mean on ⟨1 CPU, 2 GB⟩, machines of ⟨4 CPU, 16 GB⟩. Batch jobs arrive in bursts of
//! ten minutes, and the service follows a compressed day. Spark applications arrive in bursts of a
//! quarter of an hour, through the Spark framework's core. Each load fits into its third on
//! average, so that partitioning is a fair baseline.

mod plot;
mod table;

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::{Fixed, Resources, Timestamp};

use crate::actors::elastic::{DemandChange, ElasticFramework};
use crate::actors::framework::FrameworkActor;
use crate::actors::spark::{self, SparkActor};
use crate::error::SimulationError;
use crate::faults::injected_bug::InjectedBug;
use crate::module::AllocatorSetup;
use crate::rng;
use crate::trace::TraceDepth;
use crate::world::{FrameworkSlot, SimWorld, WorldSetup};

/// Load arrives during this time: six bursts.
const LOAD: Duration = Duration::from_secs(2 * 3600);
/// The duration of a burst, and of the pause after it.
const BURST: Duration = Duration::from_secs(600);
/// The mean gap between two jobs in a burst.
const GAP: Duration = Duration::from_millis(3500);
/// The mean number of tasks in a job at 1,000 machines. It scales with the cluster.
const TASKS_MEAN: f64 = 67.0;
/// The mean duration of a task.
const TASK_MEAN: Duration = Duration::from_secs(100);
/// The service's instance count at 1,000 machines: the daily mean and the amplitude.
const INSTANCES: (f64, f64) = (767.0, 433.0);
/// For Spark: the duration of a burst and of the pause before it, the mean gap between
/// applications, and the mean task duration.
const SPARK_BURST: Duration = Duration::from_secs(900);
const SPARK_GAP: Duration = Duration::from_secs(20);
const SPARK_TASK_MEAN: Duration = Duration::from_secs(30);
/// The size of an application at 1,000 machines: its mean number of tasks and its maximum number of
/// executors.
const SPARK_SIZE: (f64, f64) = (1000.0, 250.0);
/// The length of a compressed day.
const DAY: Duration = Duration::from_secs(4800);
/// The interval at which the service rescales.
const SCALING_INTERVAL: Duration = Duration::from_secs(60);
/// The interval at which the cluster is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// After this time the experiment ends even if jobs are left.
const TIME_LIMIT: Duration = Duration::from_secs(6 * 3600);
const MACHINE_CPUS: u64 = 4;
const MACHINE_MEM: u64 = 16 * 1024;

/// The results of one configuration: shared or partitioned.
#[derive(Debug, Clone, PartialEq)]
pub struct SharingOutcome {
    /// The sample times, each with the fraction of all cores in use.
    pub utilisation: Vec<(Timestamp, f64)>,
    /// The mean utilisation while load arrived.
    pub utilisation_mean: f64,
    /// The mean utilisation over the samples in which tasks waited for resources.
    pub utilisation_when_short: f64,
    /// From submission to the end of the last task, per job, ascending.
    pub job_seconds: Vec<f64>,
    /// The same per Spark application.
    pub spark_seconds: Vec<f64>,
    /// Jobs and applications that were not done at the end.
    pub jobs_unfinished: usize,
    /// When the last job was done.
    pub makespan: Timestamp,
    /// The time from requesting an instance until it ran, per instance, ascending.
    pub scale_up_seconds: Vec<f64>,
    /// The fraction of desired instances that were not running while load arrived.
    pub instances_missing: f64,
    /// Events that were simulated.
    pub steps: u64,
}

/// The results of both configurations under the same load.
#[derive(Debug, Clone, PartialEq)]
pub struct SharingReport {
    /// The root seed.
    pub seed: u64,
    /// The total number of machines.
    pub agents: usize,
    /// Batch jobs submitted.
    pub jobs: usize,
    /// The tasks of those jobs.
    pub tasks: usize,
    /// Spark applications submitted.
    pub applications: usize,
    /// All frameworks on all machines.
    pub shared: SharingOutcome,
    /// Each framework on its own third.
    pub split: SharingOutcome,
}

impl SharingReport {
    /// The numbers side by side, as plain text.
    pub fn table(&self) -> String {
        table::table(self)
    }

    /// Utilisation over time and the distribution of job times, as an SVG document.
    pub fn svg(&self) -> String {
        plot::svg(self)
    }
}

/// Runs the experiment on `n_agents` machines, at least three. The same seed gives the same report.
///
/// # Errors
/// Fails with a message if a simulated cluster stopped making progress, which would be a bug.
pub fn sharing_experiment(seed: u64, n_agents: usize) -> Result<SharingReport, SimulationError> {
    let agents = n_agents.max(3);
    let scale = size(agents) / 1000.0;
    let batch = batch_script(seed, scale);
    let service = service_script(scale);
    let jobs = batch.len();
    let tasks = batch
        .iter()
        .map(|(_, demand)| match demand {
            DemandChange::Job(tasks) => tasks.len(),
            DemandChange::Instances(_) => 0,
        })
        .sum();
    let applications = spark_script(seed, scale);
    let tenants = || {
        let elastic = |name, script: &[_]| {
            (
                name,
                FrameworkActor::Elastic(Box::new(ElasticFramework::new(
                    name,
                    needs(),
                    script.to_vec(),
                ))),
            )
        };
        let spark = SparkActor::new(seed, applications.clone(), InjectedBug::None);
        [
            elastic("batch", &batch),
            elastic("web", &service),
            (spark::NAME, FrameworkActor::Spark(Box::new(spark))),
        ]
    };
    let shared = SharingOutcome::of(&[run(seed, agents, tenants().into())?], agents);
    let parts = tenants()
        .into_iter()
        .enumerate()
        .map(|(i, tenant)| run(seed, (agents + i) / 3, vec![tenant]));
    let split = parts.collect::<Result<Vec<_>, _>>()?;
    Ok(SharingReport {
        seed,
        agents,
        jobs,
        tasks,
        applications: applications.len(),
        shared,
        split: SharingOutcome::of(&split, agents),
    })
}

fn needs() -> Resources {
    Resources::cpus_mem(Fixed::units(1), Fixed::units(2048))
}

#[expect(clippy::cast_precision_loss, reason = "counts of machines and samples")]
fn size(n: usize) -> f64 {
    n as f64
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "small positive counts"
)]
fn count(n: f64) -> usize {
    n.round().max(0.0) as usize
}

fn batch_script(seed: u64, scale: f64) -> Vec<(Timestamp, DemandChange)> {
    let mut rng = rng::stream(seed, "sharing-batch");
    let mut script = Vec::new();
    let mut at = Duration::ZERO;
    // The arrival clock runs only during bursts.
    while at < LOAD / 2 {
        at += rng::exponential(&mut rng, GAP);
        let bursts = at.as_nanos() / BURST.as_nanos();
        let pauses = BURST * u32::try_from(bursts).unwrap_or(u32::MAX);
        let share = rng::exponential(&mut rng, Duration::from_secs(1)).as_secs_f64();
        let tasks = count(share * TASKS_MEAN * scale).max(1);
        let lengths = (0..tasks)
            .map(|_| rng::exponential(&mut rng, TASK_MEAN))
            .collect();
        script.push((Timestamp::ZERO + at + pauses, DemandChange::Job(lengths)));
    }
    script
}

fn spark_script(seed: u64, scale: f64) -> Vec<spark::SimSparkJob> {
    let mut rng = rng::stream(seed, "sharing-spark");
    let mut script = Vec::new();
    let mut at = Duration::ZERO;
    while at < LOAD {
        if at.as_secs() / SPARK_BURST.as_secs() % 2 == 1 {
            let share = rng::exponential(&mut rng, Duration::from_secs(1)).as_secs_f64();
            let tasks = 0..count(share * SPARK_SIZE.0 * scale).max(1);
            script.push(spark::SimSparkJob {
                at: Timestamp::ZERO + at,
                tasks: tasks
                    .map(|_| rng::exponential(&mut rng, SPARK_TASK_MEAN))
                    .collect(),
                executors_max: count(SPARK_SIZE.1 * scale).max(1),
                mem_mib: needs().mem().whole(),
                dies: false,
            });
        }
        at += rng::exponential(&mut rng, SPARK_GAP);
    }
    script
}

fn service_script(scale: f64) -> Vec<(Timestamp, DemandChange)> {
    let steps = LOAD.as_secs() / SCALING_INTERVAL.as_secs();
    (0..steps)
        .map(|step| {
            let at = Duration::from_secs(step * SCALING_INTERVAL.as_secs());
            let angle = at.as_secs_f64() / DAY.as_secs_f64() * std::f64::consts::TAU;
            let wanted = (INSTANCES.0 + INSTANCES.1 * angle.sin()) * scale;
            (
                Timestamp::ZERO + at,
                DemandChange::Instances(count(wanted).max(1)),
            )
        })
        .collect()
}

fn run(
    seed: u64,
    agents: usize,
    frameworks: Vec<(&str, FrameworkActor)>,
) -> Result<SimWorld, SimulationError> {
    let machine = Resources::cpus_mem(Fixed::units(MACHINE_CPUS), Fixed::units(MACHINE_MEM));
    let mut world = SimWorld::new(WorldSetup {
        masters: 1,
        election_timeout: Duration::from_secs(12),
        seed,
        machines: vec![machine; agents],
        frameworks: frameworks
            .into_iter()
            .map(|(name, actor)| FrameworkSlot::own_role(name, actor))
            .collect::<Result<_, _>>()?,
        module: AllocatorSetup::default(),
        offer_timeout: None,
        delay: (Duration::from_micros(200), Duration::from_millis(2)),
        trace: TraceDepth::None,
        bug: InjectedBug::None,
        checked: false,
        real_agents: false,
    })?;
    world.sample_every(SAMPLE_INTERVAL);
    let mut end = Timestamp::ZERO + LOAD;
    world.run_until(end)?;
    while !world.batch_is_done() && end < Timestamp::ZERO + TIME_LIMIT {
        end = end + SCALING_INTERVAL;
        world.run_until(end)?;
    }
    Ok(world)
}

impl SharingOutcome {
    /// Combines the results of the partitions of one configuration.
    fn of(worlds: &[SimWorld], agents: usize) -> Self {
        let cores = size(agents) * size(usize::try_from(MACHINE_CPUS).unwrap_or(1));
        let mut outcome = Self {
            utilisation: Vec::new(),
            utilisation_mean: 0.0,
            utilisation_when_short: 0.0,
            job_seconds: Vec::new(),
            spark_seconds: Vec::new(),
            jobs_unfinished: 0,
            makespan: Timestamp::ZERO,
            scale_up_seconds: Vec::new(),
            instances_missing: 0.0,
            steps: worlds.iter().map(|w| w.trace.steps()).sum(),
        };
        let mut utilisation: BTreeMap<Timestamp, f64> = BTreeMap::new();
        let mut waiting: BTreeMap<Timestamp, usize> = BTreeMap::new();
        let (mut wanted, mut missing) = (0, 0);
        for world in worlds {
            for sample in &world.samples {
                *utilisation.entry(sample.at).or_default() += sample.in_use.cpus().as_f64() / cores;
                *waiting.entry(sample.at).or_default() += sample.waiting;
                if sample.at <= Timestamp::ZERO + LOAD {
                    for (desired, running) in &sample.instances {
                        wanted += desired;
                        missing += desired.saturating_sub(*running);
                    }
                }
            }
            for actor in world.actors() {
                for job in actor.jobs() {
                    match job.done {
                        Some(done) => {
                            let took = done.since(job.submitted).as_secs_f64();
                            outcome.job_seconds.push(took);
                            outcome.makespan = outcome.makespan.max(done);
                        }
                        None => outcome.jobs_unfinished += 1,
                    }
                }
                let waits = actor.waits().iter().map(Duration::as_secs_f64);
                outcome.scale_up_seconds.extend(waits);
            }
        }
        for spark in worlds.iter().filter_map(SimWorld::spark) {
            outcome.jobs_unfinished += spark.n_unfinished();
            for (submitted, done) in &spark.done {
                outcome
                    .spark_seconds
                    .push(done.since(*submitted).as_secs_f64());
                outcome.makespan = outcome.makespan.max(*done);
            }
        }
        outcome.spark_seconds.sort_by(f64::total_cmp);
        outcome.job_seconds.sort_by(f64::total_cmp);
        outcome.scale_up_seconds.sort_by(f64::total_cmp);
        outcome.instances_missing = size(missing) / size(wanted).max(1.0);
        let loaded: Vec<f64> = utilisation
            .range(..=Timestamp::ZERO + LOAD)
            .map(|(_, part)| *part)
            .collect();
        outcome.utilisation_mean = mean(&loaded);
        let short: Vec<f64> = utilisation
            .range(..=Timestamp::ZERO + LOAD)
            .filter(|(at, _)| waiting.get(at).is_some_and(|n| *n > 0))
            .map(|(_, part)| *part)
            .collect();
        outcome.utilisation_when_short = mean(&short);
        // Partitions end at different times, and the sum is valid only where all were sampled.
        let ends = worlds.iter().filter_map(|w| Some(w.samples.last()?.at));
        let common = ends.min().unwrap_or(Timestamp::ZERO);
        utilisation.retain(|at, _| *at <= common);
        outcome.utilisation = utilisation.into_iter().collect();
        outcome
    }
}

/// The arithmetic mean, or 0 for no values.
fn mean(values: &[f64]) -> f64 {
    if values.is_empty() {
        return 0.0;
    }
    values.iter().sum::<f64>() / size(values.len())
}

/// The quantile of ascending values, or 0 for no values.
pub(crate) fn quantile(ascending: &[f64], part: f64) -> f64 {
    let last = ascending.len().saturating_sub(1);
    let index = count(size(last) * part).min(last);
    ascending.get(index).copied().unwrap_or(0.0)
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::SharingOutcome as Outcome;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_of_a_few_values_are_values() {
        assert!((quantile(&[1.0, 2.0, 3.0], 0.5) - 2.0).abs() < 1e-9);
        assert!((quantile(&[1.0, 2.0, 3.0], 1.0) - 3.0).abs() < 1e-9);
        assert!(quantile(&[], 0.5).abs() < 1e-9);
    }

    #[test]
    fn each_load_fits_its_third_on_average() {
        let third = 4000.0 / 3.0;
        let script = batch_script(1, 1.0);
        let work: f64 = script
            .iter()
            .map(|(_, demand)| match demand {
                DemandChange::Job(tasks) => tasks.iter().map(Duration::as_secs_f64).sum(),
                DemandChange::Instances(_) => 0.0,
            })
            .sum();
        let batch = work / LOAD.as_secs_f64();
        assert!(batch > 0.5 * third && batch < 0.9 * third, "{batch}");
        assert!(INSTANCES.0 + INSTANCES.1 < third);
        let work: Duration = spark_script(1, 1.0).iter().flat_map(|job| &job.tasks).sum();
        let spark = work.div_duration_f64(LOAD);
        assert!(spark > 0.4 * third && spark < 0.9 * third, "{spark}");
    }
}
