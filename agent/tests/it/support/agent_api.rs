//! A client of Mesos' agent API, `POST /api/v1`, and its calls.

use std::convert::Infallible;

use allotment_proto::agent::{Call, call};
use allotment_proto::json;
use allotment_proto::mesos::{self, ContainerId};
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{AgentTestCluster, TestIsolation, shell};

/// The encoding of a test's messages.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum AgentApiCodec {
    Json,
    Protobuf,
}

impl AgentApiCodec {
    pub fn name(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Protobuf => "application/x-protobuf",
        }
    }

    pub fn write(self, call: &Call) -> Vec<u8> {
        match self {
            Self::Json => json::encode(call),
            Self::Protobuf => call.encode_to_vec(),
        }
    }
}

pub type BodyChunkSender = mpsc::Sender<Bytes>;

/// Starts a request whose body is streamed through the sender. The future resolves when the
/// response head arrives.
pub async fn request(
    url: &str,
    headers: &[(&str, &str)],
) -> (
    BodyChunkSender,
    impl Future<Output = http::Response<Incoming>> + use<>,
) {
    let address = url.strip_prefix("http://").unwrap();
    let stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    let (pieces, queue) = mpsc::channel::<Bytes>(16);
    let frames = tokio_stream::StreamExt::map(ReceiverStream::new(queue), |bytes| {
        Ok::<_, Infallible>(Frame::data(bytes))
    });
    let mut request = Request::post("/api/v1").header("host", address);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(StreamBody::new(frames)).unwrap();
    let answer = async move { sender.send_request(request).await.unwrap() };
    (pieces, answer)
}

/// Sends one call and returns once the response head has arrived.
pub async fn send(url: &str, codec: AgentApiCodec, call: &Call) -> http::Response<Incoming> {
    let headers = [
        ("content-type", codec.name()),
        ("accept", "application/recordio, application/json;q=0.5"),
        ("message-accept", codec.name()),
    ];
    let (pieces, answer) = request(url, &headers).await;
    pieces.send(codec.write(call).into()).await.unwrap();
    drop(pieces);
    answer.await
}

pub async fn text(answer: http::Response<Incoming>) -> (StatusCode, String) {
    let status = answer.status();
    let body = answer.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8_lossy(&body).into_owned())
}

/// Sends one call and returns the whole response.
pub async fn ask(url: &str, call: &Call) -> (StatusCode, String) {
    text(send(url, AgentApiCodec::Json, call).await).await
}

/// A request with a JSON body to any path.
pub async fn fetch(url: &str, method: &str, path: &str, body: &str) -> (StatusCode, String) {
    let client = hyper_util::client::legacy::Client::builder(hyper_util::rt::TokioExecutor::new())
        .build_http::<http_body_util::Full<Bytes>>();
    let request = Request::builder()
        .method(method)
        .uri(format!("{url}{path}"));
    let request = request.header("content-type", "application/json");
    let request = request.body(body.to_owned().into()).unwrap();
    text(client.request(request).await.unwrap()).await
}

/// The JSON of a GET that must succeed.
pub async fn get(url: &str, path: &str) -> serde_json::Value {
    let (status, body) = fetch(url, "GET", path, "").await;
    assert_eq!(status, StatusCode::OK, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

/// The status and body of a call that is written as JSON.
pub async fn post(url: &str, call: &serde_json::Value) -> (StatusCode, String) {
    fetch(url, "POST", "/api/v1", &call.to_string()).await
}

/// The part of the response that is named after a call, which must succeed.
pub async fn read(url: &str, call: serde_json::Value) -> serde_json::Value {
    let (status, body) = post(url, &call).await;
    assert_eq!(status, StatusCode::OK, "{call}: {body}");
    let mut response: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(response["type"], call["type"]);
    response[call["type"].as_str().unwrap().to_lowercase()].take()
}

/// Repeats a call until its result satisfies `is_so`.
pub async fn read_until(
    url: &str,
    call: serde_json::Value,
    is_so: impl Fn(&serde_json::Value) -> bool,
) -> serde_json::Value {
    let mut last = serde_json::Value::Null;
    let waiting = async {
        loop {
            last = read(url, call.clone()).await;
            if is_so(&last) {
                return;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    let reached = tokio::time::timeout(super::TEST_TIMEOUT, waiting).await;
    assert!(reached.is_ok(), "{call} still returns {last}");
    last
}

pub fn of(kind: call::Type) -> Call {
    Call {
        r#type: Some(kind.into()),
        ..Default::default()
    }
}

pub fn line(text: &str) -> mesos::CommandInfo {
    mesos::CommandInfo {
        value: Some(text.to_owned()),
        ..Default::default()
    }
}

pub fn launch_alone(id: &ContainerId, command: mesos::CommandInfo) -> Call {
    Call {
        launch_nested_container: Some(call::LaunchNestedContainer {
            container_id: id.clone(),
            command: Some(command),
            container: None,
        }),
        ..of(call::Type::LaunchNestedContainer)
    }
}

pub fn wait(id: &ContainerId) -> Call {
    Call {
        wait_nested_container: Some(call::WaitNestedContainer {
            container_id: id.clone(),
        }),
        ..of(call::Type::WaitNestedContainer)
    }
}

pub fn remove(id: &ContainerId) -> Call {
    Call {
        remove_nested_container: Some(call::RemoveNestedContainer {
            container_id: id.clone(),
        }),
        ..of(call::Type::RemoveNestedContainer)
    }
}

/// The wait status in a response.
pub async fn waited(answer: http::Response<Incoming>) -> i64 {
    let (status, body) = text(answer).await;
    assert_eq!(status, StatusCode::OK, "{body}");
    let said: serde_json::Value = serde_json::from_str(&body).unwrap();
    said["wait_nested_container"]["exit_status"]
        .as_i64()
        .unwrap()
}

pub fn kill(id: &ContainerId, signal: Option<i32>) -> Call {
    Call {
        kill_container: Some(call::KillContainer {
            container_id: id.clone(),
            signal,
        }),
        ..of(call::Type::KillContainer)
    }
}

/// A running task, and an id in its container.
pub async fn running(mode: TestIsolation) -> (AgentTestCluster, ContainerId) {
    let mut cluster = AgentTestCluster::start(mode).await;
    cluster.master.launch(vec![shell("t", "sleep 1000")]).await;
    let status = cluster.master.running("t").await;
    let parent = status.container_status.unwrap().container_id;
    let id = ContainerId {
        value: "session".to_owned(),
        parent: parent.map(Box::new),
    };
    (cluster, id)
}
