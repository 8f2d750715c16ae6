//! The group's clock, which gives deadlines in the log the same meaning under every leader.
//!
//! The leader's clock advances with its monotonic time. Its heartbeats carry that time to the
//! followers, which continue from it when one of them becomes the leader. So the machines' wall
//! clocks may differ or jump without moving a deadline. The wall clock is used only if no heartbeat
//! was received, after all members were down, and it never moves the time back before the last time
//! in the log.

use allotment_types::Timestamp;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GroupClock {
    group: Timestamp,
    local: Timestamp,
}

impl GroupClock {
    /// Starts at the machine's own time.
    pub(crate) fn new(now: Timestamp) -> Self {
        Self {
            group: now,
            local: now,
        }
    }

    pub(crate) fn at(&self, now: Timestamp) -> Timestamp {
        self.group + now.since(self.local)
    }

    /// Adopts the time `group` that the leader reported.
    pub(crate) fn on_leader_time(&mut self, now: Timestamp, group: Timestamp) {
        self.group = group;
        self.local = now;
    }

    /// Advances the clock to at least `group`, a time found in the log.
    pub(crate) fn on_logged_time(&mut self, now: Timestamp, group: Timestamp) {
        if self.at(now) < group {
            self.on_leader_time(now, group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_continues_from_its_leaders_time() {
        let secs = Timestamp::from_secs;
        let mut clock = GroupClock::new(secs(5000));
        clock.on_leader_time(secs(5010), secs(100));
        assert_eq!(clock.at(secs(5013)), secs(103));
        clock.on_logged_time(secs(5013), secs(50));
        assert_eq!(clock.at(secs(5013)), secs(103));
        clock.on_logged_time(secs(5013), secs(500));
        assert_eq!(clock.at(secs(5014)), secs(501));
    }
}
