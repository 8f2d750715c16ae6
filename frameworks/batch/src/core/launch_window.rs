//! Flow control for launches.
//!
//! Each launch brings a status update, and the master disconnects a framework that has 65,536
//! events to read. The offers of a large empty cluster hold far more jobs than that, and launching
//! them in one step would also keep the queue from its other work for minutes.

use std::time::Duration;

use allotment_framework_sdk::scheduling::OpenOffer;
use allotment_types::Timestamp;

/// The most launches without a status update.
const WINDOW: usize = 16_384;
/// A full window opens again once this many launches fit, because a placement has a fixed cost.
const REOPENS_AT: usize = WINDOW / 4;
/// Tasks may take long to start, so launches count only until this long after the latest one.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(5);
/// How often waiting offers are tried, and how long one is kept from other frameworks.
const RETRY_AFTER: Duration = Duration::from_millis(100);
const HELD_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct LaunchWindow {
    /// An estimate: any update counts as the response to a launch.
    n_unanswered: usize,
    last_launch: Timestamp,
}

impl LaunchWindow {
    /// How many jobs a placement may launch.
    pub(super) fn room(&mut self, now: Timestamp) -> usize {
        if self.last_launch + FORGOTTEN_AFTER <= now {
            self.n_unanswered = 0;
        }
        let room = WINDOW.saturating_sub(self.n_unanswered);
        if room < REOPENS_AT { 0 } else { room }
    }

    pub(super) const fn on_launch(&mut self, now: Timestamp) {
        self.n_unanswered += 1;
        self.last_launch = now;
    }

    pub(super) const fn on_update(&mut self) {
        self.n_unanswered = self.n_unanswered.saturating_sub(1);
    }
}

/// Keeps an offer until the window opens, or returns its rest without a filter.
pub(super) fn postpone(now: Timestamp, offer: &mut OpenOffer) {
    if offer.is_used() || offer.received() + HELD_MAX <= now {
        offer.refuse_for(Duration::ZERO);
    } else {
        offer.hold_until(now + RETRY_AFTER);
    }
}
