//! Cluster events about offers.
//!
//! A busy framework responds to thousands of offers a second. The first is published immediately,
//! together with any others from the same turn. After that, each framework and outcome gets at most
//! one summary event every [`OFFER_EVENT_INTERVAL`]. The summaries count every offer. The events
//! sent to frameworks themselves are not affected.

use std::time::Duration;

use allotment_types::{AgentId, Fixed, Resources, Timestamp};

use crate::internal::core::text::format_resources_brief;

/// The minimum interval between two events of one framework and outcome: frequent enough to follow
/// by eye, and at most fifty events a second.
const OFFER_EVENT_INTERVAL: Duration = Duration::from_millis(100);

/// The outcome of an offer, in Mesos terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum OfferOutcome {
    /// The offer was sent.
    Sent,
    /// The offer was accepted and used for this many tasks, possibly none.
    Accepted { n_tasks: usize },
    /// The offer was returned unused, and is filtered for this long.
    Declined { refuse_for: Duration },
    /// The offer was rescinded because the agent left or the resources are needed.
    Rescinded,
    /// The offer timed out without a response, and is filtered for this long.
    Expired { refuse_for: Duration },
}

/// The outcomes of one framework's offers since its last published events.
#[derive(Debug, Default)]
pub(in super::super) struct PendingOfferEvents {
    /// One entry for each kind of outcome, in order of first occurrence.
    outcomes: Vec<OfferOutcomeSlot>,
}

#[derive(Debug)]
struct OfferOutcomeSlot {
    kind: &'static str,
    next_event_at: Timestamp,
    summary: Option<OfferEventSummary>,
}

#[derive(Debug)]
struct OfferEventSummary {
    /// The first outcome, with the total number of tasks and the longest filter duration.
    outcome: OfferOutcome,
    n_offers: usize,
    amount: SummarizedResources,
    /// The agent's id and hostname, if all offers were for one agent.
    agent: Option<(AgentId, String)>,
}

impl PendingOfferEvents {
    /// Adds offers for one agent, whose display name is `hostname`. Returns when the event is due,
    /// unless it is already scheduled.
    pub(in super::super) fn add(
        &mut self,
        now: Timestamp,
        outcome: OfferOutcome,
        n_offers: usize,
        resources: &Resources,
        agent: &AgentId,
        hostname: impl FnOnce() -> String,
    ) -> Option<Timestamp> {
        let kind = outcome.kind();
        let index = self.outcomes.iter().position(|slot| slot.kind == kind);
        let index = index.unwrap_or_else(|| {
            self.outcomes.push(OfferOutcomeSlot {
                kind,
                next_event_at: Timestamp::ZERO,
                summary: None,
            });
            self.outcomes.len() - 1
        });
        let slot = self.outcomes.get_mut(index)?;
        if let Some(summary) = &mut slot.summary {
            summary.add(outcome, n_offers, resources, agent);
            return None;
        }
        slot.summary = Some(OfferEventSummary {
            outcome,
            n_offers,
            amount: SummarizedResources::One(resources.clone()),
            agent: Some((agent.clone(), hostname())),
        });
        Some(slot.next_event_at.max(now))
    }

    /// Removes the summaries that are due, and formats them for the framework called `name`.
    pub(in super::super) fn take_due(&mut self, now: Timestamp, name: &str) -> Vec<OfferSummary> {
        let mut due = Vec::new();
        for slot in &mut self.outcomes {
            // Outcomes that are not due yet have their own timers.
            if slot.next_event_at > now {
                continue;
            }
            let Some(summary) = slot.summary.take() else {
                continue;
            };
            slot.next_event_at = now + OFFER_EVENT_INTERVAL;
            due.push(OfferSummary {
                kind: slot.kind,
                message: summary.message(name),
                agent: summary.agent.map(|(id, _)| id),
            });
        }
        due
    }
}

/// A cluster event that sums up offers of one framework.
#[derive(Debug)]
pub(in super::super) struct OfferSummary {
    pub(in super::super) kind: &'static str,
    /// Set if all the offers were for one agent.
    pub(in super::super) agent: Option<AgentId>,
    pub(in super::super) message: String,
}

