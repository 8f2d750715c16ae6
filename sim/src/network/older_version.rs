//! Emulates what an older version of Allotment sends and understands.
//!
//! That version is the first with replicated masters: `proto/` as it was before shared executors,
//! operations on resources, inverse offers and constraints. It neither sends nor reads unknown
//! fields, like any protobuf decoder, and a message that consists only of such a field is dropped.
//! Its *decisions* are those of the current version, because the old cores are unavailable. So this
//! shows only that everything added since may be absent, on either end and at any time.

use allotment_proto::internal::allot::{
    AgentMessage, MasterMessage, agent_message, master_message,
};
use allotment_proto::scheduler::{Call, Event, call};

use super::streams::{DownstreamMessage, UpstreamMessage};

/// The message as an older version sends or receives it, or `None` if it is dropped.
pub(crate) fn older_up(mut up: UpstreamMessage) -> Option<UpstreamMessage> {
    let known = match &mut up {
        UpstreamMessage::Opened | UpstreamMessage::Closed => true,
        UpstreamMessage::Call(call) => older_call(call),
        UpstreamMessage::Message(message) => older_agent_message(message),
    };
    known.then_some(up)
}

/// The message as an older version sends or receives it, or `None` if it is dropped.
pub(crate) fn older_down(mut down: DownstreamMessage) -> Option<DownstreamMessage> {
    let known = match &mut down {
        DownstreamMessage::Closed { .. } => true,
        DownstreamMessage::Event(event) => older_event(event),
        DownstreamMessage::Message(message) => older_master_message(message),
    };
    known.then_some(down)
}

fn older_call(call: &mut Call) -> bool {
    use call::Type as T;
    let newer = matches!(
        call.r#type(),
        T::AcceptInverseOffers
            | T::DeclineInverseOffers
            | T::Shutdown
            | T::Message
            | T::UpdateFramework
            | T::AcknowledgeOperationStatus
            | T::ReconcileOperations
    );
    if let Some(subscribe) = &mut call.subscribe {
        subscribe.offer_constraints = None;
        subscribe.attempt = None;
        subscribe.framework_info.offer_filters.clear();
    }
    for request in call.request.iter_mut().flat_map(|r| &mut r.requests) {
        request.demand = None;
    }
    call.statement = None;
    call.readiness = None;
    !newer
}

fn older_event(event: &mut Event) -> bool {
    allotment_proto::plan::PlanReport::strip(event);
    for offer in event.offers.iter_mut().flat_map(|o| &mut o.offers) {
        offer.unavailability = None;
    }
    event.inverse_offers.is_none()
        && event.rescind_inverse_offer.is_none()
        && event.update_operation_status.is_none()
}

fn older_agent_message(message: &mut AgentMessage) -> bool {
    use agent_message::Message as M;
    match &mut message.message {
        Some(
            M::ExecutorEnded(_)
            | M::ExecutorMessage(_)
            | M::Usage(_)
            | M::RevocableEstimate(_)
            | M::Host(_)
            | M::Network(_)
            | M::NetworkApplied(_)
            | M::NetworkInterest(_)
            | M::LatestStatus(_),
        ) => false,
        Some(M::Register(register)) => {
            register.executors.clear();
            register.attempt = None;
            true
        }
        Some(M::Update(_) | M::Pong(_) | M::Unregister(_)) | None => true,
    }
}

fn older_master_message(message: &mut MasterMessage) -> bool {
    use master_message::Message as M;
    match &mut message.message {
        Some(
            M::ApplyResources(_)
            | M::ExecutorMessage(_)
            | M::ShutdownExecutor(_)
            | M::UsageRecorded(_)
            | M::Network(_),
        ) => false,
        Some(M::Launch(launch)) => {
            launch.group_executor = None;
            launch.running_executors.clear();
            for task in &mut launch.tasks {
                task.limits.clear();
            }
            launch.framework.offer_filters.clear();
            true
        }
        Some(
            M::Registered(_)
            | M::Rejected(_)
            | M::Kill(_)
            | M::Acknowledge(_)
            | M::Ping(_)
            | M::ShutdownFramework(_),
        )
        | None => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_proto::internal::allot;
    use allotment_proto::{mesos, scheduler};

    #[test]
    fn an_older_version_receives_no_newer_offer_fields_or_inverse_offers() {
        let offer = mesos::Offer {
            unavailability: Some(mesos::Unavailability::default()),
            ..Default::default()
        };
        let event = Event {
            offers: Some(scheduler::event::Offers {
                offers: vec![offer],
            }),
            ..Default::default()
        };
        let Some(DownstreamMessage::Event(heard)) =
            older_down(DownstreamMessage::Event(Box::new(event)))
        else {
            panic!("nothing is left of an offer");
        };
        assert!(heard.offers.unwrap().offers[0].unavailability.is_none());
        let inverse = Event {
            inverse_offers: Some(scheduler::event::InverseOffers::default()),
            ..Default::default()
        };
        assert!(older_down(DownstreamMessage::Event(Box::new(inverse))).is_none());
    }

    #[test]
    fn an_older_agent_reports_no_executors() {
        let register = allot::Register {
            executors: vec![allot::ExecutorRecord::default()],
            attempt: Some(allot::Attempt::default()),
            ..Default::default()
        };
        let message = AgentMessage {
            message: Some(agent_message::Message::Register(register)),
        };
        let Some(UpstreamMessage::Message(said)) =
            older_up(UpstreamMessage::Message(Box::new(message)))
        else {
            panic!("nothing is left of a registration");
        };
        match said.message {
            Some(agent_message::Message::Register(register)) => {
                assert!(register.executors.is_empty());
                assert_eq!(register.attempt, None);
            }
            other => panic!("{other:?}"),
        }
    }
}
