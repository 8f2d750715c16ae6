//! Mesos messages as JSON, the way Mesos writes and reads it.
//!
//! That is not proto3's canonical JSON: names stay as they are in the `.proto` files, 64-bit
//! integers are numbers, optional fields with a default are written even when they are not set,
//! and unknown fields are ignored (`3rdparty/stout/include/stout/protobuf.hpp` of Mesos). Clients
//! rely on all of it. What is written is compact and ASCII, because some clients count
//! characters, not bytes.

pub mod legacy;
mod object;
mod read;
mod schema;
mod validate;
mod wire;
mod write;

use std::sync::LazyLock;

use prost::{Message, Name};
use prost_reflect::{DescriptorPool, MethodDescriptor};

pub use object::{Object, Value, object};
use schema::{MessageSchema, Schema};

/// The maximum number of values in one body. Decoded values are up to a hundred times larger than
/// their encoding.
pub const VALUES_MAX: usize = 1_000_000;
/// The maximum number of entries in one list.
pub const LIST_MAX: usize = 100_000;

static SCHEMA: LazyLock<Schema> =
    LazyLock::new(|| POOL.as_ref().map(Schema::new).unwrap_or_default());

static POOL: LazyLock<Option<DescriptorPool>> = LazyLock::new(|| {
    let bytes: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
    DescriptorPool::decode(bytes).ok()
});

/// The reason that a body cannot be decoded as the expected message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    /// The body is not valid JSON.
    #[error("the body is not valid JSON: {0}")]
    Syntax(String),
    /// The body is not valid protobuf, or encodes another message type.
    #[error("the body is not a valid {message}: {reason}")]
    Protobuf {
        /// The expected message type.
        message: String,
        /// The decoding error.
        reason: String,
    },
    /// A field has an invalid value.
    #[error("field `{field}` must be {expected}, but is {found}")]
    Field {
        /// The field's path from the outermost message.
        field: String,
        /// A description of the valid values.
        expected: &'static str,
        /// The actual value, truncated.
        found: String,
    },
    /// A required field is missing.
    #[error("field `{0}` is required and missing")]
    Missing(String),
    /// The body exceeds [`VALUES_MAX`] or [`LIST_MAX`].
    #[error(
        "field `{0}` is too large: the limits are {LIST_MAX} entries in a list and {VALUES_MAX} \
         values in a request; split the request"
    )]
    TooLarge(String),
}

/// Encodes a message as JSON.
pub fn encode<M: Message + Name>(message: &M) -> Vec<u8> {
    let mut out = Vec::new();
    encode_into(message, &mut out);
    out
}

/// Appends a message to `out`.
pub fn encode_into<M: Message + Name>(message: &M, out: &mut Vec<u8>) {
    if let Ok(shape) = shape_of::<M>() {
        write::message(shape, &message.encode_to_vec(), out);
    }
}

/// Appends the JSON of a message that prost has already encoded as protobuf.
pub fn transcode_into<M: Name>(encoded: &[u8], out: &mut Vec<u8>) {
    if let Ok(shape) = shape_of::<M>() {
        write::message(shape, encoded, out);
    }
}

/// Reads a message from JSON.
///
/// # Errors
/// [`BodyError`] names the field, the expected value and the actual value.
pub fn decode<M: Message + Name + Default>(body: &[u8]) -> Result<M, BodyError> {
    decode_protobuf(&read::to_protobuf(shape_of::<M>()?, body)?)
}

/// Reads a message from protobuf, and checks its required fields and its size.
///
/// # Errors
/// [`BodyError`] names the field.
pub fn decode_protobuf<M: Message + Name + Default>(body: &[u8]) -> Result<M, BodyError> {
    let shape = shape_of::<M>()?;
    let merges = validate::message(shape, body)?;
    let message = M::decode(body).map_err(|error| BodyError::Protobuf {
        message: M::full_name(),
        reason: error.to_string(),
    })?;
    if merges {
        validate::message(shape, &message.encode_to_vec())?;
    }
    Ok(message)
}

/// The RPCs of all services, as `Service/Method`.
pub fn methods() -> Vec<String> {
    let services = POOL.iter().flat_map(DescriptorPool::services);
    let of = |service: prost_reflect::ServiceDescriptor| {
        let name = |method: MethodDescriptor| format!("{}/{}", service.name(), method.name());
        service.methods().map(name).collect::<Vec<_>>()
    };
    services.flat_map(of).collect()
}

