//! Counts the responses that are sending a task's files or a session's output, so that the core
//! does not exit under a reader.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http_body_util::BodyExt as _;
use tokio::sync::{mpsc, watch};

use crate::internal::core::AgentInput;

/// Monitoring requests, which never stop, are not among these.
const PATHS: [&str; 7] = [
    "/allot.v1.Volumes/Snapshot",
    "/allot.v1.Volumes/Export",
    "/allot.v1.Volumes/Import",
    "/allot.v1.Sandbox/",
    "/allot.v1.Containers/",
    "/allot.v1.Images/Pull",
    "/files/",
];

/// Clones share the count.
#[derive(Debug, Clone)]
pub(super) struct OpenStreamCounter(watch::Sender<usize>);

impl OpenStreamCounter {
    /// Reports changes of the count to `inputs`, until the last clone is dropped.
    pub(super) fn report_to(inputs: mpsc::Sender<AgentInput>) -> Self {
        let (count, mut changes) = watch::channel(0);
        tokio::spawn(async move {
            while changes.changed().await.is_ok() {
                let n_open = *changes.borrow_and_update();
                if inputs.send(AgentInput::Streams { n_open }).await.is_err() {
                    return;
                }
            }
        });
        Self(count)
    }
}

struct OpenStreamGuard(OpenStreamCounter);

impl Drop for OpenStreamGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|n| *n -= 1);
    }
}

/// Counts a response until its body is sent. Rejected requests cannot keep the agent alive.
pub(super) async fn count(
    State(streams): State<OpenStreamCounter>,
    request: Request,
    next: Next,
) -> Response {
    let is_output = PATHS
        .iter()
        .any(|path| request.uri().path().starts_with(path));
    let response = next.run(request).await;
    // gRPC has its status in the headers only if the call failed at once.
    let is_served =
        response.status().is_success() && !response.headers().contains_key("grpc-status");
    if !is_output || !is_served {
        return response;
    }
    streams.0.send_modify(|n| *n += 1);
    let open = OpenStreamGuard(streams);
    response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _held_by_the_body = &open;
            error
        }))
    })
}
