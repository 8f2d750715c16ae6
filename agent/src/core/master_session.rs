//! Finding a master and staying registered with it.
//!
//! There is one connection at a time. Each failure increases the jittered delay before the next
//! attempt and moves on to the next master. A registration resets the delay.

use std::time::Duration;

use allotment_proto::allot::Attempt;
use allotment_types::ExponentialBackoff;
use allotment_types::Timestamp;

use super::random::AgentRandom;
use super::{AgentCoreSettings, AgentEffect};

/// The timeout for a connection attempt and for the response to `register`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The retry delay after a rejection. The operator has to act, so faster retries do not help.
const REJECTED_WAIT: Duration = Duration::from_secs(10);
/// Bounds on what a master may announce as ping timeout.
const PING_TIMEOUT: (f64, f64) = (0.1, 3600.0);

/// The state of this agent's connection to its master.
#[derive(Debug)]
pub struct MasterSession {
    state: MasterSessionState,
    /// Identifies this process to masters.
    process: u64,
    /// The number of connections so far, which numbers the next one.
    n_sessions: u64,
    n_failures: u32,
    /// How many masters in the list are skipped, so that agents which lose their leader at the same
    /// moment do not all contact the same one.
    n_skipped: u64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum MasterSessionState {
    Waiting {
        until: Timestamp,
    },
    Connecting {
        session: u64,
        until: Timestamp,
    },
    Registering {
        session: u64,
        until: Timestamp,
    },
    Registered {
        session: u64,
        last_message_at: Timestamp,
        timeout: Duration,
    },
}

impl MasterSession {
    pub(super) const fn new(now: Timestamp, process: u64) -> Self {
        Self {
            state: MasterSessionState::Waiting { until: now },
            process,
            n_sessions: 0,
            n_failures: 0,
            n_skipped: 0,
        }
    }

    pub(super) const fn is_registered(&self) -> bool {
        matches!(self.state, MasterSessionState::Registered { .. })
    }

    /// The connection on which this agent is registered.
    pub(super) const fn registered_session(&self) -> Option<u64> {
        match self.state {
            MasterSessionState::Registered { session, .. } => Some(session),
            MasterSessionState::Waiting { .. }
            | MasterSessionState::Connecting { .. }
            | MasterSessionState::Registering { .. } => None,
        }
    }

    /// Whether the agent has sent its registration on the current connection.
    pub(super) const fn has_sent_registration(&self) -> bool {
        self.is_registered() || matches!(self.state, MasterSessionState::Registering { .. })
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        Some(match self.state {
            MasterSessionState::Waiting { until }
            | MasterSessionState::Connecting { until, .. }
            | MasterSessionState::Registering { until, .. } => until,
            MasterSessionState::Registered {
                last_message_at,
                timeout,
                ..
            } => last_message_at + timeout,
        })
    }

    /// Handles an established connection. Returns true if it is the current one and `register` is
    /// due.
    pub(super) fn on_connected(&mut self, now: Timestamp, session: u64) -> bool {
        match self.state {
            MasterSessionState::Connecting {
                session: current, ..
            } if current == session => {
                let until = now + RESPONSE_TIMEOUT;
                self.state = MasterSessionState::Registering { session, until };
                true
            }
            _ => false,
        }
    }

    /// Identifies the registration attempt on this connection.
    pub(super) const fn attempt(&self, session: u64) -> Attempt {
        Attempt {
            process: self.process,
            number: session,
        }
    }

    /// Records a message from the master. Returns false if it came on a stale connection.
    pub(super) fn on_message(&mut self, now: Timestamp, message_session: u64) -> bool {
        match &mut self.state {
            MasterSessionState::Registering { session, .. } => *session == message_session,
            MasterSessionState::Registered {
                session,
                last_message_at,
                ..
            } if *session == message_session => {
                *last_message_at = now;
                true
            }
            _ => false,
        }
    }

    pub(super) fn on_registered(&mut self, now: Timestamp, ping_timeout_seconds: f64) {
        let (MasterSessionState::Registering { session, .. }
        | MasterSessionState::Registered { session, .. }) = self.state
        else {
            return;
        };
        let (min, max) = PING_TIMEOUT;
        // NaN needs its own case, because `clamp` would keep it.
        let seconds = if ping_timeout_seconds.is_nan() {
            max
        } else {
            ping_timeout_seconds.clamp(min, max)
        };
        self.n_failures = 0;
        self.state = MasterSessionState::Registered {
            session,
            last_message_at: now,
            timeout: Duration::from_secs_f64(seconds),
        };
    }

    pub(super) fn on_disconnected(
        &mut self,
        now: Timestamp,
        closed_session: u64,
        settings: &AgentCoreSettings,
        random: &mut AgentRandom,
    ) {
        let (MasterSessionState::Connecting { session, .. }
        | MasterSessionState::Registering { session, .. }
        | MasterSessionState::Registered { session, .. }) = self.state
        else {
            return;
        };
        if session == closed_session {
            self.back_off(now, settings, random);
        }
    }

    pub(super) fn on_rejected(
        &mut self,
        now: Timestamp,
        session: u64,
        settings: &AgentCoreSettings,
        random: &mut AgentRandom,
    ) {
        self.on_disconnected(now, session, settings, random);
        if let MasterSessionState::Waiting { until } = &mut self.state {
            *until = (*until).max(now + REJECTED_WAIT.min(settings.reconnect_max));
        }
    }

    fn back_off(&mut self, now: Timestamp, settings: &AgentCoreSettings, random: &mut AgentRandom) {
        if self.is_registered() && settings.n_masters > 2 {
            let others = settings.n_masters.saturating_sub(1).max(1);
            self.n_skipped = random.next_u64() % others as u64;
        }
        let backoff = ExponentialBackoff::new(settings.reconnect_min, settings.reconnect_max);
        let wait = random.jittered(backoff.delay(self.n_failures));
        self.n_failures = self.n_failures.saturating_add(1);
        self.state = MasterSessionState::Waiting { until: now + wait };
    }

    /// Connects when the delay has passed, and disconnects from a silent master.
    pub(super) fn run_due_work(
        &mut self,
        now: Timestamp,
        settings: &AgentCoreSettings,
        random: &mut AgentRandom,
    ) -> Option<AgentEffect> {
        match self.state {
            MasterSessionState::Waiting { until } if until <= now => {
                let session = self.n_sessions;
                self.n_sessions += 1;
                // Each failure moves on to the next master.
                let index = self.n_skipped.saturating_add(self.n_failures.into());
                let master = index % (settings.n_masters.max(1) as u64);
                let master = usize::try_from(master).unwrap_or_default();
                let until = now + RESPONSE_TIMEOUT;
                self.state = MasterSessionState::Connecting { session, until };
                Some(AgentEffect::Connect { session, master })
            }
            MasterSessionState::Connecting { session, until }
            | MasterSessionState::Registering { session, until }
                if until <= now =>
            {
                self.back_off(now, settings, random);
                let reason = format!("the master did not respond within {RESPONSE_TIMEOUT:?}");
                Some(AgentEffect::Disconnect { session, reason })
            }
            MasterSessionState::Registered {
                session,
                last_message_at,
                timeout,
            } if last_message_at + timeout <= now => {
                self.back_off(now, settings, random);
                let reason = format!("no message or ping from the master for {timeout:?}");
                Some(AgentEffect::Disconnect { session, reason })
            }
            _ => None,
        }
    }
}
