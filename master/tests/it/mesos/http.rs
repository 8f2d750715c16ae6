//! Status codes, headers, framing and redirects.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use allotment_proto::scheduler::Call;

use super::harness::*;
use crate::port::free_port;

const SCHEDULER: &str = "POST /api/v1/scheduler";
const APIS: [&str; 2] = [SCHEDULER, "POST /api/v1"];
const AS_JSON: (&str, &str) = ("Content-Type", JSON);

fn subscribe() -> Value {
    typed("SUBSCRIBE", json!({"framework_info": info()}))
}

fn post_json(c: &MesosTestCluster, line: &str, body: &Value) -> PendingHttpResponse {
    c.http(line, &[AS_JSON], body.to_string().as_bytes())
}

fn event(stream: &mut PendingHttpResponse) -> Value {
    serde_json::from_slice(&stream.record().unwrap()).unwrap()
}

#[test]
fn other_methods_than_post_get_405() {
    let c = MesosTestCluster::json();
    for line in [
        "GET /api/v1/scheduler",
        "PUT /api/v1/scheduler",
        "GET /api/v1",
    ] {
        let response = c.http(line, &[], b"");
        assert_eq!(response.header("allow"), Some("POST"));
        response.is(405, "POST");
    }
}

#[test]
fn a_missing_content_type_gets_400_and_an_unsupported_one_415() {
    let c = MesosTestCluster::json();
    let body = subscribe().to_string().into_bytes();
    for api in APIS {
        c.http(api, &[], &body).is(400, "Content-Type");
        c.http(api, &[("Content-Type", "text/plain")], &body)
            .is(415, "Content-Type");
    }
    let with_charset = [("Content-Type", "application/json; charset=utf-8")];
    assert_eq!(c.http(SCHEDULER, &with_charset, &body).status, 200);
}

#[test]
fn accept_is_checked_only_where_the_response_has_a_body() {
    let c = MesosTestCluster::json();
    let f = c.framework(info());
    let headers = [
        AS_JSON,
        ("Accept", "text/html"),
        ("Mesos-Stream-Id", &f.stream_id),
    ];
    let post = |api, headers, call: Value| c.http(api, headers, call.to_string().as_bytes());
    post(SCHEDULER, &headers[..2], subscribe()).is(406, "Accept");
    post(APIS[1], &headers[..2], typed("GET_HEALTH", NONE)).is(406, "Accept");
    post(
        SCHEDULER,
        &headers,
        f.message("RECONCILE_OPERATIONS", json!({})),
    )
    .is(406, "Accept");
    post(SCHEDULER, &headers, f.message("REVIVE", NONE)).is(202, "");
}

#[test]
fn the_encoding_of_the_stream_follows_accept_and_defaults_to_json() {
    let c = MesosTestCluster::json();
    for (via, accept, expected) in [
        (TestTransport::Protobuf, None, JSON),
        (TestTransport::Protobuf, Some("*/*"), JSON),
        (TestTransport::Json, Some(PROTOBUF), PROTOBUF),
    ] {
        let mut headers = vec![("Content-Type", via.media_type())];
        headers.extend(accept.map(|value| ("Accept", value)));
        let mut stream = c.http(SCHEDULER, &headers, &via.encode::<Call>(&subscribe()));
        assert_eq!(stream.header("content-type"), Some(expected));
        assert_eq!(stream.record().unwrap()[0] == b'{', expected == JSON);
    }
}

#[test]
fn a_malformed_body_gets_400() {
    let c = MesosTestCluster::json();
    for api in APIS {
        c.http(api, &[AS_JSON], b"{\"type\":").is(400, "JSON");
        c.http(api, &[AS_JSON], b"[]").is(400, "object");
        c.http(api, &[("Content-Type", PROTOBUF)], b"\xff\xff")
            .is(400, "Call");
        post_json(&c, api, &json!({"valid": "json"})).is(400, "type");
        post_json(&c, api, &json!({"type": "FROM_THE_FUTURE"})).is(400, "type");
    }
}

#[test]
fn an_invalid_call_gets_400_with_the_name_of_the_field() {
    let c = MesosTestCluster::json();
    let f = c.framework(info());
    let subscribing = |patch| {
        patched(
            &subscribe(),
            json!({"subscribe": {"framework_info": patch}}),
        )
    };
    for (call, field) in [
        (typed("SUBSCRIBE", NONE), "subscribe"),
        (
            subscribing(json!({"user": null})),
            "subscribe.framework_info.user",
        ),
        (
            subscribing(json!({"checkpoint": [[]]})),
            "subscribe.framework_info.checkpoint",
        ),
        (subscribing(json!({"id": f.id})), "framework_id"),
        (
            patched(&subscribe(), json!({"framework_id": f.id})),
            "framework_id",
        ),
    ] {
        c.post(None, &call).is(400, field);
    }
    f.post(400, "REQUEST", NONE);
    c.post(Some(&f.stream_id), &typed("REVIVE", NONE))
        .is(400, "framework_id");
    c.post(Some(&f.stream_id), &f.message("KILL", json!({})))
        .is(400, "kill.task_id");
}

