//! Detects agents that are registered but unresponsive: stopped, hung, or behind a network that
//! drops packets.
//!
//! A session ends only after several missed pings, so that a busy machine keeps it. Offers stop
//! sooner: an agent that misses one ping is not offered until it responds again, and an agent that
//! gets tasks after a quiet period is pinged immediately.

use std::time::Duration;

use allotment_proto::allot;
use allotment_proto::allot::master_message::Message;
use allotment_types::{AgentId, Timestamp};

use super::super::Core;
use super::super::io::ConnId;
use super::super::out::About;
use super::super::timers::Timer;
use super::detection::FAST_PATIENCE;

/// An agent that sent a message within this time is assumed to be alive.
const FRESH: Duration = Duration::from_secs(1);
/// A timer that fires this late shows that the master was busy and may not have read the response
/// yet.
pub(super) const LATE: Duration = Duration::from_secs(1);

impl Core {
    /// The response timeout: a third of the ping interval, so five seconds at 15.
    pub(super) fn patience(&self) -> Duration {
        if self.config.detection.is_fast {
            return FAST_PATIENCE;
        }
        (self.config.agent_ping_interval / 3).max(FRESH)
    }

    pub(super) fn ping(&mut self, conn: ConnId) {
        let (now, due) = (self.out.now, self.out.now + self.patience());
        let Some(Some(session)) = self.agent_conns.get_mut(&conn) else {
            return;
        };
        session.ping_sequence += 1;
        let ping = allot::Ping {
            sequence: session.ping_sequence,
        };
        self.out.send_agent(conn, Message::Ping(ping));
        if session.asked.is_none() && !session.silent {
            session.asked = Some(now);
            self.timers.set(due, Timer::Answer(conn, due));
        }
    }

    /// Pings an agent that was just sent tasks, unless it sent a message very recently.
    pub(in super::super) fn ask_after_launch(&mut self, conn: ConnId) {
        let now = self.out.now;
        let Some(Some(session)) = self.agent_conns.get(&conn) else {
            return;
        };
        if session.asked.is_none() && session.last_heard + FRESH < now {
            self.ping(conn);
        }
    }

    pub(in super::super) fn on_answer_due(&mut self, conn: ConnId, at: Timestamp) {
        let (now, patience) = (self.out.now, self.patience());
        let Some(Some(session)) = self.agent_conns.get_mut(&conn) else {
            return;
        };
        // It responded, and may have been pinged again since.
        if session.asked.is_none_or(|asked| asked + patience > at) {
            return;
        }
        if at + LATE < now {
            let due = now + patience;
            session.asked = Some(now);
            self.timers.set(due, Timer::Answer(conn, due));
            return;
        }
        session.silent = true;
        session.asked = None;
        let id = session.agent.clone();
        let Some(agent) = self.agents.get_mut(&id) else {
            return;
        };
        agent.silent = true;
        let message = format!(
            "agent {} is not responding; its resources are not offered until it responds",
            agent.hostname
        );
        self.out.publish("agent-silent", About::agent(&id), message);
        self.allocator.set_agent_active(&id, false);
        self.rescind_offers_of_agent(&id);
        self.review_agents_soon();
    }

    pub(super) fn on_answers_again(&mut self, id: &AgentId) {
        let Some(agent) = self.agents.get_mut(id) else {
            return;
        };
        agent.silent = false;
        let offerable = agent.is_offerable();
        let message = format!("agent {} is responding again", agent.hostname);
        self.out.publish("agent-answers", About::agent(id), message);
        self.allocator.set_agent_active(id, offerable);
        self.offers.want_round();
    }
}
