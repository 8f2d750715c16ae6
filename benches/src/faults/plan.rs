//! The sequence of faults, as a pure function of a seed.

use std::fmt;
use std::time::Duration;

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClusterFaultKind {
    /// SIGKILL, and later a restart on the same directory.
    LeaderKilled,
    FollowerKilled,
    /// SIGSTOP. The leader resumes believing that it still leads.
    LeaderStopped,
    /// The leader can neither send nor receive.
    LeaderCutOff,
    /// The leader is cut off from the other masters only. Agents and frameworks still reach it.
    LeaderCutFromMasters,
    /// The leader can receive but not send.
    LeaderMute,
    /// The leader can send but not receive.
    LeaderDeaf,
    /// No master reaches another.
    MastersApart,
    /// A partition with the leader and half of the agents on one side, and all other hosts on the
    /// other.
    Split,
    /// The leader is cut off and reconnected in quick succession.
    Flapping,
    /// Packets are delayed, and some are lost or reordered.
    BadWeather,
    /// The leader can no longer write.
    LeaderDiskFull,
    AgentKilled,
    /// Agent, launcher and tasks are killed at once, as by a power cut.
    AgentPowerCut,
    AgentStopped,
    AgentCutOff,
    /// The agent can receive but not send.
    AgentMute,
    AgentDiskFull,
    /// The load generator disconnects without notice, and returns.
    FrameworkAway,
    FrameworkCutOff,
    ServicesKilled,
    BatchKilled,
    /// SIGKILL for every process of every component at once.
    AllKilled,
    /// Every component is stopped and restarted, one at a time.
    RollingRestart,
}

impl ClusterFaultKind {
    /// All kinds.
    const ALL: [Self; 24] = [
        Self::LeaderKilled,
        Self::FollowerKilled,
        Self::LeaderStopped,
        Self::LeaderCutOff,
        Self::LeaderCutFromMasters,
        Self::LeaderMute,
        Self::LeaderDeaf,
        Self::MastersApart,
        Self::Split,
        Self::Flapping,
        Self::BadWeather,
        Self::LeaderDiskFull,
        Self::AgentKilled,
        Self::AgentPowerCut,
        Self::AgentStopped,
        Self::AgentCutOff,
        Self::AgentMute,
        Self::AgentDiskFull,
        Self::FrameworkAway,
        Self::FrameworkCutOff,
        Self::ServicesKilled,
        Self::BatchKilled,
        Self::AllKilled,
        Self::RollingRestart,
    ];

    /// Its name on the command line.
    fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }

    /// Parses a kind's name.
    ///
    /// # Errors
    /// Fails with a message that lists all names.
    pub(super) fn parse(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == name);
        found.ok_or_else(|| {
            let all = Self::ALL.map(Self::name).join(", ");
            format!("{name:?} is not a valid fault; use one of {all}")
        })
    }
}

impl fmt::Display for ClusterFaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.name())
    }
}

/// One fault and its duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClusterFault {
    pub(super) kind: ClusterFaultKind,
    pub(super) duration: Duration,
}

/// The short run: one brief fault of every family.
pub(super) fn short() -> Vec<ClusterFault> {
    [
        (ClusterFaultKind::LeaderKilled, 2),
        (ClusterFaultKind::AgentCutOff, 4),
        (ClusterFaultKind::LeaderStopped, 4),
        (ClusterFaultKind::LeaderCutFromMasters, 4),
        (ClusterFaultKind::BadWeather, 4),
        (ClusterFaultKind::AgentKilled, 1),
        (ClusterFaultKind::FrameworkAway, 1),
        (ClusterFaultKind::LeaderDiskFull, 1),
        (ClusterFaultKind::AllKilled, 1),
    ]
    .map(|(kind, seconds)| ClusterFault {
        kind,
        duration: Duration::from_secs(seconds),
    })
    .into()
}

/// An endless sequence of rounds. Each has every fault, in random order and with random durations.
pub(super) fn endless_faults(seed: u64) -> impl Iterator<Item = ClusterFault> {
    let mut rng = fastrand::Rng::with_seed(seed);
    std::iter::from_fn(move || {
        let mut round = ClusterFaultKind::ALL;
        rng.shuffle(&mut round);
        let round = round.map(|kind| {
            let seconds = match kind {
                // The pause that the design guarantees to survive.
                ClusterFaultKind::LeaderStopped => 30,
                // Half of the time, longer than the agent timeout.
                ClusterFaultKind::AgentCutOff
                | ClusterFaultKind::AgentMute
                | ClusterFaultKind::AgentStopped => rng.choice([8, 30]).unwrap_or(8),
                _ => rng.u64(2..15),
            };
            ClusterFault {
                kind,
                duration: Duration::from_secs(seconds),
            }
        });
        Some(round)
    })
    .flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_determines_the_run_and_each_round_has_every_fault() {
        let n = ClusterFaultKind::ALL.len();
        let first: Vec<ClusterFault> = endless_faults(7).take(2 * n).collect();
        assert_eq!(first, endless_faults(7).take(2 * n).collect::<Vec<_>>());
        assert_ne!(first, endless_faults(8).take(2 * n).collect::<Vec<_>>());
        for round in first.chunks(n) {
            for kind in ClusterFaultKind::ALL {
                assert!(round.iter().any(|fault| fault.kind == kind), "{kind}");
            }
        }
    }

    #[test]
    fn every_fault_has_a_name_that_finds_it() {
        for kind in ClusterFaultKind::ALL {
            assert_eq!(ClusterFaultKind::parse(&kind.to_string()), Ok(kind));
        }
        let refused = ClusterFaultKind::parse("leader-cut").unwrap_err();
        assert!(refused.contains("leader-cut-off, "), "{refused}");
    }
}