#[test]
fn a_scheduler_call_without_its_body_names_the_field() {
    scenario(|c| {
        let mut f = c.framework(info());
        let kinds = "ACCEPT DECLINE ACCEPT_INVERSE_OFFERS DECLINE_INVERSE_OFFERS KILL SHUTDOWN \
            ACKNOWLEDGE ACKNOWLEDGE_OPERATION_STATUS RECONCILE RECONCILE_OPERATIONS MESSAGE \
            UPDATE_FRAMEWORK";
        for kind in kinds.split(' ') {
            // gRPC names the type of the call.
            let name = if c.via == TestTransport::Grpc {
                kind.to_owned()
            } else {
                kind.to_lowercase()
            };
            f.invalid(kind, NONE, &name);
        }
    });
}

#[test]
fn a_call_of_type_unknown_gets_501() {
    in_both_encodings(|c| drop(c.framework(info()).post(501, "UNKNOWN", NONE)));
}

#[test]
fn a_call_needs_the_stream_id_of_its_own_framework() {
    in_both_encodings(|c| {
        let (mut f, other) = (c.framework(info()), c.framework(info()));
        uuid::Uuid::parse_str(&f.stream_id).unwrap();
        let random = uuid::Uuid::new_v4().to_string();
        for stream_id in [None, Some("wrong"), Some(&random), Some(&other.stream_id)] {
            c.post(stream_id, &f.message("TEARDOWN", NONE))
                .is(400, "Mesos-Stream-Id");
        }
        f.assert_no("ERROR");
        assert_like(&c.get("GET_FRAMEWORKS"), json!({"frameworks": [ANY, ANY]}));
    });
}

#[test]
fn a_stream_id_expires_when_the_framework_resubscribes() {
    in_both_encodings(|c| {
        let old = c.framework(info());
        let mut new = c.framework_returns(&old.id);
        assert_ne!(old.stream_id, new.stream_id);
        assert!(old.post(400, "TEARDOWN", NONE).contains("Mesos-Stream-Id"));
        drop(old);
        new.settle();
    });
}

#[test]
fn subscribe_must_not_have_a_stream_id() {
    in_both_encodings(|c| drop(c.post(Some("any"), &subscribe()).is(400, "Mesos-Stream-Id")));
}

#[test]
fn a_call_of_an_unknown_or_removed_framework_gets_400() {
    in_both_encodings(|c| {
        let mut f = c.framework(info());
        let call = patched(&typed("REVIVE", NONE), json!({"framework_id": id("other")}));
        c.post(Some(&f.stream_id), &call)
            .is(400, "Framework cannot be found");
        f.post(202, "TEARDOWN", NONE);
        f.assert_end();
        assert!(
            f.post(400, "REVIVE", NONE)
                .contains("Framework cannot be found")
        );
    });
}

#[test]
fn closing_the_stream_disconnects_the_framework_and_its_calls_get_403() {
    // No heartbeat reveals the closed connection.
    let c = MesosTestCluster::start(TestTransport::Json, |config| {
        config.heartbeat_interval = Duration::from_secs(3600)
    });
    let f = c.framework(info());
    let (stream_id, call) = (f.stream_id.clone(), f.message("REVIVE", NONE));
    f.disconnect();
    c.until(
        "GET_FRAMEWORKS",
        json!({"frameworks": [{"connected": false}]}),
    );
    c.post(Some(&stream_id), &call)
        .is(403, "Framework is not subscribed");
}

#[test]
fn a_framework_that_is_connected_through_grpc_cannot_be_called_over_http() {
    let c = MesosTestCluster::start(TestTransport::Grpc, |_| {});
    let mut f = c.framework(info());
    c.post(Some("any"), &f.message("TEARDOWN", NONE))
        .is(403, "HTTP");
    f.assert_no("ERROR");
}

#[test]
fn the_stream_is_chunked_and_a_heartbeat_follows_subscribed_at_once() {
    let c = MesosTestCluster::start(TestTransport::Json, |config| {
        config.heartbeat_interval = Duration::from_secs(3600)
    });
    let mut stream = c.post(None, &subscribe());
    assert_eq!(stream.header("transfer-encoding"), Some("chunked"));
    assert_eq!(stream.header("content-length"), None);
    assert_eq!(
        event(&mut stream)["subscribed"]["master_info"]["version"],
        "1.11.0"
    );
    assert_eq!(event(&mut stream), json!({"type": "HEARTBEAT"}));
}

#[test]
fn each_record_is_one_chunk_with_one_line_of_ascii() {
    let c = MesosTestCluster::json();
    let mut stream = c.post(None, &subscribe());
    let framework_id = event(&mut stream)["subscribed"]["framework_id"].take();
    let names = (0..500).map(|n| format!("\u{e9}\u{1f600}\n{n}"));
    let tasks: Value = names.map(|name| json!({"task_id": id(&name)})).collect();
    let call =
        json!({"type": "RECONCILE", "framework_id": framework_id, "reconcile": {"tasks": tasks}});
    c.post(stream.header("mesos-stream-id"), &call).is(202, "");
    let records = std::iter::from_fn(|| stream.record()).filter(|r| !r.ends_with(b"HEARTBEAT\"}"));
    for (task, record) in items(&tasks).iter().zip(records) {
        assert!(record.is_ascii() && !record.contains(&b'\n'));
        assert_like(
            &serde_json::from_slice(&record).unwrap(),
            json!({"update": {"status": task}}),
        );
    }
}

