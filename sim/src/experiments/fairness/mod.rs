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

mod manners;
mod mixes;
mod play;
mod plot;

use std::time::Duration;

use allotment_allocator::Settings;
use allotment_types::Timestamp;

use manners::Manner;
use play::Play;

use crate::error::SimulationError;

pub use mixes::{MIXES, Mix, MixReport, mix_experiment};

/// The interval at which shares are sampled.
const SAMPLE: Duration = Duration::from_secs(10);
/// The time that a framework takes to answer an offer.
const ANSWER: Duration = Duration::from_millis(100);
/// Mesos' default filter duration for declined resources.
const REFUSE: Duration = Duration::from_secs(5);

/// How frameworks report their demand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Speech {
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
pub struct Fared {
    /// The framework's name, which indicates its behaviour.
    pub name: String,
    /// The longest wait.
    pub waited_most: Duration,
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
    pub lasted: Duration,
    /// The sample times, each with the dominant share of every framework.
    pub shares: Vec<(Timestamp, Vec<f64>)>,
    /// The results of each framework.
    pub fared: Vec<Fared>,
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
        for f in &self.fared {
            table += &format!(
                "{:10} {:>8.1} % {:>8} {:>8} {:>9} {:>10.1} s\n",
                f.name,
                f.share_mean * 100.0,
                f.offers,
                f.declined,
                f.tasks,
                f.waited_most.as_secs_f64()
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
    speech: Speech,
    settings: Settings,
) -> Result<FairnessReport, SimulationError> {
    let play = Play::new(Manner::all(seed), n_agents, speech, settings);
    let mut play = play?;
    let mut shares = Vec::new();
    let mut look = Timestamp::ZERO;
    while look < Timestamp::ZERO + lasting {
        look = look + SAMPLE;
        play.run_until(look);
        shares.push((look, play.shares()));
    }
    let samples = u32::try_from(shares.len()).map_or(1.0, f64::from).max(1.0);
    let mut fared: Vec<Fared> = play.frameworks.into_values().map(|f| f.fared).collect();
    for (n, fared) in fared.iter_mut().enumerate() {
        let of_it = shares.iter().filter_map(|(_, all)| all.get(n));
        fared.share_mean = of_it.sum::<f64>() / samples;
    }
    Ok(FairnessReport {
        seed,
        agents: n_agents,
        lasted: lasting,
        shares,
        fared,
        rounds: play.rounds,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_hours(speech: Speech) -> FairnessReport {
        let lasting = Duration::from_secs(2 * 3600);
        fairness_experiment(1, 20, lasting, speech, Settings::default()).expect("ids are valid")
    }

    #[test]
    #[ignore = "slow"]
    fn nobody_whose_task_fits_waits_longer_than_something_is_kept_for_others() {
        let bound = Settings::default().hole_timeout;
        for speech in [Speech::Declines, Speech::Demands, Speech::Pending] {
            let report = two_hours(speech);
            for fared in &report.fared {
                assert!(fared.waited_most <= bound, "{}", report.table());
                let idle = fared.name.starts_with("idle");
                assert_eq!(fared.tasks == 0, idle, "{}", report.table());
            }
        }
    }

    #[test]
    fn who_states_a_demand_declines_only_what_came_too_late() {
        let report = two_hours(Speech::Demands);
        let sum = |of: fn(&Fared) -> u64| report.fared.iter().map(of).sum::<u64>();
        let (offers, declined) = (sum(|fared| fared.offers), sum(|fared| fared.declined));
        assert!(declined * 100 <= offers, "{}", report.table());
        let plain = two_hours(Speech::Declines);
        let declined: u64 = plain.fared.iter().map(|fared| fared.declined).sum();
        assert!(declined > offers, "{}", plain.table());
    }

    #[test]
    #[ignore = "slow"]
    fn stepping_aside_from_fragments_costs_large_tasks_little() {
        let never_aside = Settings {
            decline_patience: u32::MAX,
            ..Settings::default()
        };
        let lasting = Duration::from_secs(2 * 3600);
        let without = fairness_experiment(1, 20, lasting, Speech::Declines, never_aside)
            .expect("ids are valid");
        let with = two_hours(Speech::Declines);
        let share = |report: &FairnessReport| {
            let mut fared = report.fared.iter();
            let large = fared.find(|fared| fared.name == "greedy-2");
            large.map_or(0.0, |fared| fared.share_mean)
        };
        let (with, without) = (share(&with), share(&without));
        assert!(with > 0.8 * without, "{with} with, {without} without");
    }

    #[test]
    fn the_same_seed_gives_the_same_report() {
        assert_eq!(two_hours(Speech::Demands), two_hours(Speech::Demands));
    }
}
