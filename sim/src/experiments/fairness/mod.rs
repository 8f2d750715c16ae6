//! Measures shares and waiting times over hours. Runs only the allocation module, on virtual time,
//! with frameworks that behave very differently.
//!
//! - *greedy*: always wants more, and accepts whatever it is offered.
//! - *picky*: always wants more, but only halves of machines in one rack.
//! - *bursty*: wants a lot for some minutes, then nothing, and declines in between.
//! - *idle*: wants nothing and never reports that; it declines, as real frameworks do.
//!
//! No framework suppresses offers. Frameworks report nothing about their demand, like those written
//! for Mesos, so that the module sees only declines; or they report their pending tasks; or they
//! state their demand. A framework *waits* while its next task would fit into the unused resources
//! of some machine (whether free or offered to another framework) and it holds no offer that fits.

mod behaviours;
mod mixes;
mod plot;
mod simulation;

use std::time::Duration;

use allotment_allocator::AllocatorSettings;
use allotment_types::Timestamp;

use behaviours::FrameworkBehaviour;
use simulation::FairnessSimulation;

use crate::error::SimulationError;

pub use mixes::{MIXES, Mix, MixReport, mix_experiment};

/// The interval at which shares are sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The time that a framework takes to answer an offer.
const ANSWER_DELAY: Duration = Duration::from_millis(100);
/// Mesos' default filter duration for declined resources.
const REFUSE_DURATION: Duration = Duration::from_secs(5);

/// How frameworks report their demand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DemandReporting {
    /// They only decline what they do not want.
    Declines,
    /// They state a demand whenever it changes, and picky ones also a constraint. They are offered
    /// exactly that, and no fragments.
    Demands,
    /// They report their pending tasks, and picky ones also a constraint. They are offered whatever
    /// their share allows.
    Pending,
}

/// The results of one framework.
#[derive(Debug, Clone, PartialEq)]
pub struct FrameworkFairnessResult {
    /// The framework's name, which indicates its behaviour.
    pub name: String,
    /// The longest wait.
    pub longest_wait: Duration,
    /// The mean dominant share over time.
    pub share_mean: f64,
    /// The number of offers received.
    pub offers: u64,
    /// The number of offers declined entirely.
    pub declined: u64,
    /// The number of tasks run.
    pub tasks: u64,
}

/// The results of a fairness experiment.
#[derive(Debug, Clone, PartialEq)]
pub struct FairnessReport {
    /// The root seed.
    pub seed: u64,
    /// The number of machines.
    pub agents: usize,
    /// The simulated duration.
    pub duration: Duration,
    /// The sample times, each with the dominant share of every framework.
    pub shares: Vec<(Timestamp, Vec<f64>)>,
    /// The results of each framework.
    pub frameworks: Vec<FrameworkFairnessResult>,
    /// The number of allocation rounds.
    pub rounds: u64,
}

impl FairnessReport {
    /// The numbers as plain text.
    pub fn table(&self) -> String {
        let mut table = format!(
            "{:10} {:>10} {:>8} {:>8} {:>9} {:>12}\n",
            "framework", "mean share", "offers", "declined", "tasks", "longest wait"
        );
        for f in &self.frameworks {
            table += &format!(
                "{:10} {:>8.1} % {:>8} {:>8} {:>9} {:>10.1} s\n",
                f.name,
                f.share_mean * 100.0,
                f.offers,
                f.declined,
                f.tasks,
                f.longest_wait.as_secs_f64()
            );
        }
        table
    }

    /// Shares over time, as an SVG document.
    pub fn svg(&self) -> String {
        plot::svg(self)
    }
}