/// The resources of the offers in a summary.
#[derive(Debug)]
enum SummarizedResources {
    /// All resources of a single offer.
    One(Resources),
    /// The CPUs and memory of several offers, as plain numbers: a bundle for each of ten thousand
    /// offers would cost as much as the offers.
    Several { cpus: Fixed, mem: Fixed },
}

impl SummarizedResources {
    fn plus(&self, more: &Resources) -> Self {
        let (cpus, mem) = match self {
            Self::One(first) => (first.cpus(), first.mem()),
            Self::Several { cpus, mem } => (*cpus, *mem),
        };
        Self::Several {
            cpus: cpus.saturating_add(more.cpus()),
            mem: mem.saturating_add(more.mem()),
        }
    }

    fn resources(&self) -> Resources {
        match self {
            Self::One(resources) => resources.clone(),
            Self::Several { cpus, mem } => Resources::cpus_mem(*cpus, *mem),
        }
    }
}

impl OfferOutcome {
    fn merge(self, other: Self) -> Self {
        match (self, other) {
            (Self::Accepted { n_tasks }, Self::Accepted { n_tasks: more }) => Self::Accepted {
                n_tasks: n_tasks + more,
            },
            (Self::Declined { refuse_for }, Self::Declined { refuse_for: other }) => {
                Self::Declined {
                    refuse_for: refuse_for.max(other),
                }
            }
            (Self::Expired { refuse_for }, Self::Expired { refuse_for: other }) => Self::Expired {
                refuse_for: refuse_for.max(other),
            },
            (same, _) => same,
        }
    }

    const fn kind(self) -> &'static str {
        match self {
            Self::Sent => "offer-sent",
            Self::Accepted { .. } => "offer-accepted",
            Self::Declined { .. } => "offer-declined",
            Self::Rescinded => "offer-rescinded",
            Self::Expired { .. } => "offer-expired",
        }
    }
}

impl OfferEventSummary {
    fn add(
        &mut self,
        outcome: OfferOutcome,
        n_offers: usize,
        resources: &Resources,
        agent: &AgentId,
    ) {
        self.outcome = self.outcome.merge(outcome);
        self.n_offers += n_offers;
        self.amount = self.amount.plus(resources);
        if self.agent.as_ref().is_some_and(|(known, _)| known != agent) {
            self.agent = None;
        }
    }

    /// The human-readable event message for the framework called `name`.
    fn message(&self, name: &str) -> String {
        let (n_offers, resources) = (
            &self.n_offers,
            format_resources_brief(&self.amount.resources()),
        );
        let host_suffix = match &self.agent {
            Some((_, hostname)) => format!(" on {hostname}"),
            None => String::new(),
        };
        let offers = match n_offers {
            1 => "an offer".to_owned(),
            n => format!("{n} offers"),
        };
        match self.outcome {
            OfferOutcome::Sent if *n_offers == 1 => {
                format!("{name} is offered {resources}{host_suffix}")
            }
            OfferOutcome::Sent => {
                format!("{name} gets {offers}{host_suffix} with a total of {resources}")
            }
            OfferOutcome::Accepted { n_tasks: 0 } => {
                format!("{name} accepts {offers}{host_suffix} and launches nothing")
            }
            OfferOutcome::Accepted { n_tasks } => {
                let tasks = if n_tasks == 1 { "task" } else { "tasks" };
                format!(
                    "{name} accepts {offers}{host_suffix} and launches {n_tasks} {tasks} with {resources}"
                )
            }
            OfferOutcome::Declined { refuse_for } => format!(
                "{name} declines {offers}{host_suffix} with {resources} for {} s",
                refuse_for.as_secs_f64()
            ),
            OfferOutcome::Rescinded => {
                format!("rescinded {offers}{host_suffix} with {resources} from {name}")
            }
            OfferOutcome::Expired { refuse_for } => format!(
                "{name} did not respond in time to {offers}{host_suffix} with {resources}; the \
                 resources are rescinded and withheld from it for {} s",
                refuse_for.as_secs_f64()
            ),
        }
    }
}
