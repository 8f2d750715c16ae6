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

use crate::internal::core::tables::ClusterTables;
use crate::internal::core::text::{LISTED_NAMES_MAX, format_span};

/// The maximum backoff: a framework that is repaired without a restart should not wait a day for
/// offers.
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// The backoff state of each agent on which a framework let offers expire.
#[derive(Debug, Default)]
pub(in super::super) struct OfferExpiryBackoffs(BTreeMap<AgentId, AgentExpiryBackoff>);

#[derive(Debug)]
struct AgentExpiryBackoff {
    /// How many offers expired since the last response.
    n_expiries: u32,
    /// The time until which the expired resources are withheld.
    until: Timestamp,
}

impl OfferExpiryBackoffs {
    /// Whether this agent is still withheld from the framework because of an expired offer.
    pub(in super::super) fn withholds(&self, now: Timestamp, agent: &AgentId) -> bool {
        self.0.get(agent).is_some_and(|backoff| backoff.until > now)
    }

    /// Records an offer that expired after `timeout`, and returns how long the framework has to
    /// wait.
    pub(in super::super) fn record_expiry(
        &mut self,
        now: Timestamp,
        agent: &AgentId,
        timeout: Duration,
    ) -> Duration {
        self.0
            .retain(|_, agent_backoff| agent_backoff.n_expiries > 0 || agent_backoff.until > now);
        let agent_backoff = self.0.entry(agent.clone()).or_insert(AgentExpiryBackoff {
            n_expiries: 0,
            until: now,
        });
        // Several offers of one agent that expire together count as one expiry.
        if agent_backoff.n_expiries == 0 || agent_backoff.until <= now {
            let backoff = ExponentialBackoff::new(timeout, BACKOFF_MAX.max(timeout));
            agent_backoff.until = now + backoff.delay(agent_backoff.n_expiries);
            agent_backoff.n_expiries += 1;
        }
        // An offer that was made during the backoff also held its resources for the full timeout.
        agent_backoff.until = agent_backoff.until.max(now + timeout);
        agent_backoff.until.since(now)
    }

    /// Ends the current backoffs but keeps their counts, so further expiries still lengthen the
    /// next one.
    pub(in super::super) fn end_backoffs(&mut self, now: Timestamp) {
        for backoff in self.0.values_mut() {
            backoff.until = backoff.until.min(now);
        }
    }

    /// Explains which offers are withheld from a framework because it did not respond.
    pub(in super::super) fn why_withheld(&self, cluster: ClusterTables<'_>) -> Option<String> {
        let now = cluster.now;
        let backoffs = self.0.iter();
        let active = backoffs.filter(|(_, backoff)| backoff.until > now);
        let (agents, untils): (Vec<&AgentId>, Vec<Timestamp>) = active
            .map(|(agent, backoff)| (agent, backoff.until))
            .unzip();
        let next = untils.into_iter().min()?;
        let mut names: Vec<String> = agents
            .iter()
            .take(LISTED_NAMES_MAX)
            .map(|a| cluster.hostname(a))
            .collect();
        if agents.len() > LISTED_NAMES_MAX {
            names.push("…".to_owned());
        }
        Some(format!(
            "it let offers expire without a response on {}; similar offers there are withheld \
             from it, the earliest for another {}. A framework should decline offers that it \
             does not use",
            names.join(", "),
            format_span(now, next)
        ))
    }

    /// Resets the counts, because the framework responded to an offer.
    pub(in super::super) fn reset(&mut self) {
        for backoff in self.0.values_mut() {
            backoff.n_expiries = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_until_a_response() {
        let timeout = Duration::from_secs(300);
        let agent = AgentId::parse("a").unwrap();
        let mut backoffs = OfferExpiryBackoffs::default();
        let mut now = Timestamp::from_secs(1000);
        let mut next = |backoffs: &mut OfferExpiryBackoffs| {
            let pause = backoffs.record_expiry(now, &agent, timeout);
            assert_eq!(
                backoffs.record_expiry(now, &agent, timeout),
                pause,
                "one silence"
            );
            now = now + pause + timeout;
            pause.as_secs()
        };
        let pauses: Vec<u64> = (0..6).map(|_| next(&mut backoffs)).collect();
        assert_eq!(pauses, [300, 600, 1200, 2400, 3600, 3600]);
        backoffs.reset();
        assert_eq!(next(&mut backoffs), 300);
    }

    #[test]
    fn expiry_during_backoff_withholds_for_a_full_timeout() {
        let (timeout, agent) = (Duration::from_secs(300), AgentId::parse("a").unwrap());
        let mut backoffs = OfferExpiryBackoffs::default();
        backoffs.record_expiry(Timestamp::from_secs(1000), &agent, timeout);
        let later = Timestamp::from_secs(1200);
        assert_eq!(backoffs.record_expiry(later, &agent, timeout), timeout);
    }
}