/// Simulates `lasting` of virtual time on `n_agents` machines of 16 cores and 64 GiB. The same
/// arguments give the same report.
///
/// # Errors
/// Fails with a message if an ID is invalid.
pub fn fairness_experiment(
    seed: u64,
    n_agents: usize,
    lasting: Duration,
    reporting: DemandReporting,
    settings: AllocatorSettings,
) -> Result<FairnessReport, SimulationError> {
    let simulation =
        FairnessSimulation::new(FrameworkBehaviour::all(seed), n_agents, reporting, settings);
    let mut simulation = simulation?;
    let mut shares = Vec::new();
    let mut sample_at = Timestamp::ZERO;
    while sample_at < Timestamp::ZERO + lasting {
        sample_at = sample_at + SAMPLE_INTERVAL;
        simulation.run_until(sample_at);
        shares.push((sample_at, simulation.shares()));
    }
    let samples = u32::try_from(shares.len()).map_or(1.0, f64::from).max(1.0);
    let mut results: Vec<FrameworkFairnessResult> = simulation
        .frameworks
        .into_values()
        .map(|f| f.result)
        .collect();
    for (n, results) in results.iter_mut().enumerate() {
        let of_it = shares.iter().filter_map(|(_, all)| all.get(n));
        results.share_mean = of_it.sum::<f64>() / samples;
    }
    Ok(FairnessReport {
        seed,
        agents: n_agents,
        duration: lasting,
        shares,
        frameworks: results,
        rounds: simulation.rounds,
    })
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{DemandReporting as Speech, FrameworkFairnessResult as Fared};

#[cfg(test)]
mod tests {
    use super::*;

    fn two_hours(reporting: DemandReporting) -> FairnessReport {
        let lasting = Duration::from_secs(2 * 3600);
        fairness_experiment(1, 20, lasting, reporting, AllocatorSettings::default())
            .expect("ids are valid")
    }

    #[test]
    #[ignore = "slow"]
    fn a_fitting_task_waits_no_longer_than_resources_are_held_for_others() {
        let bound = AllocatorSettings::default().hole_timeout;
        for reporting in [
            DemandReporting::Declines,
            DemandReporting::Demands,
            DemandReporting::Pending,
        ] {
            let report = two_hours(reporting);
            for results in &report.frameworks {
                assert!(results.longest_wait <= bound, "{}", report.table());
                let idle = results.name.starts_with("idle");
                assert_eq!(results.tasks == 0, idle, "{}", report.table());
            }
        }
    }

    #[test]
    fn a_framework_with_stated_demand_declines_only_late_offers() {
        let report = two_hours(DemandReporting::Demands);
        let sum =
            |of: fn(&FrameworkFairnessResult) -> u64| report.frameworks.iter().map(of).sum::<u64>();
        let (offers, declined) = (
            sum(|results| results.offers),
            sum(|results| results.declined),
        );
        assert!(declined * 100 <= offers, "{}", report.table());
        let plain = two_hours(DemandReporting::Declines);
        let declined: u64 = plain
            .frameworks
            .iter()
            .map(|results| results.declined)
            .sum();
        assert!(declined > offers, "{}", plain.table());
    }

    #[test]
    #[ignore = "slow"]
    fn skipping_fragments_costs_large_tasks_little() {
        let never_aside = AllocatorSettings {
            decline_patience: u32::MAX,
            ..AllocatorSettings::default()
        };
        let lasting = Duration::from_secs(2 * 3600);
        let without = fairness_experiment(1, 20, lasting, DemandReporting::Declines, never_aside)
            .expect("ids are valid");
        let with = two_hours(DemandReporting::Declines);
        let share = |report: &FairnessReport| {
            let mut results = report.frameworks.iter();
            let large = results.find(|results| results.name == "greedy-2");
            large.map_or(0.0, |results| results.share_mean)
        };
        let (with, without) = (share(&with), share(&without));
        assert!(with > 0.8 * without, "{with} with, {without} without");
    }

    #[test]
    fn the_same_seed_gives_the_same_report() {
        assert_eq!(
            two_hours(DemandReporting::Demands),
            two_hours(DemandReporting::Demands)
        );
    }
}
