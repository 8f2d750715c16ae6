//! The executor API over gRPC: one stream in either direction.

use allotment_proto::allot::executor_server::Executor;
use allotment_proto::executor::{Call, Event, call};
use futures_util::stream::{self, BoxStream};
use tokio::sync::oneshot;
use tonic::{Request, Response, Status, Streaming};

use super::executors::{CallError, ExecutorEventStream, ExecutorService};
use super::mesos::executor::bearer;
use crate::internal::core::ExecutorCallError;

#[tonic::async_trait]
impl Executor for ExecutorService {
    type ConnectStream = BoxStream<'static, Result<Event, Status>>;

    async fn connect(
        &self,
        request: Request<Streaming<Call>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        let token = request.metadata().get("authorization");
        let token = token.and_then(|value| bearer(value.to_str().ok()?));
        let mut calls = request.into_inner();
        let first = calls.message().await?;
        let first = first.filter(|call| call.r#type() == call::Type::Subscribe);
        let first =
            first.ok_or_else(|| Status::invalid_argument("the first call must be SUBSCRIBE"))?;
        let events = self
            .call(token.clone(), None, first)
            .await
            .map_err(status)?;
        let events =
            events.ok_or_else(|| Status::internal("the subscription has no event stream"))?;
        let (end_sender, ended) = oneshot::channel();
        let service = self.clone();
        tokio::spawn(async move {
            let end = forward_calls(&service, token, calls).await;
            let _ = end_sender.send(end);
        });
        let events = stream::unfold(Some((events, ended)), |open| async move {
            let (events, ended) = open?;
            next(events, ended).await
        });
        Ok(Response::new(Box::pin(events)))
    }
}

type OpenSubscription = (ExecutorEventStream, oneshot::Receiver<Option<Status>>);

async fn next(
    mut events: ExecutorEventStream,
    mut ended: oneshot::Receiver<Option<Status>>,
) -> Option<(Result<Event, Status>, Option<OpenSubscription>)> {
    tokio::select! {
        event = events.next() => Some((Ok(event?), Some((events, ended)))),
        end = &mut ended => Some((Err(end.ok().flatten()?), None)),
    }
}

/// Forwards calls until the stream ends or one is rejected. Returns the reason for a rejection.
async fn forward_calls(
    service: &ExecutorService,
    token: Option<String>,
    mut calls: Streaming<Call>,
) -> Option<Status> {
    while let Ok(Some(call)) = calls.message().await {
        if call.r#type() == call::Type::Subscribe {
            let text = "this stream is already subscribed; subscribe again on a new one";
            return Some(Status::failed_precondition(text));
        }
        match service.call(token.clone(), None, call).await {
            // Without an acknowledgement, the executor resends the update later.
            Ok(_) | Err(CallError::Refused(ExecutorCallError::TooMany(_))) => {}
            Err(error) => return Some(status(error)),
        }
    }
    None
}

fn status(error: CallError) -> Status {
    let text = error.to_string();
    match error {
        CallError::Stopping => Status::unavailable(text),
        CallError::Refused(refusal) => match refusal {
            ExecutorCallError::Unauthorized(_) => Status::unauthenticated(text),
            ExecutorCallError::Invalid(_) => Status::invalid_argument(text),
            ExecutorCallError::Forbidden(_) => Status::permission_denied(text),
            ExecutorCallError::TooMany(_) => Status::resource_exhausted(text),
        },
    }
}
