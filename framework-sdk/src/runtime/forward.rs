//! Forwards a request from a standby to the leader.
//!
//! Only a request that never reached a leader may be sent again: any other may have been applied.

use std::time::Duration;

use allotment_security::cutoff::is_grpc;
use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};

use super::client::{CLIENT, OriginalClient};
use super::config::Config;
use super::failure::Failure;
use crate::security::{ASKED_BY, AuthContext, Pool, PrincipalKind, sigv4};

/// The timeout for connecting to the leader. One that takes longer is suspended, partitioned or
/// dead.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A leader that does not respond to pings for this long is also considered lost.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// Added to the leader's own timeout, so that its error arrives first.
const MARGIN: Duration = Duration::from_secs(1);

/// The headers of one connection (RFC 9110, 7.6.1), and the host, which is the leader's.
const HOP_BY_HOP: [HeaderName; 7] = [
    header::CONNECTION,
    header::HOST,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// `host:port` of `http://host:port`.
pub fn host_and_port(url: &str) -> &str {
    url.strip_prefix("http://").unwrap_or(url)
}

/// Reads a request body of at most `limit` bytes.
///
/// # Errors
/// 413 as soon as it is known to be larger, and 400 if it is incomplete.
pub async fn read_body(headers: &HeaderMap, body: Body, limit: usize) -> Result<Bytes, Failure> {
    let too_large = || {
        let reason = format!("the body is larger than {limit} bytes; send less at once");
        Failure::new(StatusCode::PAYLOAD_TOO_LARGE, reason)
    };
    let announced = headers.get(header::CONTENT_LENGTH);
    let announced = announced.and_then(|len| len.to_str().ok()?.parse::<u64>().ok());
    if announced.is_some_and(|len| len > limit as u64) {
        return Err(too_large());
    }
    match Limited::new(body, limit).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(too_large()),
        Err(error) => {
            let reason = format!("the body is incomplete: {error}");
            Err(Failure::new(StatusCode::BAD_REQUEST, reason))
        }
    }
}

/// The reason why the leader did not respond.
pub(super) enum ForwardError {
    /// It never got the request.
    NotReached(Failure),
    Failed(Failure),
}

/// A standby's connections to leaders.
pub(super) struct Forwarder {
    http: Pool,
    grpc: Pool,
    own_address: String,
    via: HeaderName,
    timeout: Option<Duration>,
}

fn bad_gateway(message: String) -> Failure {
    Failure::new(StatusCode::BAD_GATEWAY, message)
}

impl Forwarder {
    pub(super) fn new(config: &Config, url: &str, via: &'static str) -> Self {
        let dial = config.credentials.dial(PrincipalKind::Program);
        let dial = dial.within(CONNECT_TIMEOUT);
        let mut http2 = Client::builder(TokioExecutor::new());
        http2
            .http2_only(true)
            .timer(TokioTimer::new())
            .http2_keep_alive_interval(KEEPALIVE)
            .http2_keep_alive_timeout(KEEPALIVE);
        Self {
            http: Pool::new(dial.clone()),
            grpc: Pool::with(&http2, dial),
            own_address: host_and_port(url).to_owned(),
            via: HeaderName::from_static(via),
            timeout: config.response_timeout.map(|limit| limit + MARGIN),
        }
    }

    /// Sends the request to `leader` on behalf of its caller. `target` is the URI as it arrived.
    pub(super) fn send<'a>(
        &'a self,
        leader: &'a str,
        auth: &'a AuthContext,
        (head, target): (&'a Parts, &'a Uri),
        body: Bytes,
    ) -> BoxFuture<'a, Result<Response, ForwardError>> {
        Box::pin(async move {
            let address = host_and_port(leader);
            let via = HeaderValue::try_from(format!("1.1 {}", self.own_address)).ok();
            let mut earlier = head.headers.get_all(&self.via).iter();
            if earlier.any(|earlier| Some(earlier) == via.as_ref()) {
                return Err(ForwardError::Failed(bad_gateway(format!(
                    "Detected proxying loop: this request already came through {}, which forwards to \
                     {address}; check the --advertise URLs",
                    self.own_address
                ))));
            }
            let mut request = Request::new(Body::from(body));
            let path = target.path_and_query().map_or("/", |path| path.as_str());
            *request.uri_mut() = format!("{leader}{path}").parse().map_err(|error| {
                let reason = format!(
                    "the leader's URL {leader:?} is invalid ({error}); check its --advertise"
                );
                ForwardError::Failed(bad_gateway(reason))
            })?;
            request.method_mut().clone_from(&head.method);
            let client = head.extensions.get::<OriginalClient>();
            if client.is_some() {
                // They have the spelling of the headers.
                request.extensions_mut().clone_from(&head.extensions);
            }
            let headers = request.headers_mut();
            headers.clone_from(&head.headers);
            self.rewrite_hop_headers(headers, via.clone());
            // The leader believes this header, so the client's own must not reach it.
            headers.remove(CLIENT);
            headers.extend(client.and_then(|it| Some((CLIENT, it.to_header()?))));
            // A site's links and a signature need the host that the client addressed.
            if client.is_some() || sigv4::is_signed(head) {
                let authority = || HeaderValue::try_from(target.authority()?.as_str()).ok();
                let host = head.headers.get(header::HOST).cloned().or_else(authority);
                headers.extend(host.map(|host| (header::HOST, host)));
            }
            // Without it the leader would see this process as the caller.
            let caller = auth.asked_by();
            headers.insert(ASKED_BY, caller.unwrap_or(HeaderValue::from_static("")));
            let pool = if is_grpc(&head.headers) {
                headers.insert(header::TE, HeaderValue::from_static("trailers"));
                &self.grpc
            } else {
                &self.http
            };
            let limit = self.timeout.unwrap_or(Duration::MAX);
            let response = tokio::time::timeout(limit, pool.request(request)).await;
            let mut response = match response {
                Ok(Ok(response)) => response,
                Ok(Err(error)) if error.is_connect() => {
                    return Err(ForwardError::NotReached(bad_gateway(format!(
                        "the leader at {address} cannot be reached from the standby at {}; try again \
                         when its lease has expired and another process has taken over",
                        self.own_address
                    ))));
                }
                Ok(Err(_)) => {
                    return Err(ForwardError::Failed(bad_gateway(format!(
                        "the connection to the leader at {address} broke: the request may have been \
                         applied, so check before retrying"
                    ))));
                }
                Err(_) => {
                    let reason = format!(
                        "the leader at {address} did not respond within {} s: the request may still be \
                         applied, so check before retrying",
                        limit.as_secs()
                    );
                    let failure = Failure::new(StatusCode::GATEWAY_TIMEOUT, reason);
                    return Err(ForwardError::Failed(failure));
                }
            };
            self.rewrite_hop_headers(response.headers_mut(), via);
            Ok(response.map(Body::new))
        })
    }

    fn rewrite_hop_headers(&self, headers: &mut HeaderMap, via: Option<HeaderValue>) {
        for name in HOP_BY_HOP {
            headers.remove(name);
        }
        if let Some(via) = via {
            headers.append(self.via.clone(), via);
        }
    }
}
