//! Inverse offers: frameworks are asked to vacate an agent before it becomes unavailable.
//!
//! Their responses are a hint for the operator, and never cause a task to be killed (Mesos:
//! `maintenance.md`).

use std::collections::BTreeMap;

use allotment_allocator::{InverseAllocation, Unavailability};
use allotment_proto::mesos::maintenance::{InverseOfferStatus, inverse_offer_status};
use allotment_proto::{allot, mesos, scheduler};
use allotment_types::{AgentId, FrameworkId, Timestamp};

use super::OfferTracker;
use crate::internal::core::agents::agent::MasterAgent;
use crate::internal::core::output::empty_event;
use crate::internal::core::tables::ClusterTables;

/// A framework's decision on an inverse offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum InverseOfferDecision {
    /// The framework has not responded yet.
    Pending,
    /// The framework will vacate the agent in time.
    Accepted,
    /// The framework prefers to stay on the agent.
    Declined,
}

/// A framework's decision on an inverse offer, with its time.
#[derive(Debug, Clone, Copy)]
pub(in super::super) struct InverseOfferResponse {
    decision: InverseOfferDecision,
    since: Timestamp,
}

/// The outstanding inverse offers. They share their numbering with offers.
#[derive(Debug, Default)]
pub(super) struct InverseOffers(BTreeMap<u64, (FrameworkId, AgentId)>);

impl InverseOfferResponse {
    pub(in super::super) const fn new(decision: InverseOfferDecision, since: Timestamp) -> Self {
        Self { decision, since }
    }

    pub(in super::super) const fn decision(self) -> InverseOfferDecision {
        self.decision
    }

    pub(in super::super) fn status(self, framework: &FrameworkId) -> InverseOfferStatus {
        let status = match self.decision {
            InverseOfferDecision::Pending => inverse_offer_status::Status::Unknown,
            InverseOfferDecision::Accepted => inverse_offer_status::Status::Accept,
            InverseOfferDecision::Declined => inverse_offer_status::Status::Decline,
        };
        InverseOfferStatus {
            status: status.into(),
            framework_id: framework.into(),
            timestamp: allotment_proto::convert::time_to_wire(self.since),
        }
    }
}

impl OfferTracker {
    /// Records an inverse offer. Returns its wire form, and the answer to keep until one arrives.
    pub(in super::super) fn make_inverse(
        &mut self,
        now: Timestamp,
        allocation: InverseAllocation,
        agent: &MasterAgent,
    ) -> (mesos::InverseOffer, InverseOfferResponse) {
        let number = self.next_number();
        let wire = mesos::InverseOffer {
            id: self.wire_id(number),
            url: agent.wire_url.clone(),
            framework_id: (&allocation.framework).into(),
            agent_id: Some((&allocation.agent).into()),
            unavailability: unavailability_to_wire(allocation.unavailability),
            resources: Vec::new(),
        };
        self.inverse
            .0
            .insert(number, (allocation.framework, allocation.agent));
        (
            wire,
            InverseOfferResponse::new(InverseOfferDecision::Pending, now),
        )
    }

    /// Removes an inverse offer if it was made to `framework`, and returns its agent.
    pub(in super::super) fn take_inverse(
        &mut self,
        framework: &FrameworkId,
        offer: &mesos::OfferId,
    ) -> Option<AgentId> {
        let number = self.parse_number(&offer.value)?;
        self.inverse
            .0
            .get(&number)
            .filter(|(owner, _)| owner == framework)?;
        self.inverse.0.remove(&number).map(|(_, agent)| agent)
    }

    /// Removes the inverse offers that `selects` accepts, and returns them by number.
    pub(in super::super) fn remove_inverse(
        &mut self,
        selects: impl Fn(&FrameworkId, &AgentId) -> bool,
    ) -> Vec<(u64, (FrameworkId, AgentId))> {
        let mut removed = Vec::new();
        self.inverse.0.retain(|number, (framework, agent)| {
            let is_selected = selects(framework, agent);
            if is_selected {
                removed.push((*number, (framework.clone(), agent.clone())));
            }
            !is_selected
        });
        removed
    }

    pub(in super::super) fn rescind_inverse_event(&self, number: u64) -> scheduler::Event {
        let mut event = empty_event(scheduler::event::Type::RescindInverseOffer);
        event.rescind_inverse_offer = Some(scheduler::event::RescindInverseOffer {
            inverse_offer_id: self.wire_id(number),
        });
        event
    }

    /// The outstanding inverse offers.
    pub(in super::super) fn outstanding_inverse_offers(
        &self,
        cluster: ClusterTables<'_>,
    ) -> Vec<mesos::InverseOffer> {
        let wire = |(number, (framework, id)): (&u64, &(FrameworkId, AgentId))| {
            let agent = cluster.agents.get(id)?;
            Some(mesos::InverseOffer {
                id: self.wire_id(*number),
                url: agent.wire_url.clone(),
                framework_id: framework.into(),
                agent_id: Some(id.into()),
                unavailability: unavailability_to_wire(
                    agent.maintenance.announced_unavailability()?,
                ),
                resources: Vec::new(),
            })
        };
        self.inverse.0.iter().filter_map(wire).collect()
    }
}

pub(in super::super) fn answer_views(
    cluster: ClusterTables<'_>,
    agent: &MasterAgent,
) -> Vec<allot::InverseAnswer> {
    let view = |(id, answer): (&FrameworkId, &InverseOfferResponse)| allot::InverseAnswer {
        framework_id: id.to_string(),
        framework_name: cluster.framework_name(id),
        answer: match answer.decision {
            InverseOfferDecision::Pending => "asked",
            InverseOfferDecision::Accepted => "accepted",
            InverseOfferDecision::Declined => "declined",
        }
        .to_owned(),
        since: answer.since.as_secs_f64(),
    };
    agent.inverse_responses.iter().map(view).collect()
}

/// Converts an unavailability to its wire format.
pub(in super::super) fn unavailability_to_wire(
    unavailability: Unavailability,
) -> mesos::Unavailability {
    mesos::Unavailability {
        start: allotment_proto::convert::time_to_wire(unavailability.start),
        duration: unavailability
            .duration
            .map(allotment_proto::convert::duration_to_wire),
    }
}
