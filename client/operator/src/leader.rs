//! A connection to the leading master that follows a change of leader.
//!
//! A call is retried at the next leader if it certainly had no effect, or if it is idempotent. Any
//! other call fails with an error that says that it may have been applied.

use std::error::Error;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use allotment_client::updates;
use allotment_proto::session::NOT_LEADING;
use allotment_security::Credentials;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use tokio::sync::Mutex;
use tonic::body::Body;
use tonic::codegen::{Service, StdError};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::failure::CliError;
use crate::internal::master::check_same_cluster;
use crate::{clock, rpc};

/// How long a call is retried: enough for many elections, or for the restart of a single master.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A channel for calls with a single request message.
#[derive(Debug, Clone)]
pub struct LeaderChannel {
    masters: Arc<[String]>,
    channel: Arc<Mutex<Channel>>,
}

/// Why a call was not answered by a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interrupted {
    NotApplied,
    MaybeApplied,
}

impl LeaderChannel {
    /// Connects to the leader, and renews the user's certificate if that is due.
    ///
    /// # Errors
    /// No master leads, or the masters belong to different clusters.
    pub async fn find(masters: &[String], note: fn(&str)) -> Result<Self, CliError> {
        let (found, cluster_check) =
            tokio::join!(rpc::find_leader(masters), check_same_cluster(masters));
        cluster_check?;
        let found = found?;
        let credentials = Credentials::of_process();
        let credentials = credentials.map_err(|error| CliError::Usage(error.to_string()))?;
        let channel = match updates::apply(credentials, &found.channel, found.answer.as_ref()).await
        {
            Ok(false) => found.channel,
            // The connection was made with the old certificate, which may have expired.
            Ok(true) => rpc::leader(masters).await?,
            Err(reason) => {
                note(&format!("your credentials cannot be renewed: {reason}"));
                found.channel
            }
        };
        Ok(Self {
            masters: masters.into(),
            channel: Arc::new(Mutex::new(channel)),
        })
    }

    /// Sends a call to the leader, and retries it at the next leader where that is safe.
    async fn send(self, request: Request<Body>) -> Result<Response<Body>, StdError> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let start = clock::now();
        loop {
            let channel = self.channel.lock().await.clone();
            let outcome = attempt(channel, head.clone(), body.clone()).await;
            let interrupted = match &outcome {
                Ok(response) => Status::from_header_map(response.headers())
                    .as_ref()
                    .and_then(classify_status),
                Err(error) => classify_transport_error(error),
            };
            match interrupted {
                None => return Ok(outcome?),
                Some(Interrupted::MaybeApplied) if !is_idempotent(head.uri.path()) => {
                    return Err(Box::new(Status::unknown(
                        "the leader failed before it responded, so the change may have been \
                         applied; check before you repeat the command",
                    )));
                }
                Some(_) => {}
            }
            loop {
                if start.elapsed() > RETRY_TIMEOUT {
                    return Ok(outcome?);
                }
                tokio::time::sleep(RETRY_PAUSE).await;
                if let Ok(next) = rpc::leader(&self.masters).await {
                    *self.channel.lock().await = next;
                    break;
                }
            }
        }
    }
}

async fn attempt(
    mut channel: Channel,
    head: http::request::Parts,
    body: Bytes,
) -> Result<Response<Body>, tonic::transport::Error> {
    std::future::poll_fn(|context| channel.poll_ready(context)).await?;
    channel
        .call(Request::from_parts(head, Body::new(Full::new(body))))
        .await
}

fn classify_status(status: &Status) -> Option<Interrupted> {
    let starts_with = |words| status.message().starts_with(words);
    match status.code() {
        Code::FailedPrecondition if starts_with(NOT_LEADING) => Some(Interrupted::NotApplied),
        Code::Unavailable
            if starts_with("the master is stopping")
                || starts_with("the master lost leadership") =>
        {
            Some(Interrupted::MaybeApplied)
        }
        _ => None,
    }
}

fn classify_transport_error(error: &(dyn Error + 'static)) -> Option<Interrupted> {
    for cause in std::iter::successors(Some(error), |cause| (*cause).source()) {
        if cause.is::<tonic::TimeoutExpired>() {
            return None;
        }
        let is_unsent = cause.downcast_ref().is_some_and(hyper::Error::is_canceled);
        if is_unsent || cause.is::<tonic::ConnectError>() {
            return Some(Interrupted::NotApplied);
        }
    }
    Some(Interrupted::MaybeApplied)
}

/// Whether a method is idempotent: it only reads, or sets a value regardless of the previous one.
fn is_idempotent(path: &str) -> bool {
    let method = path.rsplit('/').next().unwrap_or_default();
    let setters = [
        "SetWeight",
        "SetQuota",
        "SetPreemption",
        "SetMaxRunTime",
        "SetUserLimit",
        "SetAgent",
        "SetMaintenance",
    ];
    method.starts_with("Get")
        || method.starts_with("List")
        || ["Why", "WhoAmI", "Events", "Backup", "Put"].contains(&method)
        || setters.contains(&method)
}

impl Service<Request<Body>> for LeaderChannel {
    type Response = Response<Body>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Response<Body>, StdError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_possibly_applied_change_is_retried_only_if_idempotent() {
        for method in [
            "Operator/Reserve",
            "Operator/KillTask",
            "Access/Change",
            "Masters/Change",
        ] {
            assert!(!is_idempotent(&format!("/allot.v1.{method}")), "{method}");
        }
        assert!(is_idempotent("/allot.v1.Operator/SetWeight"));
        let rejected = Status::failed_precondition(format!("{NOT_LEADING}; the leader is b:1"));
        assert_eq!(classify_status(&rejected), Some(Interrupted::NotApplied));
        let older = Status::unavailable("the master is stopping; connect again");
        assert_eq!(classify_status(&older), Some(Interrupted::MaybeApplied));
        assert_eq!(
            classify_status(&Status::failed_precondition("the quota is too low")),
            None
        );
    }
}
