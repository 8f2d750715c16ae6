//! Backoff for frameworks that let offers expire.
//!
//! An expired offer has kept its resources from other frameworks for the whole timeout. So it
//! counts as declined for the same duration, which doubles each time that the framework again fails
//! to respond on that agent. A response to any offer, on any agent, shows that the framework is
//! alive and resets the backoff.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::ExponentialBackoff;
use allotment_types::{AgentId, Timestamp};

use crate::core::tables::ClusterTables;
use crate::core::text::{NAMED, span};

/// The maximum backoff: a framework that is repaired without a restart should not wait a day for
/// offers.
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// The backoff state of each agent on which a framework let offers expire.
#[derive(Debug, Default)]
pub(in super::super) struct Silences(BTreeMap<AgentId, Silence>);

#[derive(Debug)]
struct Silence {
    /// How many offers expired since the last response.
    n: u32,
    /// The time until which the expired resources are withheld.
    until: Timestamp,
}

impl Silences {
    /// Whether this agent is still withheld from the framework because of an expired offer.
    pub(in super::super) fn withholds(&self, now: Timestamp, agent: &AgentId) -> bool {
        self.0.get(agent).is_some_and(|silence| silence.until > now)
    }

    /// Records an offer that expired after `timeout`, and returns how long the framework has to
    /// wait.
    pub(in super::super) fn note(
        &mut self,
        now: Timestamp,
        agent: &AgentId,
        timeout: Duration,
    ) -> Duration {
        self.0
            .retain(|_, silence| silence.n > 0 || silence.until > now);
        let silence = self
            .0
            .entry(agent.clone())
            .or_insert(Silence { n: 0, until: now });
        // Several offers of one agent that expire together count as one expiry.
        if silence.n == 0 || silence.until <= now {
            let backoff = ExponentialBackoff::new(timeout, PAUSE_MAX.max(timeout));
            silence.until = now + backoff.delay(silence.n);
            silence.n += 1;
        }
        // An offer that was made during the backoff also held its resources for the full timeout.
        silence.until = silence.until.max(now + timeout);
        silence.until.since(now)
    }

    /// Ends the current backoffs but keeps their counts, so further expiries still lengthen the
    /// next one.
    pub(in super::super) fn lift(&mut self, now: Timestamp) {
        for silence in self.0.values_mut() {
            silence.until = silence.until.min(now);
        }
    }

    /// Explains which offers are withheld from a framework because it did not respond.
    pub(in super::super) fn why_withheld(&self, cluster: ClusterTables<'_>) -> Option<String> {
        let now = cluster.now;
        let silences = self.0.iter();
        let silent = silences.filter(|(_, silence)| silence.until > now);
        let (agents, untils): (Vec<&AgentId>, Vec<Timestamp>) = silent
            .map(|(agent, silence)| (agent, silence.until))
            .unzip();
        let next = untils.into_iter().min()?;
        let mut names: Vec<String> = agents
            .iter()
            .take(NAMED)
            .map(|a| cluster.hostname(a))
            .collect();
        if agents.len() > NAMED {
            names.push("…".to_owned());
        }
        Some(format!(
            "it let offers expire without a response on {}; similar offers there are withheld \
             from it, the earliest for another {}. A framework should decline offers that it \
             does not use",
            names.join(", "),
            span(now, next)
        ))
    }

    /// Resets the counts, because the framework responded to an offer.
    pub(in super::super) fn end(&mut self) {
        for silence in self.0.values_mut() {
            silence.n = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_until_there_is_an_answer() {
        let timeout = Duration::from_secs(300);
        let agent = AgentId::parse("a").unwrap();
        let mut silences = Silences::default();
        let mut now = Timestamp::from_secs(1000);
        let mut next = |silences: &mut Silences| {
            let pause = silences.note(now, &agent, timeout);
            assert_eq!(silences.note(now, &agent, timeout), pause, "one silence");
            now = now + pause + timeout;
            pause.as_secs()
        };
        let pauses: Vec<u64> = (0..6).map(|_| next(&mut silences)).collect();
        assert_eq!(pauses, [300, 600, 1200, 2400, 3600, 3600]);
        silences.end();
        assert_eq!(next(&mut silences), 300);
    }

    #[test]
    fn whoever_is_silent_during_a_pause_waits_for_as_long_as_others_did() {
        let (timeout, agent) = (Duration::from_secs(300), AgentId::parse("a").unwrap());
        let mut silences = Silences::default();
        silences.note(Timestamp::from_secs(1000), &agent, timeout);
        let later = Timestamp::from_secs(1200);
        assert_eq!(silences.note(later, &agent, timeout), timeout);
    }
}
