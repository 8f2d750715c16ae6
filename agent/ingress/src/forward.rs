//! One request: its route, its attempts on backends, and the response.

use std::borrow::Cow;
use std::error::Error as _;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use allotment_routes::internal::wire::Route;
use allotment_routes::path;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Request, Response, StatusCode, Uri, Version, header};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::time::timeout;

use crate::backend::{Backend, BackendAddress, ConnectionKind, Reuse};
use crate::body::{BodyContent, RequestBody, ResponseBody, UploadProgress};
use crate::connection::ClientConnection;
use crate::exchange::Exchange;
use crate::refusal::{Refusal, plain_text};
use crate::routing::{ActiveRoute, RequestPolicy};
use crate::{headers, read};

/// A body of a known length up to this is read before it is sent on. A request can then be repeated,
/// and so can one whose backend dies in the middle of the response.
const WHOLE_BODY_MAX: u64 = 32 * 1024;
pub(crate) const ATTEMPTS_MAX: usize = 4;
const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

pub(crate) async fn handle(
    client: Arc<ClientConnection>,
    request: Request<Incoming>,
) -> Response<ResponseBody> {
    let mut exchange = Exchange::begin(client);
    let (mut head, body) = request.into_parts();
    let client_upgrade = head.extensions.remove::<OnUpgrade>();
    let mut response = match respond(&mut exchange, head, body).await {
        Ok(response) => response,
        Err(refusal) => {
            let response = refusal.response();
            if let Some(route) = exchange
                .route
                .as_ref()
                .filter(|_| response.status().is_server_error())
            {
                route.counters.set_last_error(refusal.to_string());
            }
            response
        }
    };
    exchange.on_status(response.status().as_u16());
    match client_upgrade.zip(response.extensions_mut().remove::<OnUpgrade>()) {
        Some(upgrades) => drop(tokio::spawn(tunnel(exchange, upgrades))),
        None => response.body_mut().exchange = Some(exchange),
    }
    response
}

async fn tunnel(mut exchange: Exchange, (client, backend): (OnUpgrade, OnUpgrade)) {
    if let Ok((client, backend)) = tokio::try_join!(client, backend) {
        let (mut client, mut backend) = (TokioIo::new(client), TokioIo::new(backend));
        let copied = tokio::io::copy_bidirectional(&mut client, &mut backend).await;
        exchange.n_bytes = copied.map_or(0, |(_, to_client)| to_client);
    }
}

enum Destination {
    Route(Arc<ActiveRoute>),
    Challenge(String),
}

async fn respond(
    exchange: &mut Exchange,
    mut head: Parts,
    body: Incoming,
) -> Result<Response<ResponseBody>, Refusal> {
    let is_http2 = head.version == Version::HTTP_2;
    let is_grpc = is_http2 && headers::is_grpc(&head.headers);
    let body = RequestBody::unread(body, is_http2 && !is_grpc);
    let host = headers::authority(&head);
    let (policy, destination) = find_destination(exchange, &head, host.as_ref())?;
    let host = host.ok_or(Refusal::Malformed)?;
    let route = match destination {
        Destination::Route(route) => route,
        Destination::Challenge(answer) => return Ok(plain_text(StatusCode::OK, answer.into())),
    };
    exchange.route = Some(Arc::clone(&route));
    let spec = &route.spec;
    if !spec.blocked.is_empty() {
        return Err(Refusal::NoRoute);
    }
    if spec.redirect_status != 0 && !exchange.origin().is_https {
        let port = if exchange.behind_proxy.is_some() {
            0
        } else {
            policy.https_port
        };
        return redirect(spec.redirect_status, &host, port, &head.uri).ok_or(Refusal::Malformed);
    }
    let upgrade = headers::requested_upgrade(&head.headers);
    let body = read_body(body, &policy, is_grpc).await?;
    let kind = match (&upgrade, &body.progress) {
        (None, _) if is_grpc || spec.is_h2c => ConnectionKind::Http2,
        (None, None) => ConnectionKind::Short,
        (Some(_), _) | (None, Some(_)) => ConnectionKind::Streaming,
    };
    headers::prepare_request(&mut head.headers, exchange.origin(), &host);
    if let Some(protocol) = upgrade {
        head.headers
            .insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        head.headers.insert(header::UPGRADE, protocol);
    }
    if kind == ConnectionKind::Streaming && body.size_hint().exact().is_none() {
        // hyper would otherwise drop the body of a GET.
        head.headers.insert(
            header::TRANSFER_ENCODING,
            HeaderValue::from_static("chunked"),
        );
    }
    rewrite_target(&mut head, spec, kind).ok_or(Refusal::Malformed)?;
    let forwarding = Forwarding {
        route: &route,
        timeout: route.response_timeout.unwrap_or(policy.response_timeout),
        head: &head,
        kind,
    };
    forwarding.run(exchange, body).await
}

