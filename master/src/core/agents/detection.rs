//! Suspect agents: reports them to frameworks and decides when they become unreachable.
//!
//! Fast detection marks an agent unreachable after 15 s. After a short network partition that would
//! replace a large part of the cluster's tasks, so it slows down while many agents are missing at
//! once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_proto::scheduler;
use allotment_types::{AgentId, Timestamp};

use super::super::MasterCore;
use super::super::io::ConnId;
use super::super::output::{EventSubject, empty_event};
use super::super::text::format_span;
use super::super::timers::MasterTimer;
use super::agent::{AgentState, MasterAgent};
use super::responsiveness::TIMER_DELAY_MAX;

/// The time between two reviews, while any agent is missing.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);
/// A review's work grows with the missing agents, so the interval is at least this much for each.
/// Otherwise the reviews of a large cluster leave a new leader no time to register the agents.
const REVIEW_COST: Duration = Duration::from_micros(50);
const REVIEW_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// With fast detection, how long an agent has to answer a ping.
pub(super) const FAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// More missing agents than this share suggest a partition. One of three zones exceeds it.
const PARTITION_PERCENT: usize = 30;
/// How long no agent is marked unreachable in a partition.
const PARTITION_WAIT: Duration = Duration::from_secs(300);
/// After that, one percent of the agents, and at least one, is marked unreachable at this interval.
const PARTITION_PACE: Duration = Duration::from_secs(10);
/// Frameworks have at least this long to reconnect to a new leader, however short the agent timeout
/// is.
const FRAMEWORK_RECONNECT_MIN: Duration = Duration::from_secs(75);
/// With fast detection, the ping interval grows by this much per agent, up to `PING_INTERVAL_MAX`.
const PING_COST: Duration = Duration::from_micros(500);
const PING_INTERVAL_MAX: Duration = Duration::from_secs(4);
/// With more agents than this, the ping interval is divided into as many slots. The number is prime,
/// so that connections with any regular numbering fill the slots evenly.
const PING_SLOTS: u32 = 251;
/// The number of agents that can reregister per second after a leader change without delaying each
/// other.
pub(crate) const REREGISTRATIONS_PER_SEC: u32 = 10_000;

/// How the master handles agents that stop responding. The default only applies the timeouts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DetectionConfig {
    /// Whether frameworks are notified of their suspect agents.
    pub announces: bool,
    /// The timeouts are short, so they are suspended in a partition.
    pub is_fast: bool,
}

/// The state between reviews.
#[derive(Debug, Default)]
pub(in super::super) struct FailureDetector {
    /// The number of agents that this leader awaited at its start.
    pub(in super::super) n_recovered: u32,
    next_review: Option<Timestamp>,
    partition: Option<SuspectedPartition>,
    /// No agent is marked unreachable before this. Agents need time to reconnect after a partition,
    /// and this master needs time to read their messages after a stall.
    held_until: Timestamp,
    /// The latest non-empty list that each framework was sent.
    announced: BTreeMap<ConnId, Vec<AgentId>>,
}

#[derive(Debug, Clone, Copy)]
struct SuspectedPartition {
    n_missing: usize,
    n_agents: usize,
    /// When the next agents are marked unreachable.
    release_at: Timestamp,
}

/// The result of a review's one pass over all agents.
#[derive(Debug, Default)]
struct MissingAgents {
    /// The agents that are not unreachable, and how many of them are missing.
    n_agents: usize,
    n_missing: usize,
    suspects: Vec<AgentId>,
    /// The agents whose timeout has passed, earliest first.
    overdue: Vec<(Timestamp, AgentId)>,
}

fn is_partition(n_missing: usize, n_agents: usize) -> bool {
    let are_many = n_missing >= 2 && n_missing * 100 > n_agents * PARTITION_PERCENT;
    // With no agent left, nothing could be replaced.
    are_many || (n_missing > 0 && n_missing == n_agents)
}

impl MasterAgent {
    fn is_missing(&self) -> bool {
        match self.state {
            AgentState::Registered { .. } => self.unresponsive,
            AgentState::Disconnected { .. } | AgentState::Recovering { .. } => true,
            AgentState::Unreachable { .. } => false,
        }
    }

    fn deadline(&self) -> Option<Timestamp> {
        match self.state {
            AgentState::Disconnected { until, .. } | AgentState::Recovering { until, .. } => {
                Some(until)
            }
            AgentState::Registered { .. } | AgentState::Unreachable { .. } => None,
        }
    }
}

