//! Runs one seed, from an empty cluster to a settled one.

use allotment_types::Timestamp;

use super::cluster_setup;
use super::faults::SimFault;
use super::faults::plan::RunPlan;
use super::module::AllocatorSetup;
use super::report::{InvariantViolation, SeedReport};
use super::scenario::Scenario;
use super::world::{SimWorld, WorldSetup};

/// Simulates one seed. The same seed and scenario give the same report, byte for byte.
pub fn run_seed(seed: u64, scenario: &Scenario) -> SeedReport {
    run_plan(seed, scenario, &RunPlan::drawn(seed, scenario))
}

/// Simulates the given plan.
pub(crate) fn run_plan(seed: u64, scenario: &Scenario, plan: &RunPlan) -> SeedReport {
    let world = cluster_setup::framework_slots(seed, scenario, plan).and_then(|frameworks| {
        SimWorld::new(WorldSetup {
            seed,
            masters: scenario.masters,
            election_timeout: cluster_setup::election_timeout(seed),
            machines: cluster_setup::machines(seed, plan),
            frameworks,
            module: AllocatorSetup::default(),
            offer_timeout: None,
            delay: scenario.delay,
            trace: scenario.trace,
            bug: scenario.bug,
            checked: true,
            real_agents: true,
        })
    });
    let mut world = match world {
        Ok(world) => world,
        Err(error) => return SeedReport::not_started(seed, error.to_string()),
    };
    for (at, fault) in &plan.faults {
        if let SimFault::Upgrade(node) = fault {
            world.start_on_older_version(*node);
        }
        world.schedule(*at, *fault);
    }
    let end = Timestamp::ZERO + scenario.busy + scenario.settle;
    let outcome = world.run_until(end).and_then(|()| world.check_settled());
    let violation = outcome.err().map(|invariant| InvariantViolation {
        seed,
        step: world.trace.steps(),
        at: world.now(),
        invariant: invariant.description,
        cluster: plan.to_string(),
        faults: world.trace.faults().to_vec(),
        tail: world.trace.tail(),
        shrunk: false,
    });
    SeedReport {
        seed,
        steps: world.trace.steps(),
        ended_at: world.now(),
        digest: world.trace.digest(),
        tasks_started: world.task_checks.started,
        tasks_ended: world.task_checks.ended,
        tasks_per_framework: world.task_checks.started_per_framework(),
        faults: world.faults,
        violation,
        trace: world.trace.into_full(),
    }
}

/// The combined results of a range of seeds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeedRangeSummary {
    /// Seeds that were run.
    pub seeds: u64,
    /// Seeds that broke an invariant, in order; empty when all were clean.
    pub broken: Vec<InvariantViolation>,
    /// The total number of simulated events.
    pub steps: u64,
    /// The total number of started tasks.
    pub tasks_started: u64,
    /// The total number of injected faults.
    pub faults: u64,
}

/// Runs every seed in a range, and passes each report to the callback so that it can show progress.
pub fn run_seeds(
    seeds: std::ops::Range<u64>,
    scenario: &Scenario,
    mut on_report: impl FnMut(&SeedReport),
) -> SeedRangeSummary {
    let mut summary = SeedRangeSummary::default();
    for seed in seeds {
        let report = run_seed(seed, scenario);
        on_report(&report);
        summary.seeds += 1;
        summary.steps += report.steps;
        summary.tasks_started += report.tasks_started;
        summary.faults += report.faults;
        summary.broken.extend(report.violation);
    }
    summary
}
