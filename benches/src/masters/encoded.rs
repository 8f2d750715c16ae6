//! Pre-encoded messages of simulated agents.
//!
//! A real agent encodes its registration on its own machine. Here thousands of agents share the
//! machine with the measured master, so they keep their messages encoded in advance.

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use bytes::{BufMut as _, Bytes};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};

use super::wire;

/// `register` in `AgentMessage`.
const REGISTER: u32 = 1;

/// A task as part of a registration. Concatenated protobuf messages decode as one message with the
/// fields of all of them.
#[derive(Clone, PartialEq, Message)]
struct OneTask {
    /// As in `Register`.
    #[prost(message, optional, tag = "5")]
    task: Option<allot::TaskRecord>,
}

/// A task, ready for [`registration`].
pub(super) fn task(record: allot::TaskRecord) -> Bytes {
    let task = Some(record);
    OneTask { task }.encode_to_vec().into()
}

/// Encodes a registration with these tasks in addition to those that it lists itself.
pub(super) fn registration<'a>(
    register: &allot::Register,
    tasks: impl Iterator<Item = &'a Bytes> + Clone,
) -> Bytes {
    let of_tasks: usize = tasks.clone().map(Bytes::len).sum();
    let len = register.encoded_len() + of_tasks;
    let mut message = wire::frame(key_len(REGISTER) + encoded_len_varint(len as u64) + len);
    encode_key(REGISTER, WireType::LengthDelimited, &mut message);
    encode_varint(len as u64, &mut message);
    // A `BytesMut` grows as needed.
    let _ = register.encode(&mut message);
    for task in tasks {
        message.put_slice(task);
    }
    message.freeze()
}

pub(super) fn message(payload: AgentMessageKind) -> Bytes {
    let message = Some(payload);
    wire::framed(&allot::AgentMessage { message })
}

#[cfg(test)]
mod tests {
    use allotment_proto::mesos;
    use bytes::Buf as _;

    use super::*;

    #[test]
    fn a_registration_made_of_parts_is_the_same_message() {
        let record = |id: &str| allot::TaskRecord {
            framework_id: mesos::FrameworkId {
                value: "f".to_owned(),
            },
            task: mesos::TaskInfo {
                task_id: mesos::TaskId {
                    value: id.to_owned(),
                },
                ..Default::default()
            },
            state: mesos::TaskState::TaskRunning.into(),
            details: None,
        };
        let head = allot::Register {
            url: "http://127.0.0.1:1".to_owned(),
            ..Default::default()
        };
        let parts = [task(record("a")), task(record("b"))];
        let mut bytes = registration(&head, parts.iter());
        let whole = allot::Register {
            tasks: vec![record("a"), record("b")],
            ..head
        };
        assert_eq!(bytes.get_u8(), 0);
        assert_eq!(bytes.get_u32() as usize, bytes.len());
        let decoded = allot::AgentMessage::decode(bytes).unwrap();
        assert_eq!(decoded.message, Some(AgentMessageKind::Register(whole)));
    }
}
