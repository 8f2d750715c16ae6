//! Frameworks that always want more, with tasks of different sizes. Measures whether each reaches
//! its fair share, and how much capacity is left idle to achieve that.
//!
//! The first framework of a mix fills the cluster before the others arrive. This is the worst
//! start: resources become free only as its tasks end.

use std::time::Duration;

use allotment_allocator::AllocatorSettings;
use allotment_types::Timestamp;

use super::behaviours::{BehaviourKind, FrameworkBehaviour};
use super::simulation::FairnessSimulation;
use super::{DemandReporting, SAMPLE_INTERVAL};
use crate::error::SimulationError;
use crate::rng;

/// When the other frameworks arrive.
const ARRIVAL: Duration = Duration::from_secs(60);
/// The time after the arrival by which shares should be fair.
const SETTLED: Duration = Duration::from_secs(600);
/// How long the experiment continues after the arrival.
const DURATION: Duration = Duration::from_secs(3600);

/// One framework of a mix.
#[derive(Debug, Clone, Copy)]
struct MixMember {
    name: &'static str,
    /// Cores and MiB of memory of one task.
    task: (u64, u64),
    secs: u64,
    weight: u64,
    /// Its fair share of the cluster, in percent.
    fair: f64,
    kind: BehaviourKind,
}

const fn member(name: &'static str, cpus: u64, fair: f64) -> MixMember {
    MixMember {
        name,
        task: (cpus, cpus * 2048),
        secs: 240,
        weight: 1,
        fair,
        kind: BehaviourKind::Greedy,
    }
}

/// Frameworks that share one cluster.
#[derive(Debug, Clone, Copy)]
pub struct Mix {
    /// The name of the mix.
    pub name: &'static str,
    members: &'static [MixMember],
}

/// All mixes. Machines have 16 cores.
pub const MIXES: &[Mix] = &[
    Mix {
        name: "1, 2 cores",
        members: &[member("a", 1, 50.0), member("b", 2, 50.0)],
    },
    Mix {
        name: "1, 4",
        members: &[member("a", 1, 50.0), member("b", 4, 50.0)],
    },
    Mix {
        name: "1, 8",
        members: &[member("a", 1, 50.0), member("b", 8, 50.0)],
    },
    Mix {
        name: "1, 16: whole machines",
        members: &[member("a", 1, 50.0), member("b", 16, 50.0)],
    },
    Mix {
        name: "1, 2, 8",
        members: &[
            member("a", 1, 33.3),
            member("b", 2, 33.3),
            member("c", 8, 33.3),
        ],
    },
    Mix {
        name: "1, 4, weights 1 : 3",
        members: &[
            member("a", 1, 25.0),
            MixMember {
                weight: 3,
                ..member("b", 4, 75.0)
            },
        ],
    },
    Mix {
        name: "cores against memory",
        members: &[
            MixMember {
                task: (2, 2048),
                ..member("a", 2, 66.7)
            },
            MixMember {
                task: (1, 8192),
                ..member("b", 1, 66.7)
            },
        ],
    },
    Mix {
        name: "1, and 8 on a fifth",
        members: &[
            member("a", 1, 80.0),
            MixMember {
                kind: BehaviourKind::Picky,
                ..member("b", 8, 20.0)
            },
        ],
    },
];

/// The results of a mix.
#[derive(Debug, Clone, PartialEq)]
pub struct MixReport {
    /// The name of the mix.
    pub name: &'static str,
    /// For each framework, its fair share and its mean share from ten minutes after the last
    /// arrival, in percent.
    pub shares: Vec<(f64, f64)>,
    /// The largest deviation from a fair share in the eleventh minute, in percentage points.
    pub max_deviation: f64,
    /// The utilization of the most used resource while frameworks waited, in percent: over the
    /// hour, and in its first ten minutes.
    pub used: (f64, f64),
    /// The longest wait of a framework whose next task would have fitted.
    pub longest_wait: Duration,
}

