//! Decides when and where to connect: to one master after the other, with backoff.

use std::time::Duration;

use allotment_proto::{allot, scheduler};
use allotment_types::ExponentialBackoff;
use allotment_types::Timestamp;

use super::{BACKOFF_MAX, BACKOFF_MIN, Effect, HEARTBEATS_MISSED_MAX, SUBSCRIBE_TIMEOUT, Session};
use crate::api::Event;
use crate::wire;

const RECONNECT: ExponentialBackoff = ExponentialBackoff::new(BACKOFF_MIN, BACKOFF_MAX);

/// The backoff drops one step for each such period that a subscription lasted. A leader change
/// every few seconds should not cause a backoff, but a master that drops every subscription at once
/// should.
const BACKOFF_DECAY_PERIOD: Duration = Duration::from_secs(1);
/// The maximum number of distinct disconnection reasons reported between two subscriptions.
const REPORTED_REASONS_MAX: usize = 64;

/// The connection state of the session.
#[derive(Debug)]
pub(super) enum SessionLink {
    /// Between connections.
    Waiting { until: Timestamp },
    /// SUBSCRIBE was sent, or is about to be.
    Subscribing { connection: u64, until: Timestamp },
    /// The session is subscribed and receives events.
    Subscribed {
        connection: u64,
        since: Timestamp,
        heartbeat: Duration,
        silent_at: Timestamp,
    },
    /// The session has ended.
    Ended,
}

impl Session {
    pub(super) fn on_tick(&mut self, now: Timestamp, out: &mut Vec<Effect>) {
        match self.link {
            SessionLink::Waiting { until } if until <= now => self.connect(now, out),
            SessionLink::Subscribing { until, .. } if until <= now => {
                out.push(Effect::Disconnect);
                let reason = format!(
                    "master {} accepted the connection but did not answer SUBSCRIBE within {} s; \
                     check its log",
                    self.master_name(),
                    SUBSCRIBE_TIMEOUT.as_secs()
                );
                self.on_connection_lost(now, reason, out);
            }
            SessionLink::Subscribed {
                silent_at,
                heartbeat,
                ..
            } if silent_at <= now => {
                out.push(Effect::Disconnect);
                let reason = format!(
                    "master {} has sent nothing for {} s ({HEARTBEATS_MISSED_MAX} missed \
                     heartbeats); check that it is running and reachable",
                    self.master_name(),
                    (heartbeat * HEARTBEATS_MISSED_MAX).as_secs_f64()
                );
                self.on_connection_lost(now, reason, out);
            }
            SessionLink::Subscribed { .. } => {
                let unanswered = self.unconfirmed.retry_due(now);
                self.reconcile(unanswered, out);
            }
            SessionLink::Waiting { .. } | SessionLink::Subscribing { .. } | SessionLink::Ended => {}
        }
    }

    fn connect(&mut self, now: Timestamp, out: &mut Vec<Effect>) {
        self.connections += 1;
        let connection = self.connections;
        self.link = SessionLink::Subscribing {
            connection,
            until: now + SUBSCRIBE_TIMEOUT,
        };
        let mut info = self.info.clone();
        info.id = self.framework.as_ref().map(Into::into);
        self.subscribed_suppressed = self.suppressed;
        let suppressed_roles = if self.suppressed {
            info.roles.clone()
        } else {
            Vec::new()
        };
        let mut subscribe = scheduler::Call {
            framework_id: info.id.clone(),
            subscribe: Some(Box::new(scheduler::call::Subscribe {
                framework_info: info,
                suppressed_roles,
                offer_constraints: wire::requirements::constraints(&self.wants),
                attempt: Some(allot::Attempt {
                    process: self.process,
                    number: connection,
                }),
            })),
            ..Default::default()
        };
        subscribe.set_type(scheduler::call::Type::Subscribe);
        out.push(Effect::Connect {
            connection,
            master: self.masters.get(self.master).cloned().unwrap_or_default(),
            subscribe: Box::new(subscribe),
        });
    }

    pub(super) fn on_closed(
        &mut self,
        now: Timestamp,
        reason: String,
        clean: bool,
        out: &mut Vec<Effect>,
    ) {
        if self.tearing_down && clean && self.is_subscribed() {
            return self.end(out);
        }
        self.on_connection_lost(now, reason, out);
    }

    /// Handles a lost connection: invalidates what depended on it, and schedules the next attempt.
    pub(super) fn on_connection_lost(
        &mut self,
        now: Timestamp,
        reason: String,
        out: &mut Vec<Effect>,
    ) {
        self.offers.clear();
        let until = match self.link {
            SessionLink::Subscribed { since, .. } => {
                let decay = now.since(since).as_secs() / BACKOFF_DECAY_PERIOD.as_secs();
                let decay = u32::try_from(decay).unwrap_or(u32::MAX);
                self.broken_subscriptions = self.broken_subscriptions.saturating_sub(decay);
                self.reported_reasons.clear();
                // The same master is tried first, because a broken stream does not mean that it
                // failed. Jitter keeps many frameworks from reconnecting at the same instant.
                let pause = RECONNECT.delay(self.broken_subscriptions);
                self.broken_subscriptions = self.broken_subscriptions.saturating_add(1);
                now + self.jittered(pause)
            }
            SessionLink::Waiting { .. } | SessionLink::Subscribing { .. } | SessionLink::Ended => {
                self.failures = self.failures.saturating_add(1);
                self.master = (self.master + 1) % self.masters.len().max(1);
                let masters = u32::try_from(self.masters.len().max(1)).unwrap_or(1);
                if self.failures.is_multiple_of(masters) {
                    let rounds = (self.failures / masters).saturating_sub(1);
                    let pause = RECONNECT.delay(rounds);
                    now + self.jittered(pause)
                } else {
                    now
                }
            }
        };
        self.link = SessionLink::Waiting { until };
        if self.reported_reasons.len() < REPORTED_REASONS_MAX
            && self.reported_reasons.insert(reason.clone())
        {
            out.push(Effect::Deliver(Event::Disconnected { reason }));
        }
    }

    /// A random duration between half of `pause` and all of it.
    fn jittered(&mut self, pause: Duration) -> Duration {
        let part = u32::try_from(self.jitter.next_u64() >> 32).unwrap_or(u32::MAX) >> 8;
        pause / 2 + (pause / 2).mul_f64(f64::from(part) / f64::from(1u32 << 24))
    }

    pub(super) fn end(&mut self, out: &mut Vec<Effect>) {
        self.link = SessionLink::Ended;
        self.offers.clear();
        out.push(Effect::Disconnect);
        out.push(Effect::End);
    }
}
