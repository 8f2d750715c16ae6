//! Decides what happens to each packet. Pure, with its own random generator.

use std::collections::BTreeSet;
use std::time::Duration;

/// A host's index in the network.
pub(super) type HostId = usize;

/// The action to take on one packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PacketVerdict {
    /// Drop it silently.
    Lose,
    /// Deliver it now.
    Pass,
    /// Deliver it later.
    Delay(Duration),
}

/// The impairment of every link.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct LinkImpairment {
    /// The fraction of packets that are lost.
    pub(super) loss: f64,
    /// The minimum delay of every packet.
    pub(super) latency: Duration,
    /// The maximum additional delay, which also reorders packets.
    pub(super) jitter: Duration,
}

/// The state of the network.
#[derive(Debug)]
pub(super) struct PacketRules {
    /// The directed links, as (from, to), that drop everything.
    cut: BTreeSet<(HostId, HostId)>,
    impairment: LinkImpairment,
    rng: fastrand::Rng,
}

impl PacketRules {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            cut: BTreeSet::new(),
            impairment: LinkImpairment::default(),
            rng: fastrand::Rng::with_seed(seed),
        }
    }

    /// Drops everything that any of `from` sends to any of `to`. The reverse direction stays open.
    pub(super) fn cut(&mut self, from: &[HostId], to: &[HostId]) {
        for from in from {
            self.cut.extend(to.iter().map(|to| (*from, *to)));
        }
    }

    pub(super) fn set_impairment(&mut self, impairment: LinkImpairment) {
        self.impairment = impairment;
    }

    /// Removes all cuts and impairments.
    pub(super) fn heal(&mut self) {
        self.cut.clear();
        self.impairment = LinkImpairment::default();
    }

    pub(super) fn judge(&mut self, from: HostId, to: HostId) -> PacketVerdict {
        if self.cut.contains(&(from, to)) {
            return PacketVerdict::Lose;
        }
        if self.impairment == LinkImpairment::default() {
            return PacketVerdict::Pass;
        }
        if self.rng.f64() < self.impairment.loss {
            return PacketVerdict::Lose;
        }
        PacketVerdict::Delay(
            self.impairment.latency + self.impairment.jitter.mul_f64(self.rng.f64()),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_drops_everything_in_one_direction_only() {
        let mut rules = PacketRules::new(1);
        rules.cut(&[1], &[2, 3]);
        assert_eq!(rules.judge(1, 2), PacketVerdict::Lose);
        assert_eq!(rules.judge(1, 3), PacketVerdict::Lose);
        assert_eq!(rules.judge(2, 1), PacketVerdict::Pass);
        rules.heal();
        assert_eq!(rules.judge(1, 2), PacketVerdict::Pass);
    }

    #[test]
    fn impairment_drops_its_fraction_and_delays_the_rest() {
        let mut rules = PacketRules::new(1);
        let (latency, jitter) = (Duration::from_millis(20), Duration::from_millis(10));
        rules.set_impairment(LinkImpairment {
            loss: 0.1,
            latency,
            jitter,
        });
        let verdicts: Vec<_> = (0..1000).map(|_| rules.judge(0, 1)).collect();
        let lost = verdicts
            .iter()
            .filter(|v| **v == PacketVerdict::Lose)
            .count();
        assert!((50..200).contains(&lost), "{lost}");
        let in_time = |v: &PacketVerdict| match v {
            PacketVerdict::Delay(delay) => (latency..=latency + jitter).contains(delay),
            PacketVerdict::Lose => true,
            PacketVerdict::Pass => false,
        };
        assert!(verdicts.iter().all(in_time));
    }
}
