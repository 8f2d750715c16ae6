//! A standby's way on to the process that leads. Watches pass through too: Spark knows one address.

use std::time::Duration;

use allotment_framework_sdk::security::{ASKED_BY, Credentials, Door, Kind, Pool};
use axum::body::Body;
use http::{Request, Response, header};

use crate::core::Answer;

/// Marks what a standby passed on.
const PASSED_ON: &str = "allot-passed-on";
/// A leader answers sooner, if only that it cannot.
const TIMEOUT: Duration = Duration::from_secs(9);

#[derive(Debug)]
pub(super) struct Proxy(Pool);

impl Proxy {
    pub(super) fn new(credentials: &Credentials) -> Self {
        Self(Pool::new(credentials.dial(Kind::Program)))
    }

    pub(super) async fn forward(
        &self,
        leader: &str,
        door: &Door,
        request: Request<Body>,
    ) -> Result<Response<Body>, Answer> {
        let away = || {
            Answer::refuse(
                503,
                format!(
                    "the leader at {leader} does not answer; another one takes over when its lease is over, ask again then"
                ),
            )
        };
        let (head, body) = request.into_parts();
        if head.headers.contains_key(PASSED_ON) {
            return Err(away());
        }
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let mut passed = Request::builder()
            .method(head.method)
            .uri(format!("{leader}{path}"))
            .header(PASSED_ON, "1");
        for name in [header::AUTHORIZATION, header::CONTENT_TYPE] {
            if let Some(value) = head.headers.get(&name) {
                passed = passed.header(name, value);
            }
        }
        if let Some(caller) = door.asked_by() {
            passed = passed.header(ASKED_BY, caller);
        }
        let passed = passed.body(body).map_err(|_| away())?;
        match tokio::time::timeout(TIMEOUT, self.0.request(passed)).await {
            Ok(Ok(response)) => Ok(response.map(Body::new)),
            _ => Err(away()),
        }
    }
}