fn find_destination(
    exchange: &mut Exchange,
    head: &Parts,
    host: Option<&HeaderValue>,
) -> Result<(Arc<RequestPolicy>, Destination), Refusal> {
    let client = Arc::clone(&exchange.client);
    let routing = read(&client.shared.routing);
    let policy = Arc::clone(&routing.policy);
    if policy.has_access_log {
        exchange.log_request(head, host);
    }
    let behind = client
        .origin
        .behind_proxy(&head.headers, &policy.trusted_proxies);
    exchange.behind_proxy = behind.map(Box::new);
    let raw_path = head.uri.path();
    if !raw_path.starts_with('/') {
        return Err(Refusal::Malformed);
    }
    let route = if let Some(port) = client.own_port {
        routing.by_port.get(&port)
    } else if let Some(token) = raw_path.strip_prefix(CHALLENGE_PATH)
        && let Some(answer) = routing.challenges.get(token)
    {
        return Ok((policy, Destination::Challenge(answer.clone())));
    } else {
        let name = host
            .and_then(headers::host_name)
            .ok_or(Refusal::Malformed)?;
        let name = match name.bytes().any(|byte| byte.is_ascii_uppercase()) {
            true => Cow::Owned(name.to_ascii_lowercase()),
            false => Cow::Borrowed(name),
        };
        let path = path::normalize(raw_path).ok_or(Refusal::Malformed)?;
        routing
            .by_host
            .find(&name, &path, exchange.origin().is_https)
    };
    let route = route.cloned().ok_or(Refusal::NoRoute)?;
    Ok((policy, Destination::Route(route)))
}

fn redirect(
    status: u32,
    host: &HeaderValue,
    port: u32,
    uri: &Uri,
) -> Option<Response<ResponseBody>> {
    let port = match port {
        0 | 443 => String::new(),
        port => format!(":{port}"),
    };
    let location = format!(
        "https://{}{port}{}",
        headers::host_name(host)?,
        uri.path_and_query()?
    );
    let status = StatusCode::from_u16(status.try_into().ok()?).ok()?;
    let mut response = plain_text(status, Bytes::new());
    response
        .headers_mut()
        .insert(header::LOCATION, location.try_into().ok()?);
    Some(response)
}

async fn read_body(
    body: RequestBody,
    policy: &RequestPolicy,
    is_grpc: bool,
) -> Result<RequestBody, Refusal> {
    match body.size_hint().exact() {
        // A gRPC stream can last for days, and its server limits each message.
        _ if is_grpc => Ok(body.streamed(u64::MAX)),
        Some(0) => Ok(RequestBody::whole(Bytes::new())),
        Some(len) if len > policy.body_bytes_max => Err(Refusal::TooLarge),
        Some(len) if len <= WHOLE_BODY_MAX => {
            match timeout(policy.response_timeout, body.read_whole()).await {
                Ok(Ok(whole)) => Ok(whole),
                Ok(Err(_)) => Err(Refusal::Malformed),
                Err(_) => Err(Refusal::SlowClient),
            }
        }
        Some(_) | None => Ok(body.streamed(policy.body_bytes_max)),
    }
}

/// Sets the target that the backend gets: its path, in the form of the backend's protocol.
fn rewrite_target(head: &mut Parts, route: &Route, kind: ConnectionKind) -> Option<()> {
    let mut prefixes = route.strip_prefixes.iter();
    let stripped =
        prefixes.find_map(|prefix| Some((prefix, path::strip(head.uri.path(), prefix)?)));
    let target = if stripped.is_some() || !route.add_prefix.is_empty() {
        let rest = stripped.map_or_else(|| head.uri.path(), |(_, rest)| rest);
        let slash = if rest.starts_with('/') { "" } else { "/" };
        let query = head.uri.query().map(|query| format!("?{query}"));
        let path = format!("{slash}{rest}");
        // `/api../x` must not become `/../x`.
        path::normalize(&path)?;
        if let Some(prefix) = stripped.and_then(|(prefix, _)| prefix.try_into().ok()) {
            head.headers.insert(headers::X_FORWARDED_PREFIX, prefix);
        }
        let prefix = route.add_prefix.trim_end_matches('/');
        format!("{prefix}{path}{}", query.unwrap_or_default())
            .try_into()
            .ok()?
    } else {
        head.uri.path_and_query()?.clone()
    };
    if kind == ConnectionKind::Http2 {
        let host = head.headers.remove(header::HOST)?;
        let uri = Uri::builder().scheme("http").authority(host.as_bytes());
        (head.uri, head.version) = (uri.path_and_query(target).build().ok()?, Version::HTTP_2);
    } else {
        (head.uri, head.version) = (target.into(), Version::HTTP_11);
    }
    Some(())
}

