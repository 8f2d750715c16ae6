//! Message size limits. The receiver of a larger message breaks the stream, as gRPC does.

use allotment_proto::{CALL_LEN_MAX, MESSAGE_LEN_MAX};
use prost::Message;

use super::streams::{DownstreamMessage, UpstreamMessage};

/// Whether the message is within a master's size limit.
pub(crate) fn fits_up(up: &UpstreamMessage) -> bool {
    let len = match up {
        UpstreamMessage::Opened | UpstreamMessage::Closed => 0,
        UpstreamMessage::Call(call) => call.encoded_len(),
        UpstreamMessage::Message(message) => message.encoded_len(),
    };
    len <= CALL_LEN_MAX
}

/// Whether the message is within the size limit of an agent or a framework.
pub(crate) fn fits_down(down: &DownstreamMessage) -> bool {
    let len = match down {
        DownstreamMessage::Closed { .. } => 0,
        DownstreamMessage::Event(event) => event.encoded_len(),
        DownstreamMessage::Message(message) => message.encoded_len(),
    };
    len <= MESSAGE_LEN_MAX
}
