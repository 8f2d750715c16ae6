//! A status update and an offer, written and read as protobuf and as JSON:
//! `cargo bench -p allotment-proto --bench codecs`.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::fmt::Debug;
use std::hint::black_box;
use std::time::Duration;

use allotment_proto::{json, mesos};
use bytes::Bytes;
use criterion::{Criterion, criterion_group, criterion_main};
use prost::{Message, Name};

/// The status that an agent sends for a running task.
const UPDATE: &str = r#"{
    "task_id": {"value": "web.instance-1f0c6f3e-7a34-11ee-b962-0242ac120002._app.1"},
    "state": "TASK_RUNNING",
    "source": "SOURCE_EXECUTOR",
    "agent_id": {"value": "041c0287-6e54-4d88-a262-fb9e3b1a1557-S12"},
    "timestamp": 1700000000.25,
    "uuid": "AAECAwQFBgcICQoLDA0ODw==",
    "container_status": {"network_infos": [{"ip_addresses": [
        {"protocol": "IPv4", "ip_address": "10.77.0.1"}]}]}
}"#;

/// An offer of the remaining resources of an agent that runs tasks.
const OFFER: &str = r#"{
    "id": {"value": "041c0287-6e54-4d88-a262-fb9e3b1a1557-O123456"},
    "framework_id": {"value": "041c0287-6e54-4d88-a262-fb9e3b1a1557-0003"},
    "agent_id": {"value": "041c0287-6e54-4d88-a262-fb9e3b1a1557-S12"},
    "hostname": "node12.example.org",
    "resources": [
        {"name": "cpus", "type": "SCALAR", "scalar": {"value": 7.5}},
        {"name": "mem", "type": "SCALAR", "scalar": {"value": 24576}},
        {"name": "disk", "type": "SCALAR", "scalar": {"value": 512000}},
        {"name": "ports", "type": "RANGES", "ranges": {"range": [
            {"begin": 31000, "end": 31007}, {"begin": 31010, "end": 32000}]}}
    ],
    "attributes": [{"name": "rack", "type": "TEXT", "text": {"value": "r7"}}]
}"#;

fn codec<M: Message + Name + Default + PartialEq + Debug>(
    criterion: &mut Criterion,
    what: &str,
    text: &str,
) {
    // Mesos' JSON includes the defaults of unset fields, so a message is stable only after one
    // round trip.
    let text = json::encode(&json::decode::<M>(text.as_bytes()).unwrap());
    let message: M = json::decode(&text).unwrap();
    let protobuf = Bytes::from(message.encode_to_vec());
    assert_eq!(M::decode(protobuf.clone()).unwrap(), message);
    assert_eq!(json::encode(&message), text);

    let mut group = criterion.benchmark_group(what);
    group.bench_function("write protobuf", |bench| {
        bench.iter(|| black_box(&message).encode_to_vec());
    });
    group.bench_function("read protobuf", |bench| {
        bench.iter(|| M::decode(black_box(&protobuf).clone()).unwrap());
    });
    group.bench_function("write JSON", |bench| {
        bench.iter(|| json::encode(black_box(&message)));
    });
    group.bench_function("read JSON", |bench| {
        bench.iter(|| json::decode::<M>(black_box(&text)).unwrap());
    });
    group.finish();
}

fn codecs(criterion: &mut Criterion) {
    codec::<mesos::TaskStatus>(criterion, "status update", UPDATE);
    codec::<mesos::Offer>(criterion, "offer", OFFER);
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1));
    targets = codecs
}
criterion_main!(benches);
