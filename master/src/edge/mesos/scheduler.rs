//! `POST /api/v1/scheduler`.
//!
//! The response to SUBSCRIBE is a connection of the core, like a gRPC stream. Other calls arrive as
//! separate requests, and `Mesos-Stream-Id` identifies their connection.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use allotment_client::mesos::{Codec, Failure};
use allotment_proto::scheduler::{self, call, event};
use allotment_types::FrameworkId;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use tracing::warn;

use super::super::access::gate::AuthenticatedCall;
use super::super::driver::CoreLoopEvent;
use super::super::grpc::{reply_mismatch, stopping};
use super::super::outbox::OutboxProbe;
use super::super::schedulers::SchedulerConnection;
use super::{MesosApi, calls, failure, set_mesos_version, unavailable};
use crate::internal::core::state::LeaderConnectionState;
use crate::internal::core::{MasterInput, MasterReply, MasterRequest};

const STREAM_ID: &str = "mesos-stream-id";

/// The open subscriptions, by stream id.
#[derive(Debug, Default)]
pub(super) struct SchedulerStreams(Mutex<BTreeMap<String, Arc<SchedulerStream>>>);

impl SchedulerStreams {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<SchedulerStream>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
struct SchedulerStream {
    connection: Arc<SchedulerConnection>,
    /// Set before SUBSCRIBED is sent.
    framework: OnceLock<String>,
    events: OutboxProbe<scheduler::Event>,
}

impl SchedulerStream {
    fn belongs_to(&self, framework: &str) -> bool {
        self.framework
            .get()
            .is_some_and(|subscribed| subscribed == framework)
            && self.events.is_open()
    }
}

/// Validates, rate-limits and authorizes a scheduler call, and passes it to the core.
pub(super) async fn serve(
    api: &Arc<MesosApi>,
    caller: Arc<AuthenticatedCall>,
    request: Request,
) -> Result<Response, Failure> {
    let (head, body) = request.into_parts();
    if head.method != Method::POST {
        return Err(Failure::method(&head.method, "POST"));
    }
    let call: scheduler::Call = Codec::of_request(&head.headers)?.read(body).await?;
    calls::validate(&call, caller.caller.name())?;
    let kind = call.r#type();
    if kind == call::Type::Subscribe {
        return Box::pin(subscribe(api, caller, &head.headers, call)).await;
    }
    if kind == call::Type::ReconcileOperations {
        Codec::of_response(&head.headers)?;
    }
    let connection = find_connection(api, &caller, &head.headers, &call).await?;
    if let Err(full) = api.schedulers.wait_for_turn(&connection).await {
        let message = format!(
            "the principal's rate limit is exceeded, and {} calls are waiting; call less often",
            full.capacity
        );
        let retry = [(header::RETRY_AFTER, full.retry_after.as_secs() + 1)];
        return Ok((retry, Failure::new(StatusCode::TOO_MANY_REQUESTS, message)).into_response());
    }
    let (conn, call) = (
        connection.conn,
        api.schedulers.prepare(&connection, &caller, call).await,
    );
    if let Some(denied) = call.denied {
        return Err(Failure::new(StatusCode::FORBIDDEN, denied));
    }
    // These two calls are persisted before the response is sent.
    if matches!(kind, call::Type::UpdateFramework | call::Type::Teardown) {
        let core_request = MasterRequest::FrameworkCall(conn, Box::new(call));
        api.core().request(core_request).await.map_err(failure)?;
    } else {
        send(api, MasterInput::FrameworkCall { conn, call }).await?;
    }
    Ok(match kind {
        call::Type::UpdateFramework => StatusCode::OK,
        _ => StatusCode::ACCEPTED,
    }
    .into_response())
}

async fn send(api: &MesosApi, input: MasterInput) -> Result<(), Failure> {
    let sent = api
        .core()
        .events
        .send(CoreLoopEvent::Input(Box::new(input)))
        .await;
    sent.map_err(|_| stopping().into())
}

/// The subscription that a call belongs to.
async fn find_connection(
    api: &MesosApi,
    caller: &AuthenticatedCall,
    headers: &HeaderMap,
    call: &scheduler::Call,
) -> Result<Arc<SchedulerConnection>, Failure> {
    let framework = call.framework_id.as_ref().map_or("", |id| &id.value);
    let stream_id = headers
        .get(STREAM_ID)
        .map(|id| id.to_str().unwrap_or_default());
    let stream = stream_id.and_then(|id| api.streams.lock().get(id).cloned());
    let Some(stream) = stream.filter(|stream| stream.belongs_to(framework)) else {
        return Err(Box::pin(diagnose(api, caller, framework, stream_id)).await);
    };
    if stream.connection.opener.caller.name() != caller.caller.name() {
        return Err(other_principal(caller, framework));
    }
    Ok(Arc::clone(&stream.connection))
}

fn other_principal(caller: &AuthenticatedCall, framework: &str) -> Failure {
    Failure::bad_request(format!(
        "field `framework_id`: framework {framework} was subscribed by another principal than {}; \
         use the credentials of the subscription",
        caller.caller
    ))
}

/// Explains why a call has no subscription, in the order of Mesos' checks and with Mesos' messages.
async fn diagnose(
    api: &MesosApi,
    caller: &AuthenticatedCall,
    framework: &str,
    stream_id: Option<&str>,
) -> Failure {
    let unknown = || {
        Failure::bad_request(format!(
            "Framework cannot be found: field `framework_id` is \"{framework:.100}\"; subscribe first"
        ))
    };
    let Ok(id) = FrameworkId::parse(framework) else {
        return unknown();
    };
    let row = match api.core().request(MasterRequest::GetFramework(id)).await {
        Ok(MasterReply::Framework(row)) => row,
        Ok(_) => return reply_mismatch().into(),
        Err(status) if status.code() == tonic::Code::NotFound => return unknown(),
        Err(status) => return failure(status),
    };
    let name = caller.caller.name();
    if name.is_some() && name != row.info.principal.as_deref() {
        return other_principal(caller, framework);
    }
    if row.link != LeaderConnectionState::Connected {
        let message = format!("Framework is not subscribed: send SUBSCRIBE for {framework} first");
        return Failure::new(StatusCode::FORBIDDEN, message);
    }
    if !api
        .streams
        .lock()
        .values()
        .any(|stream| stream.belongs_to(framework))
    {
        let message =
            format!("Framework is not connected via HTTP: {framework} has no HTTP stream");
        return Failure::new(StatusCode::FORBIDDEN, message);
    }
    Failure::bad_request(match stream_id {
        None => {
            "header `Mesos-Stream-Id` is missing; copy it from the response to SUBSCRIBE".to_owned()
        }
        Some(id) => format!(
            "header `Mesos-Stream-Id` is \"{id:.100}\", which is not the current stream of framework \
             {framework}; copy it from the latest response to SUBSCRIBE"
        ),
    })
}

/// Opens a framework connection, and returns its events as a streaming response.
async fn subscribe(
    api: &Arc<MesosApi>,
    caller: Arc<AuthenticatedCall>,
    headers: &HeaderMap,
    mut call: scheduler::Call,
) -> Result<Response, Failure> {
    let codec = Codec::of_response(headers)?;
    if headers.contains_key(STREAM_ID) {
        let message = "header `Mesos-Stream-Id` must not be sent with SUBSCRIBE; omit it";
        return Err(Failure::bad_request(message));
    }
    let (connection, mut events, dropped) = api.schedulers.open(Arc::clone(&caller)).await?;
    let (id, conn) = (uuid::Uuid::new_v4().to_string(), connection.conn);
    let stream = Arc::new(SchedulerStream {
        connection: Arc::clone(&connection),
        framework: OnceLock::new(),
        events: events.probe(),
    });
    api.streams.lock().insert(id.clone(), Arc::clone(&stream));
    let (shared, key, revoked) = (
        Arc::clone(api),
        id.clone(),
        Arc::clone(&connection).revoked(),
    );
    tokio::spawn(async move {
        tokio::select! {
            _ = dropped => {}
            _ = revoked => {}
        }
        // If the loop has stopped, the connection no longer exists.
        let _ = send(&shared, MasterInput::FrameworkClosed { conn }).await;
        shared.streams.lock().remove(&key);
    });
    call.mesos_semantics = Some(true);
    let call = api.schedulers.prepare(&connection, &caller, call).await;
    send(api, MasterInput::FrameworkCall { conn, call }).await?;
    // SUBSCRIBED or ERROR, unless the master lost its leadership meanwhile.
    let first = match events.next().await {
        Some(Ok(event)) => event,
        Some(Err(status)) => return Err(unavailable(status.message())),
        None => return Err(unavailable("the subscription was closed; subscribe again")),
    };
    let heartbeat = first.subscribed.as_ref().map(|subscribed| {
        stream
            .framework
            .get_or_init(|| subscribed.framework_id.value.clone());
        scheduler::Event {
            r#type: Some(event::Type::Heartbeat.into()),
            ..Default::default()
        }
    });
    let later = events.filter_map(|event| std::future::ready(event.ok()));
    let mut writer = EventRecordWriter {
        codec,
        stream,
        n_dropped_calls: 0,
    };
    let all_events = stream::iter([first].into_iter().chain(heartbeat)).chain(later);
    let mut response =
        codec.stream(all_events.filter_map(move |e| std::future::ready(writer.record(e))));
    if let Ok(id) = HeaderValue::try_from(id) {
        response.headers_mut().insert(STREAM_ID, id);
    }
    Ok(response)
}

/// Turns the core's events into Mesos' records.
struct EventRecordWriter {
    codec: Codec,
    stream: Arc<SchedulerStream>,
    n_dropped_calls: u64,
}

impl EventRecordWriter {
    /// Encodes an event, or returns `None` for one that Mesos does not have. Allotment's own fields
    /// are removed, because strict clients fail on unknown fields.
    fn record(&mut self, mut event: scheduler::Event) -> Option<Bytes> {
        if let Some(rejected) = &event.call_rejected {
            self.n_dropped_calls += 1;
            // A framework must not be able to fill the log.
            if self.n_dropped_calls.is_power_of_two() {
                let (framework, call) =
                    (self.stream.framework.get(), rejected.call().as_str_name());
                let (reason, so_far) = (&rejected.message, self.n_dropped_calls);
                warn!(
                    framework,
                    call, reason, so_far, "dropped a call of a framework"
                );
            }
            return None;
        }
        allotment_proto::plan::PlanReport::strip(&mut event);
        event.suspect_agents = None;
        if let Some(info) = event
            .subscribed
            .as_mut()
            .and_then(|s| s.master_info.as_mut())
        {
            set_mesos_version(info);
        }
        if let Some(offers) = &mut event.offers {
            if offers.offers.is_empty() {
                return None;
            }
            for url in offers
                .offers
                .iter_mut()
                .filter_map(|offer| offer.url.as_mut())
            {
                url.path = Some("/slave(1)".to_owned());
            }
        }
        if let Some(update) = &mut event.update {
            let status = &mut update.status;
            (status.exit, status.sandbox, status.failed_step) = (None, None, None);
        }
        Some(self.codec.record(&event))
    }
}
