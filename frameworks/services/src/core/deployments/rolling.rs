//! Decides how far a rolling restart may proceed now.
//!
//! Marathon fixes its numbers when a restart begins. Here they are derived from the running
//! instances each time, so a restart continues after a failover and copes with instances that die
//! during it.

use crate::core::app::UpgradeStrategy;

/// The instance counts of an app that is being restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RestartCounts {
    /// Running and healthy, of the old configuration.
    pub old_ready: u32,
    /// Launched, neither ready nor being killed, of the old configuration.
    pub old_unready: u32,
    /// Running and healthy, of the new configuration.
    pub new_ready: u32,
    /// All instances of the new configuration: waiting or launched, ready or not.
    pub new_all: u32,
    /// Being killed, of any configuration. They still hold resources.
    pub dying: u32,
}

/// The next actions of a rolling restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RestartActions {
    /// Old instances to kill that are not ready.
    pub kill_unready: u32,
    /// Old instances to kill that are ready.
    pub kill_ready: u32,
    /// New instances to add.
    pub launch: u32,
    /// Surplus new instances to stop.
    pub stop_surplus: u32,
}

/// Decides the next moves towards `target` instances of the new configuration.
///
/// No kill of a ready instance takes the app below `minimumHealthCapacity`.
pub fn next_actions(
    strategy: &UpgradeStrategy,
    target: u32,
    counts: RestartCounts,
) -> RestartActions {
    let healthy_min = strategy.healthy_min(target);
    let mut capacity = strategy.capacity_max(target);
    let ready = counts.old_ready + counts.new_ready;
    // If neither extra capacity nor reduced health is allowed, no progress is possible. As in
    // Marathon, one more instance may then run temporarily.
    if capacity == healthy_min && ready >= healthy_min {
        capacity += 1;
    }
    let n_total = counts.old_ready + counts.old_unready + counts.new_all + counts.dying;
    let missing = target.saturating_sub(counts.new_all);
    let launch = missing.min(capacity.saturating_sub(n_total));
    let spare = ready.saturating_sub(healthy_min);
    let (kill_unready, kill_ready) = if spare > 0 {
        (counts.old_unready, spare.min(counts.old_ready))
    } else if counts.new_all >= target && counts.new_ready >= target {
        (counts.old_unready, 0)
    } else {
        // Too few instances are healthy to kill any. Unready old instances are killed only where a
        // new one needs the room, because they may still recover.
        let room_wanted = missing.saturating_sub(launch).saturating_sub(counts.dying);
        (counts.old_unready.min(room_wanted), 0)
    };
    RestartActions {
        kill_unready,
        kill_ready,
        launch,
        stop_surplus: counts.new_all.saturating_sub(target),
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{RestartActions as Moves, RestartCounts as Census, next_actions as moves};

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn strategy(min: f64, over: f64) -> UpgradeStrategy {
        UpgradeStrategy {
            minimum_health_capacity: min,
            maximum_over_capacity: over,
        }
    }

    /// Simulates a restart in which every action succeeds, in random order. Returns the minimum
    /// number of ready instances and the maximum number of launched ones.
    fn simulate(
        strategy: UpgradeStrategy,
        before: u32,
        unready: u32,
        target: u32,
        chances: &[u8],
    ) -> Option<(u32, u32)> {
        let mut c = RestartCounts {
            old_ready: before - unready,
            old_unready: unready,
            ..RestartCounts::default()
        };
        let (mut fewest, mut most) = (c.old_ready, before);
        let mut chances = chances.iter().copied().cycle();
        for _ in 0..20_000 {
            let m = next_actions(&strategy, target, c);
            c.old_ready -= m.kill_ready;
            c.old_unready -= m.kill_unready;
            c.dying += m.kill_ready + m.kill_unready;
            c.new_all += m.launch;
            fewest = fewest.min(c.old_ready + c.new_ready);
            most = most.max(c.old_ready + c.old_unready + c.new_all + c.dying);
            if c.old_ready + c.old_unready + c.dying == 0 && c.new_ready == target {
                return Some((fewest, most));
            }
            match chances.next().unwrap_or(0) % 2 {
                0 if c.dying > 0 => c.dying -= 1,
                _ if c.new_ready < c.new_all => c.new_ready += 1,
                _ if c.dying > 0 => c.dying -= 1,
                _ => {}
            }
        }
        None
    }

    proptest! {
        #[test]
        fn a_restart_ends_and_keeps_minimum_health_and_maximum_capacity(
            min in 0.0_f64..=1.0,
            over in 0.0_f64..=1.0,
            edges in 0_u8..4,
            before in 0_u32..12,
            sick in 0_u32..12,
            target in 0_u32..12,
            chances in prop::collection::vec(any::<u8>(), 1..40),
        ) {
            let min = if edges & 1 == 1 { min.round() } else { min };
            let over = if edges & 2 == 2 { over.round() } else { over };
            let sick = sick.min(before);
            let strategy = strategy(min, over);
            let played = simulate(strategy, before, sick, target, &chances);
            prop_assert!(played.is_some(), "the restart never ends");
            let (fewest, most) = played.unwrap_or_default();
            // The oracle: the required share of the target, or the initial number of healthy
            // instances if that is less.
            let floor = strategy.healthy_min(target).min(before - sick);
            prop_assert!(fewest >= floor, "{fewest} ready, {floor} promised");
            let ceiling = strategy.capacity_max(target).max(before);
            prop_assert!(most <= ceiling + 1, "{most} launched, {ceiling} allowed and one more");
        }
    }

    #[test]
    fn the_default_strategy_launches_all_new_ones_first() {
        let census = RestartCounts {
            old_ready: 3,
            ..RestartCounts::default()
        };
        let m = next_actions(&strategy(1.0, 1.0), 3, census);
        assert_eq!((m.launch, m.kill_ready), (3, 0));
    }

    #[test]
    fn one_extra_instance_may_run_if_the_strategy_has_no_slack() {
        let census = RestartCounts {
            old_ready: 2,
            ..RestartCounts::default()
        };
        let m = next_actions(&strategy(1.0, 0.0), 2, census);
        assert_eq!((m.launch, m.kill_ready), (1, 0));
    }

    #[test]
    fn unhealthy_instances_are_killed_first_and_make_room() {
        let census = RestartCounts {
            old_unready: 4,
            ..RestartCounts::default()
        };
        let m = next_actions(&strategy(0.5, 0.0), 4, census);
        assert_eq!((m.launch, m.kill_unready), (0, 4));
    }
}
