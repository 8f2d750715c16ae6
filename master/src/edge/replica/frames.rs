//! Splits Raft messages into frames small enough that a slow link still shows progress.

use allotment_proto::allot;
use allotment_raft::wire;
use bytes::{Bytes, BytesMut};
use prost::Message as _;
use tonic::Status;

const FRAME_LEN: usize = 256 * 1024;

/// Splits a message into frames.
pub(super) fn split_into_frames(message: &allot::RaftMessage) -> Vec<allot::RaftFrame> {
    let mut rest = Bytes::from(message.encode_to_vec());
    let mut frames = Vec::new();
    while rest.len() > FRAME_LEN {
        frames.push(allot::RaftFrame {
            data: rest.split_to(FRAME_LEN),
            last: false,
        });
    }
    frames.push(allot::RaftFrame {
        data: rest,
        last: true,
    });
    frames
}

/// The frame after the last one, which confirms that a stream's messages were received.
pub(in super::super) fn end() -> allot::RaftFrame {
    allot::RaftFrame::default()
}

/// The frames of a message received so far.
#[derive(Debug, Default)]
pub(in super::super) struct FrameAssembler(BytesMut);

impl FrameAssembler {
    /// Adds a frame, and returns the message if it was the last one.
    ///
    /// # Errors
    /// A status for the sender if the message is too large or cannot be decoded.
    pub(in super::super) fn add(
        &mut self,
        frame: allot::RaftFrame,
    ) -> Result<Option<allot::RaftMessage>, Status> {
        if self.0.len() + frame.data.len() > wire::MESSAGE_LEN_MAX {
            return Err(Status::resource_exhausted("a Raft message is too large"));
        }
        let assembled = if self.0.is_empty() && frame.last {
            frame.data
        } else {
            self.0.extend_from_slice(&frame.data);
            if !frame.last {
                return Ok(None);
            }
            self.0.split().freeze()
        };
        let decoded = allot::RaftMessage::decode(assembled);
        let decoded = decoded
            .map_err(|error| Status::invalid_argument(format!("invalid Raft message: {error}")))?;
        Ok(Some(decoded))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_reassemble_into_the_original_message() {
        let message = allot::RaftMessage {
            kind: 3,
            to: 1,
            from: 2,
            term: 7,
            context: Some(vec![5; 2 * FRAME_LEN + 1].into()),
            ..Default::default()
        };
        let frames = split_into_frames(&message);
        assert_eq!(frames.len(), 3);
        let mut pieces = FrameAssembler::default();
        for _ in 0..2 {
            let mut made = Vec::new();
            for frame in frames.clone() {
                made.extend(pieces.add(frame).unwrap());
            }
            assert_eq!(made, std::slice::from_ref(&message));
        }
        assert_eq!(pieces.add(end()).unwrap(), None);
        let garbage = allot::RaftFrame {
            data: "no message".into(),
            last: true,
        };
        assert!(pieces.add(garbage).is_err());
    }
}
