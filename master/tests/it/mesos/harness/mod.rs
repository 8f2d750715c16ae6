//! Runs a test against one master for each transport, and compares what the peers received.
//!
//! Tests are synchronous: they read as scripts, and compile faster than async functions.

mod agent;
mod cluster;
mod framework;
mod socket;
mod values;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

use allotment_master::MasterConfig;
use allotment_proto::json;
use prost::{Message, Name};
use tokio::runtime::Runtime;
use tokio::time::Instant;

pub(super) use agent::{MesosTestAgent, agent_port, registration};
pub(super) use cluster::MesosTestCluster;
pub(super) use framework::ScriptedFramework;
pub(super) use serde_json::{Value, json};
pub(super) use socket::{JSON, PROTOBUF, PendingHttpResponse, request};
pub(super) use values::*;

/// Long enough for a slow machine; only a failing test waits for it.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// The transport of a test's frameworks. With `Grpc`, operators use JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TestTransport {
    Grpc,
    Json,
    Protobuf,
}

/// Runs `test` through gRPC, JSON and protobuf, and asserts that the transcripts are equal.
pub(super) fn scenario(test: fn(&mut MesosTestCluster)) {
    scenario_with(|_| {}, test);
}

pub(super) fn scenario_with(configure: fn(&mut MasterConfig), test: fn(&mut MesosTestCluster)) {
    compare(
        &[
            TestTransport::Grpc,
            TestTransport::Json,
            TestTransport::Protobuf,
        ],
        configure,
        test,
    );
}

/// Like [`scenario`], for the operator API, which has no gRPC form.
pub(super) fn in_both_encodings(test: fn(&mut MesosTestCluster)) {
    compare(
        &[TestTransport::Json, TestTransport::Protobuf],
        |_| {},
        test,
    );
}

/// A setting with which a disconnected agent soon becomes unreachable.
pub(super) fn short_agent_timeout(config: &mut MasterConfig) {
    config.agent_ping_interval = Duration::from_millis(100);
    config.agent_ping_misses = 1000;
    config.agent_timeout = Duration::from_millis(200);
}

fn compare(
    transports: &[TestTransport],
    configure: fn(&mut MasterConfig),
    test: fn(&mut MesosTestCluster),
) {
    let spawn = |&via: &TestTransport| {
        let thread = std::thread::Builder::new().name(format!("{via:?}"));
        let run = move || {
            let mut cluster = MesosTestCluster::start(via, configure);
            test(&mut cluster);
            cluster.transcript.0.take()
        };
        thread.spawn(run).unwrap()
    };
    let threads: Vec<_> = transports.iter().map(spawn).collect();
    let results: Vec<_> = threads.into_iter().map(|thread| thread.join()).collect();
    let mut transcripts = results.into_iter().map(|r| r.expect("the test passes"));
    let first = transcripts.next().unwrap();
    for (other, via) in transcripts.zip(&transports[1..]) {
        for (left, right) in first.iter().zip(&other) {
            assert_eq!(left, right, "{:?} and {via:?} differ", transports[0]);
        }
        assert_eq!(first.len(), other.len());
    }
}

/// The events and messages that a test consumed, without the values that differ between runs.
#[derive(Clone, Default)]
struct Transcript(Rc<RefCell<Vec<String>>>);

impl Transcript {
    fn record(&self, via: TestTransport, kind: &str, body: &Value) {
        let mut body = body.clone();
        normalize(via, &mut body);
        self.0.borrow_mut().push(format!("{kind} {body}"));
    }
}

fn normalize(via: TestTransport, value: &mut Value) {
    match value {
        Value::Object(members) => {
            let documented_differences: &[&str] = match via {
                TestTransport::Grpc => &["exit", "sandbox", "failed_step"],
                TestTransport::Json | TestTransport::Protobuf => &["path"],
            };
            members.retain(|key, _| !documented_differences.contains(&key.as_str()));
            for (key, member) in members {
                match key.as_str() {
                    "timestamp" | "unreachable_time" | "uuid" | "master_info" => {
                        *member = true.into();
                    }
                    _ => normalize(via, member),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| normalize(via, item)),
        Value::String(text) => {
            let words: Vec<&str> = text.split(' ').map(without_id).collect();
            *text = words.join(" ");
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Ids start with the master's UUID. The numbers of offers depend on the timing of rounds.
fn without_id(word: &str) -> &str {
    match word.split_at_checked(36) {
        Some((uuid, rest)) if uuid::Uuid::parse_str(uuid).is_ok() => {
            if rest.starts_with("-O") {
                "-O"
            } else {
                rest
            }
        }
        _ if word.len() >= 13 && word.bytes().all(|byte| byte.is_ascii_digit()) => "TIME",
        _ => word,
    }
}

/// Received items by kind. A test takes each kind in order, and ignores the kinds it does not ask for.
#[derive(Default)]
struct InboxByKind(VecDeque<(String, Value)>);

impl InboxByKind {
    fn take(&mut self, kind: &str) -> Option<Value> {
        let at = self.0.iter().position(|(known, _)| known == kind)?;
        self.0.remove(at).map(|(_, body)| body)
    }
}

struct Deadline(Instant);

impl Deadline {
    fn new() -> Self {
        Self(Instant::now() + TEST_TIMEOUT)
    }

    fn has_passed(&self) -> bool {
        Instant::now() > self.0
    }
}

/// Reads a state until it matches `pattern`.
#[track_caller]
pub(super) fn until(read: &dyn Fn() -> Value, pattern: Value) -> Value {
    let deadline = Deadline::new();
    loop {
        let state = read();
        if mismatch(&state, &pattern).is_none() || deadline.has_passed() {
            assert_like(&state, pattern);
            return state;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

pub(super) fn to_message<M: Message + Name + Default>(value: &Value) -> M {
    json::decode(value.to_string().as_bytes()).unwrap_or_else(|error| panic!("{error}: {value}"))
}

fn to_value<M: Message + Name>(message: &M) -> Value {
    serde_json::from_slice(&json::encode(message)).unwrap()
}

impl TestTransport {
    pub(super) fn media_type(self) -> &'static str {
        if self == Self::Protobuf {
            PROTOBUF
        } else {
            JSON
        }
    }

    pub(super) fn encode<M: Message + Name + Default>(self, call: &Value) -> Vec<u8> {
        match self {
            Self::Protobuf => to_message::<M>(call).encode_to_vec(),
            Self::Grpc | Self::Json => call.to_string().into_bytes(),
        }
    }

    /// Also checks that all required fields are there, as Mesos' clients do.
    fn decode<M: Message + Name + Default>(self, bytes: &[u8]) -> Value {
        if self == Self::Protobuf {
            return to_value(&json::decode_protobuf::<M>(bytes).unwrap());
        }
        json::decode::<M>(bytes).unwrap();
        serde_json::from_slice(bytes).unwrap()
    }
}
