//! Which messages the protocol allows to be lost or duplicated.
//!
//! A real stream loses only its tail. However, updates are retried until they are acknowledged, and
//! an unanswered offer expires by itself; the simulator tests those guarantees by also dropping
//! such messages in mid-stream. Likewise, any message that may be repeated after a reconnection is
//! sometimes duplicated.

use allotment_proto::internal::allot::{agent_message, master_message};
use allotment_proto::scheduler;

use super::streams::{DownstreamMessage, UpstreamMessage};

/// The faults allowed for a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AllowedMessageFaults {
    pub(crate) may_be_lost: bool,
    pub(crate) can_be_duplicated: bool,
}

const NOTHING: AllowedMessageFaults = AllowedMessageFaults {
    may_be_lost: false,
    can_be_duplicated: false,
};
const BOTH: AllowedMessageFaults = AllowedMessageFaults {
    may_be_lost: true,
    can_be_duplicated: true,
};
const LOSS: AllowedMessageFaults = AllowedMessageFaults {
    may_be_lost: true,
    can_be_duplicated: false,
};
const DUPLICATION: AllowedMessageFaults = AllowedMessageFaults {
    may_be_lost: false,
    can_be_duplicated: true,
};

pub(crate) fn of_up(up: &UpstreamMessage) -> AllowedMessageFaults {
    match up {
        UpstreamMessage::Opened | UpstreamMessage::Closed => NOTHING,
        UpstreamMessage::Call(call) => match call.r#type() {
            scheduler::call::Type::Acknowledge | scheduler::call::Type::Reconcile => BOTH,
            scheduler::call::Type::Kill => DUPLICATION,
            _ => NOTHING,
        },
        UpstreamMessage::Message(message) => match &message.message {
            Some(agent_message::Message::Update(_)) => BOTH,
            Some(agent_message::Message::Pong(_)) => LOSS,
            Some(_) | None => NOTHING,
        },
    }
}

pub(crate) fn of_down(down: &DownstreamMessage) -> AllowedMessageFaults {
    match down {
        DownstreamMessage::Closed { .. } => NOTHING,
        DownstreamMessage::Event(event) => {
            if let Some(update) = &event.update {
                // Updates that the master generates itself are sent only once.
                return if update.status.uuid.is_some() {
                    BOTH
                } else {
                    DUPLICATION
                };
            }
            if event.offers.is_some() || event.rescind.is_some() {
                return LOSS;
            }
            NOTHING
        }
        DownstreamMessage::Message(message) => match &message.message {
            Some(master_message::Message::Acknowledge(_)) => BOTH,
            Some(master_message::Message::Ping(_)) => LOSS,
            Some(master_message::Message::Launch(_) | master_message::Message::Kill(_)) => {
                DUPLICATION
            }
            Some(_) | None => NOTHING,
        },
    }
}
