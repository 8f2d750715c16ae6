//! Statistics on how a waiting app's offers were used or declined.
//!
//! They form a *funnel*: the reasons to decline are checked in a fixed order, and each counts only
//! the offers that passed all earlier ones.

use std::collections::BTreeMap;

use allotment_types::{AgentId, Timestamp};
use serde_json::{Value, json};

use crate::core::id::iso;
use crate::core::place::OfferDeclineReason;

/// The number of agents remembered per waiting app: enough to explain the wait, and bounded for any
/// cluster size.
const AGENTS_MAX: usize = 10_000;

/// Counts since the app began to wait.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct OfferFunnel {
    /// Since when the app has been waiting, or `None` if it is not.
    pub since: Option<Timestamp>,
    processed: u64,
    unused: u64,
    last_used: Option<Timestamp>,
    last_unused: Option<Timestamp>,
    declined_by_reason: BTreeMap<OfferDeclineReason, u64>,
    last_by_agent: BTreeMap<AgentId, Option<OfferDeclineReason>>,
}

impl OfferFunnel {
    /// Records that the app began to wait.
    pub fn begin(&mut self, now: Timestamp) {
        if self.since.is_none() {
            *self = Self {
                since: Some(now),
                ..Self::default()
            };
        }
    }

    /// Records that no instance of the app waits any more.
    pub fn end(&mut self) {
        self.since = None;
    }

    /// Records an offer of `agent` as used, or as declined for `reason`.
    pub fn on_offer(
        &mut self,
        now: Timestamp,
        agent: &AgentId,
        reason: Option<OfferDeclineReason>,
    ) {
        self.processed += 1;
        match reason {
            Some(reason) => {
                self.unused += 1;
                self.last_unused = Some(now);
                *self.declined_by_reason.entry(reason).or_insert(0) += 1;
            }
            None => self.last_used = Some(now),
        }
        if self.last_by_agent.len() < AGENTS_MAX || self.last_by_agent.contains_key(agent) {
            self.last_by_agent.insert(agent.clone(), reason);
        }
    }

    /// Forgets an agent that was removed.
    pub fn forget(&mut self, agent: &AgentId) {
        self.last_by_agent.remove(agent);
    }

    /// The agents whose latest offer was not used, and why.
    pub fn unused(&self) -> impl Iterator<Item = (&AgentId, OfferDeclineReason)> {
        self.last_by_agent
            .iter()
            .filter_map(|(agent, reason)| Some((agent, (*reason)?)))
    }

    /// The statistics as Marathon's `processedOffersSummary`.
    pub fn summary(&self) -> Value {
        let mut last = BTreeMap::new();
        for reason in self.last_by_agent.values().flatten() {
            *last.entry(*reason).or_insert(0) += 1;
        }
        let n_last = u64::try_from(self.last_by_agent.len()).unwrap_or(u64::MAX);
        let mut summary = json!({
            "processedOffersCount": self.processed,
            "unusedOffersCount": self.unused,
            "rejectSummaryLastOffers": steps(n_last, &last),
            "rejectSummaryLaunchAttempt": steps(self.processed, &self.declined_by_reason),
        });
        for (key, at) in [
            ("lastUnusedOfferAt", self.last_unused),
            ("lastUsedOfferAt", self.last_used),
        ] {
            if let Some(at) = at {
                summary[key] = json!(iso(at));
            }
        }
        summary
    }
}

/// The counts for each reason to decline, out of the offers that passed all earlier ones.
fn steps(processed: u64, declined: &BTreeMap<OfferDeclineReason, u64>) -> Vec<Value> {
    let mut remaining = processed;
    OfferDeclineReason::ALL
        .into_iter()
        .map(|reason| {
            let n_declined = declined.get(&reason).copied().unwrap_or(0);
            let step =
                json!({ "reason": reason.name(), "declined": n_declined, "processed": remaining });
            remaining = remaining.saturating_sub(n_declined);
            step
        })
        .collect()
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::OfferFunnel as Funnel;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_funnel_step_counts_only_offers_that_passed_earlier_steps() {
        let mut funnel = OfferFunnel::default();
        funnel.begin(Timestamp::ZERO);
        for (agent, reason) in [
            ("a", Some(OfferDeclineReason::InsufficientCpus)),
            ("b", Some(OfferDeclineReason::UnfulfilledConstraint)),
            ("a", Some(OfferDeclineReason::InsufficientPorts)),
            ("c", None),
        ] {
            funnel.on_offer(Timestamp::ZERO, &AgentId::parse(agent).unwrap(), reason);
        }
        let summary = funnel.summary();
        let step = |list: &str, i: usize| {
            let s = &summary[list][i];
            (
                s["processed"].as_u64().unwrap(),
                s["declined"].as_u64().unwrap(),
            )
        };
        assert_eq!(summary["processedOffersCount"], 4);
        assert_eq!(summary["unusedOffersCount"], 3);
        assert_eq!(step("rejectSummaryLaunchAttempt", 1), (4, 1));
        assert_eq!(step("rejectSummaryLaunchAttempt", 2), (3, 1));
        assert_eq!(step("rejectSummaryLaunchAttempt", 6), (2, 1));
        assert_eq!(step("rejectSummaryLastOffers", 1), (3, 1));
        assert_eq!(step("rejectSummaryLastOffers", 2), (2, 0));
        assert_eq!(step("rejectSummaryLastOffers", 6), (2, 1));
    }
}