impl MasterCore {
    /// How long a framework has to return to a new leader, at least.
    pub(in super::super) fn framework_reconnect_timeout(&self) -> Duration {
        if self.config.detection.is_fast {
            return self.config.agent_timeout.max(FRAMEWORK_RECONNECT_MIN);
        }
        self.config.agent_timeout
    }

    /// The time between two pings, and how many unanswered ones end a session. Fast detection pings
    /// a large cluster less often, and allows the same time in total.
    pub(super) fn ping_schedule(&self) -> (Duration, u32) {
        let (interval, misses) = (
            self.config.agent_ping_interval,
            self.config.agent_ping_misses,
        );
        let mut n_agents = u32::try_from(self.agent_conns.len()).unwrap_or(u32::MAX);
        // After a failover, the first agents to return are already part of a large cluster.
        if self.out.now < self.started_at + self.config.agent_timeout {
            n_agents = n_agents.max(self.failure_detector.n_recovered);
        }
        let stretched = (PING_COST * n_agents).min(PING_INTERVAL_MAX);
        if !self.config.detection.is_fast || stretched <= interval {
            return (interval, misses);
        }
        let fewer = (interval * misses).as_millis() / stretched.as_millis();
        (stretched, u32::try_from(fewer).unwrap_or(misses).max(2))
    }

    /// The time until the next ping of an agent that has answered the last one.
    ///
    /// Agents register in bursts, and every stall of the master merges further timers. Launches would
    /// wait behind such a burst of pings, so each ping moves toward the slot of its connection. It is
    /// never late, and at most a quarter of the interval early.
    pub(super) fn staggered_ping_delay(&self, conn: ConnId, interval: Duration) -> Duration {
        if self.agent_conns.len() <= PING_SLOTS as usize {
            return interval;
        }
        let slot = (interval / PING_SLOTS).as_nanos() * u128::from(conn.0 % u64::from(PING_SLOTS));
        let past_slot = (u128::from(self.out.now.as_nanos()) + slot) % interval.as_nanos().max(1);
        let past_slot = u64::try_from(past_slot).map_or(interval, Duration::from_nanos);
        interval.saturating_sub(past_slot.min(interval / 4))
    }

    /// How long an agent has to reach a new leader before it is suspect. In a large cluster it
    /// waits for its turn.
    fn reregistration_timeout(&self) -> Duration {
        let seconds = self.failure_detector.n_recovered / REREGISTRATIONS_PER_SEC;
        self.response_timeout() + Duration::from_secs(seconds.into()).min(PING_INTERVAL_MAX)
    }

    /// Whether an agent has stopped responding and is not unreachable yet.
    pub(in super::super) fn is_suspect(&self, agent: &MasterAgent) -> bool {
        match agent.state {
            AgentState::Recovering { since, .. } => {
                since + self.reregistration_timeout() <= self.out.now
            }
            _ => agent.is_missing(),
        }
    }

    /// Schedules a review, because an agent has gone missing.
    pub(in super::super) fn review_agents_soon(&mut self) {
        self.review_agents_after(REVIEW_INTERVAL);
    }

    fn review_agents_after(&mut self, interval: Duration) {
        if self.config.detection != DetectionConfig::default()
            && self.failure_detector.next_review.is_none()
        {
            let at = self.out.now + interval;
            self.failure_detector.next_review = Some(at);
            self.timers.set(at, MasterTimer::ReviewAgents);
        }
    }

    pub(in super::super) fn on_review_agents(&mut self) {
        let now = self.out.now;
        if self
            .failure_detector
            .next_review
            .take()
            .is_some_and(|at| at + TIMER_DELAY_MAX < now)
        {
            self.failure_detector.held_until = self
                .failure_detector
                .held_until
                .max(now + FAST_RESPONSE_TIMEOUT);
        }
        let missing = self.missing_agents();
        if self.config.detection.is_fast {
            let limit = self.review_partition(missing.n_missing, missing.n_agents);
            for (_, id) in missing.overdue.iter().take(limit) {
                self.mark_unreachable_if_due(id);
            }
        }
        if self.config.detection.announces {
            self.announce_suspects(&missing.suspects);
        }
        if self.failure_detector.partition.is_some() || missing.n_missing > 0 {
            let n_missing = u32::try_from(missing.n_missing).unwrap_or(u32::MAX);
            let interval = (REVIEW_COST * n_missing).clamp(REVIEW_INTERVAL, REVIEW_INTERVAL_MAX);
            self.review_agents_after(interval);
        }
    }

