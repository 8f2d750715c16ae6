//! Detects agents that are registered but unresponsive: stopped, hung, or behind a network that
//! drops packets.
//!
//! A session ends only after several missed pings, so that a busy machine keeps it. Offers stop
//! sooner: an agent that misses one ping is not offered until it responds again, and an agent that
//! gets tasks after a quiet period is pinged immediately.

use std::time::Duration;

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message;
use allotment_types::{AgentId, Timestamp};

use super::super::MasterCore;
use super::super::io::ConnId;
use super::super::output::EventSubject;
use super::super::timers::MasterTimer;
use super::detection::FAST_RESPONSE_TIMEOUT;

/// An agent that sent a message within this time is assumed to be alive.
const RECENTLY_HEARD: Duration = Duration::from_secs(1);
/// A timer that fires this late shows that the master was busy and may not have read the response
/// yet.
pub(super) const TIMER_DELAY_MAX: Duration = Duration::from_secs(1);

impl MasterCore {
    /// The response timeout: a third of the ping interval, so five seconds at 15.
    pub(super) fn response_timeout(&self) -> Duration {
        if self.config.detection.is_fast {
            return FAST_RESPONSE_TIMEOUT;
        }
        (self.config.agent_ping_interval / 3).max(RECENTLY_HEARD)
    }

    pub(super) fn ping(&mut self, conn: ConnId) {
        let (now, due) = (self.out.now, self.out.now + self.response_timeout());
        let Some(Some(session)) = self.agent_conns.get_mut(&conn) else {
            return;
        };
        session.ping_sequence += 1;
        let ping = allot::Ping {
            sequence: session.ping_sequence,
        };
        self.out.send_agent(conn, Message::Ping(ping));
        if session.awaiting_since.is_none() && !session.unresponsive {
            session.awaiting_since = Some(now);
            self.timers
                .set(due, MasterTimer::ResponseTimeout(conn, due));
        }
    }

    /// Pings an agent that was just sent tasks, unless it sent a message very recently.
    pub(in super::super) fn ping_after_launch(&mut self, conn: ConnId) {
        let now = self.out.now;
        let Some(Some(session)) = self.agent_conns.get(&conn) else {
            return;
        };
        if session.awaiting_since.is_none() && session.last_heard + RECENTLY_HEARD < now {
            self.ping(conn);
        }
    }

    pub(in super::super) fn on_response_timeout(&mut self, conn: ConnId, at: Timestamp) {
        let (now, timeout) = (self.out.now, self.response_timeout());
        let Some(Some(session)) = self.agent_conns.get_mut(&conn) else {
            return;
        };
        // It responded, and may have been pinged again since.
        if session
            .awaiting_since
            .is_none_or(|pinged_at| pinged_at + timeout > at)
        {
            return;
        }
        if at + TIMER_DELAY_MAX < now {
            let due = now + timeout;
            session.awaiting_since = Some(now);
            self.timers
                .set(due, MasterTimer::ResponseTimeout(conn, due));
            return;
        }
        session.unresponsive = true;
        session.awaiting_since = None;
        let id = session.agent.clone();
        let Some(agent) = self.agents.get_mut(&id) else {
            return;
        };
        agent.unresponsive = true;
        let message = format!(
            "agent {} is not responding; its resources are not offered until it responds",
            agent.hostname
        );
        self.out
            .publish("agent-silent", EventSubject::agent(&id), message);
        self.allocator.set_agent_active(&id, false);
        self.rescind_offers_of_agent(&id);
        self.review_agents_soon();
    }

    pub(super) fn on_responsive_again(&mut self, id: &AgentId) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        agent.unresponsive = false;
        let offerable = agent.is_offerable();
        let message = format!("agent {} is responding again", agent.hostname);
        self.out
            .publish("agent-answers", EventSubject::agent(id), message);
        self.allocator.set_agent_active(id, offerable);
        self.offers.request_round();
    }
}
