//! The cluster of a fault simulation: its machines, and frameworks of every kind with their users.

use std::time::Duration;

use allotment_framework_sdk::Config;
use allotment_types::{Fixed, Resources, Timestamp};
use fastrand::Rng;

use super::actors::agent_setup::machine_resources;
use super::actors::batch::BatchActor;
use super::actors::elastic::{DemandChange, ElasticFramework};
use super::actors::framework::FrameworkActor;
use super::actors::services::ServicesActor;
use super::actors::spark::{self, SparkActor};
use super::faults::plan::RunPlan;
use super::rng;
use super::scenario::Scenario;
use super::world::FrameworkSlot;
use crate::error::SimulationError;

/// The number of frameworks. The constants below are their indices.
pub(crate) const FRAMEWORKS: usize = 5;
/// The frameworks that persist their state and may crash and restart.
pub(crate) const DURABLE: [usize; 2] = [SERVICES, BATCH];
/// The framework that may leave permanently, which ends its tasks.
pub(crate) const TRANSIENT: usize = 4;
/// The elastic framework whose tasks run until they are killed.
pub(crate) const WEB: usize = 1;
const SERVICES: usize = 2;
pub(crate) const BATCH: usize = 3;

/// From this seed on, the Spark framework replaces the services framework and receives its faults.
pub const SPARK_SEEDS: u64 = 1_000_000_000;

/// The resources of each machine, with a random size for each.
pub(crate) fn machines(seed: u64, plan: &RunPlan) -> Vec<Resources> {
    let mut rng = rng::stream(seed, "machines");
    (0..plan.agents)
        .map(|_| machine_resources(rng.u64(2..=8)))
        .collect()
}

/// The default timeout for some seeds, and a longer one for most: an hour of ten heartbeats per
/// second costs more than the rest of the simulation.
pub(crate) fn election_timeout(seed: u64) -> Duration {
    let mut rng = rng::stream(seed, "election timeout");
    Duration::from_millis(if rng.u8(0..10) == 0 { 600 } else { 4800 })
}

/// The frameworks and their workloads. Those that the plan omits never subscribe.
pub(crate) fn framework_slots(
    seed: u64,
    scenario: &Scenario,
    plan: &RunPlan,
) -> Result<Vec<FrameworkSlot>, SimulationError> {
    let elastic = |actor| FrameworkActor::Elastic(Box::new(actor));
    let busy = scenario.busy;
    let store_backed = if seed < SPARK_SEEDS {
        let services = ServicesActor::new(seed, plan.scalings, busy, scenario.bug);
        ("services", FrameworkActor::Services(Box::new(services)))
    } else {
        let spark = SparkActor::new(seed, applications(seed, plan, busy), scenario.bug);
        (spark::NAME, FrameworkActor::Spark(Box::new(spark)))
    };
    let batch = BatchActor::new(seed, plan.jobs, busy, scenario.bug);
    let actors = [
        ("elastic-batch", elastic(jobs(seed, plan, busy))),
        ("elastic-web", elastic(instances(seed, plan, busy))),
        store_backed,
        ("batch", FrameworkActor::Batch(Box::new(batch))),
        ("passing", elastic(transient_framework(seed, busy))),
    ];
    let mut slots = Vec::new();
    for ((i, (name, actor)), present) in actors.into_iter().enumerate().zip(plan.frameworks) {
        let mut slot = FrameworkSlot::own_role(name, actor)?;
        slot.absent = !present;
        if i == TRANSIENT {
            // This framework uses the SDK's default settings.
            slot.failover_timeout = Config::default().failover_timeout;
        }
        slots.push(slot);
    }
    Ok(slots)
}

fn within(rng: &mut Rng, time: Duration) -> Timestamp {
    Timestamp::ZERO + rng::between(rng, Duration::ZERO, time)
}

fn jobs(seed: u64, plan: &RunPlan, busy: Duration) -> ElasticFramework {
    let mut rng = rng::stream(seed, "batch");
    let mut script: Vec<(Timestamp, DemandChange)> = (0..plan.jobs)
        .map(|_| {
            let at = within(&mut rng, busy);
            let tasks = (0..rng.usize(1..=20))
                .map(|_| rng::exponential(&mut rng, Duration::from_secs(20)))
                .collect();
            (at, DemandChange::Job(tasks))
        })
        .collect();
    script.sort_by_key(|(at, _)| *at);
    let needs = Resources::cpus_mem(Fixed::from_thousandths(700), Fixed::units(512));
    ElasticFramework::new("eb", needs, script)
}

fn applications(seed: u64, plan: &RunPlan, busy: Duration) -> Vec<spark::SimSparkJob> {
    let mut rng = rng::stream(seed, "applications");
    let (shortest, longest) = (Duration::from_secs(1), Duration::from_secs(90));
    let job = |_| spark::SimSparkJob {
        at: within(&mut rng, busy),
        tasks: (0..rng.usize(1..=30))
            .map(|_| rng::between(&mut rng, shortest, longest))
            .collect(),
        executors_max: rng.usize(4..=12),
        mem_mib: 1024 * rng.u64(1..=2),
        dies: rng.u8(0..5) == 0,
    };
    (0..plan.scalings).map(job).collect()
}

fn instances(seed: u64, plan: &RunPlan, busy: Duration) -> ElasticFramework {
    let mut rng = rng::stream(seed, "web");
    let mut script: Vec<(Timestamp, DemandChange)> = (0..plan.scalings)
        .map(|_| {
            let at = within(&mut rng, busy);
            // Fits the smallest cluster if nothing else runs.
            (at, DemandChange::Instances(rng.usize(0..=plan.agents * 2)))
        })
        .collect();
    script.sort_by_key(|(at, _)| *at);
    let needs = Resources::cpus_mem(Fixed::from_thousandths(500), Fixed::units(1024));
    ElasticFramework::new("ew", needs, script)
}

/// A framework with a few instances that run indefinitely, small enough to fit beside the others.
fn transient_framework(seed: u64, busy: Duration) -> ElasticFramework {
    let mut rng = rng::stream(seed, "passing");
    let at = within(&mut rng, busy / 4);
    let script = vec![(at, DemandChange::Instances(rng.usize(1..=3)))];
    let needs = Resources::cpus_mem(Fixed::from_thousandths(100), Fixed::units(64));
    ElasticFramework::new("ep", needs, script)
}
