//! Message size limits. The receiver of a larger message breaks the stream, as gRPC does.

use allotment_proto::{CALL_LEN_MAX, MESSAGE_LEN_MAX};
use prost::Message;

use super::streams::{Down, Up};

/// Whether the message is within a master's size limit.
pub(crate) fn fits_up(up: &Up) -> bool {
    let len = match up {
        Up::Opened | Up::Closed => 0,
        Up::Call(call) => call.encoded_len(),
        Up::Message(message) => message.encoded_len(),
    };
    len <= CALL_LEN_MAX
}

/// Whether the message is within the size limit of an agent or a framework.
pub(crate) fn fits_down(down: &Down) -> bool {
    let len = match down {
        Down::Closed { .. } => 0,
        Down::Event(event) => event.encoded_len(),
        Down::Message(message) => message.encoded_len(),
    };
    len <= MESSAGE_LEN_MAX
}