/// Simulates a mix for an hour after the last arrival, on machines of 16 cores and 64 GiB. The same
/// arguments give the same report.
///
/// # Errors
/// Fails with a message if an ID is invalid.
pub fn mix_experiment(
    seed: u64,
    n_agents: usize,
    mix: &Mix,
    reporting: DemandReporting,
    settings: AllocatorSettings,
) -> Result<MixReport, SimulationError> {
    let members = mix.members.iter().enumerate();
    let behaviours = members.map(|(n, member)| {
        let rng = rng::stream(seed, member.name);
        let mut behaviour = FrameworkBehaviour::new(rng, member.kind, member.task, member.secs);
        behaviour.weight = member.weight;
        behaviour.arrives = if n == 0 { Duration::ZERO } else { ARRIVAL };
        (member.name, behaviour)
    });
    let simulation = FairnessSimulation::new(behaviours.collect(), n_agents, reporting, settings);
    let mut simulation = simulation?;
    let begin = Timestamp::ZERO + ARRIVAL;
    simulation.run_until(begin);
    let mut samples = Vec::new();
    while simulation.now < begin + DURATION {
        simulation.run_until(simulation.now + SAMPLE_INTERVAL);
        samples.push((
            simulation.now.since(begin),
            simulation.shares(),
            simulation.used(),
        ));
    }
    let settled = samples.iter().filter(|(at, _, _)| *at >= SETTLED);
    let minute = settled.clone().take(6);
    let share = |n: usize, shares: &Vec<f64>| shares.get(n).copied().unwrap_or(0.0) * 100.0;
    let shares = mix.members.iter().enumerate();
    let off = shares.clone().map(|(n, member)| {
        let now = mean(minute.clone().map(|(_, shares, _)| share(n, shares)));
        (now - member.fair).abs()
    });
    let early = samples.iter().filter(|(at, _, _)| *at < SETTLED);
    let waited = simulation
        .frameworks
        .values()
        .map(|f| f.result.longest_wait);
    Ok(MixReport {
        name: mix.name,
        max_deviation: off.fold(0.0, f64::max),
        shares: shares
            .map(|(n, member)| {
                let of_it = settled.clone().map(|(_, shares, _)| share(n, shares));
                (member.fair, mean(of_it))
            })
            .collect(),
        used: (
            mean(samples.iter().map(|(_, _, used)| used * 100.0)),
            mean(early.map(|(_, _, used)| used * 100.0)),
        ),
        longest_wait: waited.max().unwrap_or_default(),
    })
}

fn mean(values: impl Iterator<Item = f64>) -> f64 {
    let (mut sum, mut n) = (0.0, 0.0);
    for value in values {
        sum += value;
        n += 1.0;
    }
    if n > 0.0 { sum / n } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn played(name: &str, reporting: DemandReporting, settings: AllocatorSettings) -> MixReport {
        let mix = MIXES.iter().find(|mix| mix.name == name);
        let mix = mix.expect("there is such a mix");
        mix_experiment(1, 20, mix, reporting, settings).expect("ids are valid")
    }

    #[test]
    #[ignore = "slow"]
    fn greedy_frameworks_reach_a_fair_share_for_any_task_size() {
        for name in ["1, 2 cores", "1, 4", "1, 8", "1, 4, weights 1 : 3"] {
            for reporting in [DemandReporting::Pending, DemandReporting::Demands] {
                let report = played(name, reporting, AllocatorSettings::default());
                assert!(report.max_deviation <= 3.0, "{reporting:?} {report:?}");
                assert!(report.used.0 >= 97.0, "{reporting:?} {report:?}");
            }
        }
    }

    #[test]
    fn declining_frameworks_approach_a_fair_share_only_if_resources_are_held() {
        let report = played(
            "1, 4",
            DemandReporting::Declines,
            AllocatorSettings::default(),
        );
        assert!(report.max_deviation <= 5.0, "{report:?}");
        let nothing_kept = AllocatorSettings {
            kept_percent: 0,
            ..AllocatorSettings::default()
        };
        let report = played("1, 4", DemandReporting::Declines, nothing_kept);
        assert!(report.max_deviation >= 40.0, "{report:?}");
    }
}
