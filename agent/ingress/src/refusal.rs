//! The errors that the ingress answers itself.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};

use crate::body::ResponseBody;

/// Why a request gets no response from a backend. The messages go to the route's owner. Clients get
/// fixed texts, which name nothing inside the cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the request is malformed")]
    Malformed,
    #[error("no route matches")]
    NoRoute,
    #[error("the client did not send its body in time")]
    SlowClient,
    #[error("the body is too large")]
    TooLarge,
    #[error("no instance is ready")]
    NoBackend,
    #[error(
        "this node cannot reach any of the {count} ready instances; give the port a host port, or \
         run the ingress on an agent with root"
    )]
    Unreachable { count: usize },
    #[error("cannot connect to {backend}: {error}; check that the instance listens on this port")]
    Connect {
        backend: String,
        error: std::io::Error,
    },
    #[error("{backend} sent no valid response: {cause}; see the instance's log")]
    BadResponse { backend: String, cause: String },
    #[error(
        "{backend} did not respond within {seconds} s; make it faster, or raise an app's \
         label ALLOT_INGRESS_TIMEOUT or `allot ingress enable --response-timeout`"
    )]
    Timeout { backend: String, seconds: u64 },
}

impl Refusal {
    pub(crate) fn response(&self) -> Response<ResponseBody> {
        let (status, text) = match self {
            Self::Malformed => (
                StatusCode::BAD_REQUEST,
                "400 Bad Request: send one valid Host header, a complete body, and a path \
                 without the segments . and ..\n",
            ),
            Self::NoRoute => (
                StatusCode::NOT_FOUND,
                "404 Not Found: no route has this host and path; see `allot why URL`\n",
            ),
            Self::SlowClient => (
                StatusCode::REQUEST_TIMEOUT,
                "408 Request Timeout: the body did not arrive in time\n",
            ),
            Self::TooLarge => (
                StatusCode::PAYLOAD_TOO_LARGE,
                "413 Content Too Large: the body exceeds the ingress' limit; send less\n",
            ),
            Self::NoBackend | Self::Unreachable { .. } | Self::Connect { .. } => (
                StatusCode::SERVICE_UNAVAILABLE,
                "503 Service Unavailable: no instance takes requests; see `allot why URL`\n",
            ),
            Self::BadResponse { .. } => (
                StatusCode::BAD_GATEWAY,
                "502 Bad Gateway: the instance sent no valid response; see `allot why URL`\n",
            ),
            Self::Timeout { .. } => (
                StatusCode::GATEWAY_TIMEOUT,
                "504 Gateway Timeout: the instance did not respond in time; see `allot why URL`\n",
            ),
        };
        plain_text(status, text.into())
    }
}

pub(crate) fn plain_text(status: StatusCode, text: Bytes) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::whole(text));
    *response.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
