//! One trace, and its spans in the JSON encoding of OTLP.

use allotment_types::Timestamp;
use serde_json::{Value, json};

const KIND_INTERNAL: u8 = 1;
const STATUS_ERROR: u8 = 2;

/// The timeline of one submission, up to its first task.
#[derive(Debug, Default)]
pub(super) struct SubmissionTrace {
    pub(super) subject: String,
    pub(super) received: Timestamp,
    pub(super) stored: Timestamp,
    pub(super) launched: Timestamp,
    pub(super) ended: Timestamp,
    pub(super) agent: String,
    pub(super) task: String,
    /// The reason why the task never ran.
    pub(super) failure: Option<String>,
}

pub(super) fn attribute(key: &str, value: &str) -> Value {
    json!({ "key": key, "value": { "stringValue": value } })
}

impl SubmissionTrace {
    /// The root span and its three children. `id` is random.
    pub(super) fn spans(&self, kind: &str, id: u128) -> [Value; 4] {
        let span_id = |number: u8| format!("{:015x}{number}", id >> 68);
        let span =
            |number, name: &str, from: Timestamp, to: Timestamp, failure: &Option<String>| {
                let failed = |reason| json!({ "code": STATUS_ERROR, "message": reason });
                json!({
                    "traceId": format!("{id:032x}"),
                    "spanId": span_id(number),
                    "parentSpanId": if number == 1 { String::new() } else { span_id(1) },
                    "name": name,
                    "kind": KIND_INTERNAL,
                    "startTimeUnixNano": from.as_nanos().to_string(),
                    "endTimeUnixNano": to.as_nanos().to_string(),
                    "status": failure.as_ref().map_or_else(|| json!({}), failed),
                    "attributes": [
                        attribute(&format!("allotment.{kind}"), &self.subject),
                        attribute("allotment.task", &self.task),
                        attribute("allotment.agent", &self.agent),
                    ],
                })
            };
        [
            span(
                1,
                &format!("submit {kind}"),
                self.received,
                self.ended,
                &self.failure,
            ),
            span(2, "store", self.received, self.stored, &None),
            span(3, "wait for an offer", self.stored, self.launched, &None),
            span(
                4,
                "start the first task",
                self.launched,
                self.ended,
                &self.failure,
            ),
        ]
    }
}
