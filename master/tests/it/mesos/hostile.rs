//! Oversized, slow and too frequent requests fail without harm to other clients.

use std::io::Write as _;
use std::net::TcpStream;

use super::harness::*;

const AS_JSON: (&str, &str) = ("Content-Type", JSON);

/// Sends the head of a request, and the first bytes of its body.
fn stalled(c: &MesosTestCluster, path: &str, len: usize) -> TcpStream {
    let mut socket = TcpStream::connect(&c.address).unwrap();
    let head = format!("Host: x\r\nContent-Type: {JSON}\r\nContent-Length: {len}");
    write!(socket, "POST {path} HTTP/1.1\r\n{head}\r\n\r\n{{\"type\"").unwrap();
    socket
}

/// Another framework can run a task, and an operator can see it.
#[track_caller]
fn assert_serves(c: &MesosTestCluster) {
    let _peers = c.running();
    assert_like(
        &c.get("GET_TASKS"),
        json!({"tasks": [{"state": "TASK_RUNNING"}]}),
    );
}

#[test]
fn an_oversized_body_gets_413_before_it_is_sent() {
    let c = MesosTestCluster::json();
    for path in [
        "/api/v1/scheduler",
        "/api/v1",
        "/reserve",
        "/maintenance/schedule",
    ] {
        PendingHttpResponse::read(stalled(&c, path, (16 << 20) + 1)).is(413, "16777216");
    }
    assert_serves(&c);
}

#[test]
fn an_oversized_list_gets_413_with_the_name_of_the_field() {
    let c = MesosTestCluster::json();
    let f = c.framework(patched(&info(), json!({"roles": null})));
    let error = f.post(413, "REVIVE", json!({"roles": vec![""; 100_001]}));
    assert!(error.contains("revive.roles"), "{error}");
    assert_serves(&c);
}

#[test]
fn a_deeply_nested_body_gets_400() {
    let c = MesosTestCluster::json();
    let json = format!(r#"{{"type":"GET_HEALTH","unknown":{}"#, "[".repeat(100_000));
    // Each pair of bytes starts a group in an unknown field.
    let protobuf = [[0xa3, 0x06]; 50_000].concat();
    for api in ["POST /api/v1/scheduler", "POST /api/v1"] {
        c.http(api, &[AS_JSON], json.as_bytes()).is(400, "");
        c.http(api, &[("Content-Type", PROTOBUF)], &protobuf)
            .is(400, "");
    }
    assert_serves(&c);
}

#[test]
fn stalled_requests_do_not_delay_other_clients() {
    let c = MesosTestCluster::json();
    let paths = ["/api/v1/scheduler", "/api/v1"]
        .into_iter()
        .cycle()
        .take(100);
    let _stalled: Vec<TcpStream> = paths.map(|path| stalled(&c, path, 16 << 20)).collect();
    assert_serves(&c);
}

#[test]
#[ignore = "slow"]
fn a_stalled_request_gets_408() {
    let c = MesosTestCluster::json();
    let socket = stalled(&c, "/api/v1/scheduler", 100);
    socket.peek(&mut [0]).unwrap();
    PendingHttpResponse::read(socket).is(408, "body");
}

#[test]
fn a_subscriber_that_never_reads_is_disconnected() {
    let c = MesosTestCluster::start(TestTransport::Protobuf, |_| {});
    let f = c.framework(patched(&info(), json!({"roles": null})));
    let tasks = vec![json!({"task_id": id(&"x".repeat(200))}); 10_000];
    let call = f.message("RECONCILE", json!({"tasks": tasks}));
    let body = c.via.encode::<allotment_proto::scheduler::Call>(&call);
    let headers = [
        ("Content-Type", PROTOBUF),
        ("Mesos-Stream-Id", &f.stream_id),
    ];
    let mut statuses = (0..50).map(|_| c.http("POST /api/v1/scheduler", &headers, &body).status);
    let last = statuses.find(|status| *status != 202);
    assert_eq!(last, Some(403));
    assert_like(
        &c.get("GET_FRAMEWORKS"),
        json!({"frameworks": [{"connected": false}]}),
    );
    assert_serves(&c);
}

/// The sorted status codes of eight simultaneous calls of a new framework.
fn burst(c: &MesosTestCluster, principal: &str) -> Vec<u16> {
    let f = c.framework(patched(&info(), json!({"principal": principal})));
    let body = f.message("REVIVE", NONE).to_string();
    let head = format!(
        "Host: x\r\nContent-Type: {JSON}\r\nMesos-Stream-Id: {}",
        f.stream_id
    );
    let call = format!(
        "POST /api/v1/scheduler HTTP/1.1\r\n{head}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let sockets = [(); 8].map(|()| TcpStream::connect(&c.address).unwrap());
    for mut socket in &sockets {
        socket.write_all(call.as_bytes()).unwrap();
    }
    let mut statuses = sockets.map(|socket| PendingHttpResponse::read(socket).status);
    statuses.sort_unstable();
    statuses.into()
}

fn limited(limits: Value) -> MesosTestCluster {
    MesosTestCluster::start(TestTransport::Json, |config| {
        config.rate_limits = limits.to_string().parse().unwrap()
    })
}

#[test]
fn calls_beyond_a_principals_rate_wait_and_beyond_its_capacity_get_429() {
    let c = limited(
        json!({"limits": [{"principal": "bounded", "qps": 2, "capacity": 1},
        {"principal": "patient", "qps": 50}]}),
    );
    let mut statuses = burst(&c, "bounded");
    statuses.dedup();
    assert_eq!(statuses, [202, 429]);
    assert_eq!(burst(&c, "patient"), [202; 8]);
    assert_eq!(burst(&c, "unlisted"), [202; 8]);
}

#[test]
fn the_aggregate_limit_applies_only_to_unlisted_principals() {
    let c = limited(json!({"limits": [{"principal": "exempt"}],
        "aggregate_default_qps": 2, "aggregate_default_capacity": 1}));
    assert!(burst(&c, "unlisted").contains(&429));
    assert_eq!(burst(&c, "exempt"), [202; 8]);
}