    fn missing_agents(&self) -> MissingAgents {
        let mut missing = MissingAgents::default();
        for agent in self.agents.values() {
            missing.n_agents += usize::from(!matches!(agent.state, AgentState::Unreachable { .. }));
            missing.n_missing += usize::from(agent.is_missing());
            if self.is_suspect(agent) {
                missing.suspects.push(agent.id.clone());
            }
            if let Some(at) = agent.deadline().filter(|at| *at <= self.out.now) {
                missing.overdue.push((at, agent.id.clone()));
            }
        }
        missing.suspects.sort_unstable();
        missing.overdue.sort_unstable();
        missing
    }

    /// Updates the state of the partition, and returns how many agents may be marked unreachable
    /// now.
    fn review_partition(&mut self, n_missing: usize, n_agents: usize) -> usize {
        let now = self.out.now;
        let before = self.failure_detector.partition.take();
        if !is_partition(n_missing, n_agents) {
            if before.is_some() {
                self.failure_detector.held_until = now + self.config.agent_timeout;
            }
            return if now < self.failure_detector.held_until {
                0
            } else {
                usize::MAX
            };
        }
        // After a failover, all agents are missing for a moment.
        if before.is_none() && self.started_at + FAST_RESPONSE_TIMEOUT < now {
            let message = format!(
                "{n_missing} of {n_agents} agents are not responding; their tasks will not be \
                 replaced for {}",
                format_span(now, now + PARTITION_WAIT)
            );
            self.out
                .publish("partition-suspected", EventSubject::default(), message);
        }
        let release_at = before.map_or_else(|| now + PARTITION_WAIT, |before| before.release_at);
        let releases = release_at <= now;
        self.failure_detector.partition = Some(SuspectedPartition {
            n_missing,
            n_agents,
            release_at: if releases {
                now + PARTITION_PACE
            } else {
                release_at
            },
        });
        if releases { n_agents.div_ceil(100) } else { 0 }
    }

    /// Sends each framework the suspect agents that run its tasks, if they have changed.
    fn announce_suspects(&mut self, suspects: &[AgentId]) {
        let mut current = BTreeMap::<ConnId, Vec<AgentId>>::new();
        let connected = Vec::from_iter(self.frameworks.values().filter_map(|it| it.conn()));
        let agents = suspects.iter().filter_map(|id| self.agents.get(id));
        // Some have just been marked unreachable.
        for agent in agents.filter(|agent| agent.is_missing()) {
            let mut add = |conn: ConnId| current.entry(conn).or_default().push(agent.id.clone());
            if matches!(agent.state, AgentState::Recovering { .. }) {
                // A new leader does not know yet whose tasks it runs.
                connected.iter().copied().for_each(add);
                continue;
            }
            for id in BTreeSet::from_iter(agent.tasks.iter().map(|(framework, _)| framework)) {
                if let Some(conn) = self.frameworks.get(id).and_then(|it| it.conn()) {
                    add(conn);
                }
            }
        }
        for conn in self.framework_conns.keys() {
            let suspects = current.get(conn);
            if suspects != self.failure_detector.announced.get(conn) {
                let agent_ids = suspects.into_iter().flatten().map(Into::into).collect();
                let mut event = empty_event(scheduler::event::Type::Heartbeat);
                event.suspect_agents =
                    Some(Box::new(scheduler::event::SuspectAgents { agent_ids }));
                self.out.send_framework(*conn, event);
            }
        }
        self.failure_detector.announced = current;
    }

    /// Why an agent is suspect, and when its tasks will be replaced.
    pub(in super::super) fn why_suspect(&self, agent: &MasterAgent) -> Option<String> {
        if !self.is_suspect(agent) {
            return None;
        }
        let now = self.out.now;
        let cause = match agent.state {
            AgentState::Disconnected { .. } => "disconnected",
            AgentState::Recovering { .. } => "has not reconnected to the new leader",
            AgentState::Registered { .. } | AgentState::Unreachable { .. } => {
                "not responding to pings"
            }
        };
        if let Some(partition) = self.failure_detector.partition {
            let SuspectedPartition {
                n_missing,
                n_agents,
                release_at,
            } = partition;
            return Some(format!(
                "{cause}; {n_missing} of {n_agents} agents are missing, which suggests a network \
                 partition, so none will be marked unreachable for {}; if the machine is lost, \
                 run `allot node rm`",
                format_span(now, release_at)
            ));
        }
        let last_contact = || {
            Some(
                self.agent_conns
                    .get(&agent.session()?)?
                    .as_ref()?
                    .last_heard,
            )
        };
        let deadline = agent
            .deadline()
            .or_else(|| Some(last_contact()? + self.config.agent_timeout))?;
        let remaining = format_span(now, deadline.max(self.failure_detector.held_until));
        Some(format!(
            "{cause}; it will be marked unreachable in {remaining}"
        ))
    }
}