#[test]
fn a_subscription_with_connection_close_stays_open() {
    let c = MesosTestCluster::json();
    let body = subscribe().to_string();
    let mut stream = c.http(
        SCHEDULER,
        &[AS_JSON, ("Connection", "close")],
        body.as_bytes(),
    );
    for kind in ["SUBSCRIBED", "HEARTBEAT", "HEARTBEAT", "HEARTBEAT"] {
        assert_eq!(event(&mut stream)["type"], kind);
    }
}

#[test]
fn a_request_may_be_chunked_and_its_connection_reused() {
    let c = MesosTestCluster::json();
    let mut socket = TcpStream::connect(&c.address).unwrap();
    for (api, call) in [
        (APIS[1], typed("GET_HEALTH", NONE)),
        (SCHEDULER, subscribe()),
    ] {
        let head = format!("Host: x\r\nContent-Type: {JSON}\r\nTransfer-Encoding: chunked");
        write!(socket, "{api} HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
        for chunk in call.to_string().as_bytes().chunks(7).chain([&[][..]]) {
            let chunk = str::from_utf8(chunk).unwrap();
            write!(socket, "{:x}\r\n{chunk}\r\n", chunk.len()).unwrap();
        }
        let mut response = PendingHttpResponse::read(socket.try_clone().unwrap());
        if api == SCHEDULER {
            assert_eq!(event(&mut response)["type"], "SUBSCRIBED");
        } else {
            response.is(200, "healthy");
        }
    }
}

#[test]
fn json_is_read_as_leniently_as_in_mesos() {
    let c = MesosTestCluster::json();
    let _framework = c.framework(
        json!({"user": "u", "name": "n", "roles": "web", "hostname": null,
        "failover_timeout": "7.5", "checkpoint": "true", "unknown": {"field": []},
        "capabilities": {"type": "MULTI_ROLE"}}),
    );
    assert_like(
        &c.get("GET_FRAMEWORKS"),
        json!({"frameworks": [{"framework_info": {
        "roles": ["web"], "failover_timeout": 7.5, "checkpoint": true}}]}),
    );
}

#[test]
fn paths_have_an_optional_prefix_and_fall_back_to_the_longest_known_one() {
    let c = MesosTestCluster::json();
    for path in ["/master/api/v1", "/api/v1/", "/api/v1/operator"] {
        post_json(&c, &format!("POST {path}"), &typed("GET_HEALTH", NONE)).is(200, "healthy");
    }
    let mut stream = post_json(&c, "POST /master/api/v1/scheduler/", &subscribe());
    assert_eq!(event(&mut stream)["type"], "SUBSCRIBED");
    c.http("GET /master/nothing", &[], b"").is(404, "");
}

#[test]
fn a_follower_redirects_to_the_leader_and_answers_503_without_one() {
    let member = |leader: Option<&MesosTestCluster>| {
        MesosTestCluster::start(TestTransport::Json, |config| {
            config.listen = SocketAddr::from(([127, 0, 0, 1], free_port()));
            config.secret = Some("a-secret-that-tests-share".to_owned());
            config.bootstrap = leader.is_none();
            config
                .join
                .extend(leader.map(|leader| leader.address.clone()));
        })
    };
    let leader = member(None);
    let follower = member(Some(&leader));
    let third = member(Some(&leader));
    until(&|| leader.n_voters().into(), json!(3));
    let status = || post_json(&follower, SCHEDULER, &subscribe()).status.into();
    until(&status, json!(307));
    for line in [
        SCHEDULER,
        APIS[1],
        "GET /api/v1/scheduler",
        "GET /master/state",
        "GET /tasks?limit=1",
    ] {
        let response = follower.http(line, &[], b"");
        let location = format!("//{}{}", leader.address, line.split_once(' ').unwrap().1);
        assert_eq!(
            (response.status, response.header("location")),
            (307, Some(&*location))
        );
    }
    for master in [&leader, &follower] {
        let response = master.http("GET /master/redirect", &[], b"");
        let location = format!("//{}", leader.address);
        assert_eq!(
            (response.status, response.header("location")),
            (307, Some(&*location))
        );
    }
    for path in ["/health", "/version", "/flags", "/logging/toggle"] {
        follower.http(&format!("GET {path}"), &[], b"").is(200, "");
    }
    let zeros = json!({"master/elected": 0, "master/tasks_running": 0, "master/cpus_total": 0});
    assert_like(&follower.endpoint("/metrics/snapshot"), zeros);
    drop((leader, third));
    until(&status, json!(503));
}