/// Encodes the request of an RPC from JSON, without checking required fields. `None` if there is no
/// such RPC, or the JSON does not fit.
pub fn request_of(method: &str, json: &serde_json::Value) -> Option<Vec<u8>> {
    let (service, method) = method.split_once('/')?;
    let service = POOL
        .as_ref()?
        .get_service_by_name(&format!("allot.v1.{service}"))?;
    let method = service.methods().find(|known| known.name() == method)?;
    let shape = SCHEMA.shape(method.input().full_name())?;
    read::to_protobuf(shape, json.to_string().as_bytes()).ok()
}

fn shape_of<M: Name>() -> Result<&'static MessageSchema, BodyError> {
    let name = M::full_name();
    SCHEMA.shape(&name).ok_or_else(|| BodyError::Protobuf {
        message: name,
        reason: "this build has no descriptor for it".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{executor, mesos, scheduler};

    fn text<M: Message + Name>(message: &M) -> String {
        String::from_utf8(encode(message)).unwrap()
    }

    #[test]
    fn written_as_mesos_writes_it() {
        let status = mesos::TaskStatus {
            task_id: mesos::TaskId {
                value: "t\u{e9}\u{1f600}\n".to_owned(),
            },
            state: mesos::TaskState::TaskRunning.into(),
            timestamp: Some(15.0),
            uuid: Some(bytes::Bytes::from_static(b"\0\xff")),
            ..Default::default()
        };
        assert_eq!(
            text(&status),
            r#"{"task_id":{"value":"t\u00e9\ud83d\ude00\n"},"state":"TASK_RUNNING","timestamp":15.0,"uuid":"AP8="}"#
        );
    }

    #[test]
    fn defaults_are_written_even_when_they_are_not_set() {
        let filters = text(&mesos::Filters::default());
        assert_eq!(filters, r#"{"refuse_seconds":5.0}"#);
        let unavailability = mesos::Unavailability {
            start: mesos::TimeInfo {
                nanoseconds: i64::MAX,
            },
            duration: None,
        };
        let expected = r#"{"start":{"nanoseconds":9223372036854775807}}"#;
        assert_eq!(text(&unavailability), expected);
    }

    #[test]
    fn read_as_leniently_as_mesos_reads_it() {
        let body = br#"{
            "type": "SUBSCRIBE", "unknown": {"x": [1]}, "framework_id": null,
            "subscribe": {
                "framework_info": {
                    "user": "u", "name": "n", "failover_timeout": "3.5", "checkpoint": "true",
                    "roles": "web", "capabilities": {"type": "MULTI_ROLE"}
                }
            }
        }"#;
        let call: scheduler::Call = decode(body).unwrap();
        assert_eq!(call.r#type(), scheduler::call::Type::Subscribe);
        assert_eq!(call.framework_id, None);
        let info = call.subscribe.unwrap().framework_info;
        assert_eq!(info.failover_timeout, Some(3.5));
        assert_eq!(info.checkpoint, Some(true));
        assert_eq!(info.roles, ["web"]);
        assert_eq!(info.capabilities.len(), 1);
    }

    #[test]
    fn errors_name_the_problem_and_the_field_path() {
        let read = |body: &str| {
            decode::<executor::Call>(body.as_bytes())
                .unwrap_err()
                .to_string()
        };
        assert!(read("{").contains("not valid JSON"), "{}", read("{"));
        let missing = read(r#"{"framework_id": {"value": "f"}}"#);
        assert_eq!(missing, "field `executor_id` is required and missing");
        let nested = r#"{"framework_id": {"value": "f"}, "executor_id": {"value": "e"},
            "type": "UPDATE", "update": {"status": {"task_id": {"value": "t"}, "state": "GARBAGE"}}}"#;
        assert!(
            read(nested).contains("update.status.state"),
            "{}",
            read(nested)
        );
        let wrong = read(r#"{"framework_id": "f", "executor_id": {"value": "e"}}"#);
        assert!(
            wrong.contains("`framework_id` must be an object"),
            "{wrong}"
        );
        let deep = format!(r#"{{"unknown":{}"#, "[".repeat(100_000));
        assert!(read(&deep).contains("recursion limit"));
    }

    #[test]
    fn protobuf_without_a_required_field_is_refused() {
        let error = decode_protobuf::<executor::Call>(b"").unwrap_err();
        assert_eq!(error, BodyError::Missing("executor_id".to_owned()));
        assert!(decode_protobuf::<executor::Call>(b"\xff\xff").is_err());
    }

    #[test]
    fn message_survives_a_round_trip() {
        let mut task = mesos::TaskInfo {
            name: "n".to_owned(),
            data: Some(bytes::Bytes::from_static(&[0, 159, 146, 150])),
            ..Default::default()
        };
        task.limits.insert(
            "mem".to_owned(),
            mesos::value::Scalar {
                value: f64::INFINITY,
            },
        );
        let back: mesos::TaskInfo = decode(&encode(&task)).unwrap();
        assert_eq!(back, task);
    }
}