/// A request that is ready for a backend.
struct Forwarding<'a> {
    route: &'a ActiveRoute,
    /// How long a backend may take to start its response.
    timeout: Duration,
    head: &'a Parts,
    kind: ConnectionKind,
}

/// Why an attempt got no response, with the body if it can be sent again.
struct FailedAttempt {
    refusal: Refusal,
    body: Option<RequestBody>,
    /// Otherwise the client is at fault, or the backend had closed an idle connection.
    is_backend_at_fault: bool,
}

impl Forwarding<'_> {
    async fn run(
        &self,
        exchange: &mut Exchange,
        mut body: RequestBody,
    ) -> Result<Response<ResponseBody>, Refusal> {
        let (route, cookie_name) = (self.route, &self.route.spec.sticky_cookie);
        let sticky = Some(cookie_name).filter(|name| !name.is_empty());
        let sticky = sticky.and_then(|name| headers::cookie(&self.head.headers, name));
        let mut reuse = if self.is_repeatable(&body) {
            Reuse::Any
        } else {
            Reuse::Recent
        };
        let (mut failed, mut last_refusal) = (Vec::new(), None);
        for _ in 0..ATTEMPTS_MAX {
            let Some(picked) = route.balancer.pick(sticky, &failed) else {
                break;
            };
            if last_refusal.is_some() {
                route.counters.count_retry();
            }
            let outcome = self.attempt(exchange, &picked.backend, body, reuse).await;
            let failure = match outcome {
                Ok(mut response) => {
                    if picked.is_canary {
                        route
                            .counters
                            .count_canary(response.status().is_server_error());
                    }
                    if !cookie_name.is_empty() && sticky != Some(&picked.backend.token) {
                        let secure = if exchange.origin().is_https {
                            "; Secure"
                        } else {
                            ""
                        };
                        let token = &picked.backend.token;
                        let cookie = format!("{cookie_name}={token}; Path=/; HttpOnly{secure}");
                        if let Ok(cookie) = cookie.try_into() {
                            response.headers_mut().append(header::SET_COOKIE, cookie);
                        }
                    }
                    exchange.backend = Some(picked.backend);
                    return Ok(response);
                }
                Err(failure) => failure,
            };
            exchange.backend = Some(Arc::clone(&picked.backend));
            if !failure.is_backend_at_fault {
                reuse = Reuse::Never;
            } else {
                if picked.is_canary {
                    route.counters.count_canary(true);
                }
                failed.push(picked.backend);
            }
            let Some(unsent) = failure.body else {
                return Err(failure.refusal);
            };
            (body, last_refusal) = (unsent, Some(failure.refusal));
        }
        Err(last_refusal.unwrap_or_else(|| no_backend(route)))
    }

    fn is_repeatable(&self, body: &RequestBody) -> bool {
        body.progress.is_none() && self.head.method.is_idempotent()
    }

    async fn attempt(
        &self,
        exchange: &Exchange,
        backend: &Arc<Backend>,
        body: RequestBody,
        reuse: Reuse,
    ) -> Result<Response<ResponseBody>, FailedAttempt> {
        let client = &exchange.client;
        let slot = (client.worker, self.kind);
        let mut lease = match backend.lease(slot, reuse, exchange.started) {
            Some(lease) => lease,
            None => match Box::pin(backend.connect(slot, &client.shared)).await {
                Ok(lease) => lease,
                Err(error) => {
                    backend.mark_down();
                    let backend = backend.label.clone();
                    return Err(FailedAttempt {
                        refusal: Refusal::Connect { backend, error },
                        body: Some(body),
                        is_backend_at_fault: true,
                    });
                }
            },
        };
        let spare = body.try_clone().filter(|_| self.is_repeatable(&body));
        let (progress, is_reused) = (body.progress.clone(), lease.is_reused);
        let mut request = Request::new(body);
        *request.method_mut() = self.head.method.clone();
        *request.uri_mut() = self.head.uri.clone();
        *request.version_mut() = self.head.version;
        *request.headers_mut() = self.head.headers.clone();
        // The events of functions have the client's spelling of each header, which is an extension.
        if matches!(backend.address, BackendAddress::Framework(_)) {
            request.extensions_mut().clone_from(&self.head.extensions);
        }
        let is_repeatable = spare.is_some();
        let mut receiving = pin!(async move {
            let (mut head, body) = match lease.send(request).await {
                Ok(response) => response.into_parts(),
                Err(mut error) => {
                    let unsent = error.take_message().map(Request::into_body);
                    return Err((error.into_error(), unsent));
                }
            };
            head.version = Version::HTTP_11;
            if head.status == StatusCode::SWITCHING_PROTOCOLS {
                return Ok(Response::from_parts(
                    head,
                    ResponseBody::whole(Bytes::new()),
                ));
            }
            headers::prepare_response(&mut head.headers);
            let is_short = body
                .size_hint()
                .exact()
                .is_some_and(|len| len <= WHOLE_BODY_MAX);
            let body = if is_repeatable && is_short {
                let whole = body.collect().await.map_err(|error| (error, None))?;
                lease.release();
                ResponseBody::whole(whole.to_bytes())
            } else {
                let content = BodyContent::Streamed(body);
                ResponseBody {
                    content,
                    lease: Some(lease),
                    exchange: None,
                }
            };
            Ok(Response::from_parts(head, body))
        });
        let has_moved = || {
            progress
                .as_ref()
                .is_some_and(|it| it.has_moved.swap(false, Relaxed))
        };
        let (error, unsent) = loop {
            match timeout(self.timeout, &mut receiving).await {
                Ok(Ok(response)) => return self.check_switch(backend, response),
                Ok(Err(failure)) => break failure,
                Err(_) if has_moved() => {}
                Err(_) => {
                    let seconds = self.timeout.as_secs();
                    return Err(FailedAttempt {
                        refusal: Refusal::Timeout {
                            backend: backend.label.clone(),
                            seconds,
                        },
                        body: None,
                        is_backend_at_fault: true,
                    });
                }
            }
        };
        if let Some(refusal) = progress.as_deref().and_then(client_fault) {
            return Err(FailedAttempt {
                refusal,
                body: None,
                is_backend_at_fault: false,
            });
        }
        let is_silent = is_host_silent(&error);
        if is_silent {
            backend.mark_down();
        }
        let cause = error
            .source()
            .map_or_else(|| error.to_string(), ToString::to_string);
        Err(FailedAttempt {
            refusal: Refusal::BadResponse {
                backend: backend.label.clone(),
                cause,
            },
            body: unsent.or(spare),
            is_backend_at_fault: is_silent || !is_reused,
        })
    }

    /// Rejects a switch of protocols that the client has not asked for.
    fn check_switch(
        &self,
        backend: &Backend,
        response: Response<ResponseBody>,
    ) -> Result<Response<ResponseBody>, FailedAttempt> {
        if response.status() != StatusCode::SWITCHING_PROTOCOLS
            || self.head.headers.contains_key(header::UPGRADE)
        {
            return Ok(response);
        }
        let cause = "it switched protocols without being asked to".to_owned();
        Err(FailedAttempt {
            refusal: Refusal::BadResponse {
                backend: backend.label.clone(),
                cause,
            },
            body: None,
            is_backend_at_fault: true,
        })
    }
}

pub(crate) fn no_backend(route: &ActiveRoute) -> Refusal {
    match route.balancer.n_unreachable() {
        0 => Refusal::NoBackend,
        count => Refusal::Unreachable { count },
    }
}

fn client_fault(progress: &UploadProgress) -> Option<Refusal> {
    if progress.is_too_large.load(Relaxed) {
        return Some(Refusal::TooLarge);
    }
    progress
        .has_client_failed
        .load(Relaxed)
        .then_some(Refusal::Malformed)
}

/// Whether the connection ended because the backend's host no longer answers.
fn is_host_silent(error: &hyper::Error) -> bool {
    let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
    let kind = causes
        .find_map(|cause| cause.downcast_ref::<io::Error>())
        .map(io::Error::kind);
    matches!(
        kind,
        Some(
            io::ErrorKind::TimedOut
                | io::ErrorKind::HostUnreachable
                | io::ErrorKind::NetworkUnreachable
        )
    )
}
