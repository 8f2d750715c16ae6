//! Checks whether an agent is reachable at the URL that it advertises.
//!
//! The request is always `GET /health`. The caller learns only whether a header that no other
//! server sends had the expected value, so it cannot read anything through the master.

use std::time::Duration;

use allotment_proto::allot::RelayRequest;
use allotment_security::http::{Body, ask};
use allotment_types::ExponentialBackoff;
use http::{Uri, header};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tonic::Status;

/// The header of an agent's `/health` that identifies its process.
const HEADER: &str = "allot-instance";
/// The timeout of one probe. It leaves time to retransmit a lost first packet after one second.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The first and the longest interval between the probes of a relayed agent.
const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_secs(10), Duration::from_secs(600));

#[derive(Debug)]
pub(super) struct ReachabilityProbe {
    /// `host:port`.
    address: String,
    expected_instance: String,
}

impl ReachabilityProbe {
    /// The probe of the agent's direct URL, or `None` for an agent that always wants a relay.
    pub(super) fn from_request(request: &RelayRequest) -> Result<Option<Self>, Status> {
        let Some(url) = &request.direct_url else {
            return Ok(None);
        };
        let uri = url.parse::<Uri>().ok();
        let address = uri.and_then(|uri| Some(format!("{}:{}", uri.host()?, uri.port_u16()?)));
        let address = address.filter(|address| *url == format!("http://{address}"));
        let address = address.ok_or_else(|| {
            Status::invalid_argument(format!(
                "the agent's url {url:.100} is not a valid address; use `http://host:port`"
            ))
        })?;
        let expected_instance = request.probe().to_owned();
        Ok(Some(Self {
            address,
            expected_instance,
        }))
    }

    /// The failure message. It is identical for every cause, so that it reveals nothing about the
    /// address.
    pub(super) fn failure_message(&self) -> String {
        format!("the master cannot reach this agent at {}", self.address)
    }

    pub(super) async fn succeeds(&self, slots: &Semaphore) -> bool {
        let _slot = slots.acquire().await;
        let instance = tokio::time::timeout(TIMEOUT, self.fetch_instance_header()).await;
        instance.is_ok_and(|instance| {
            instance.is_some_and(|instance| instance == self.expected_instance)
        })
    }

    /// Returns once a probe succeeds, so that one failure does not keep an agent on the relay.
    pub(super) async fn retry_until_reachable(&self, slots: &Semaphore) {
        let mut pause = RETRY.first;
        loop {
            tokio::time::sleep(pause).await;
            if self.succeeds(slots).await {
                return;
            }
            pause = RETRY.after(pause);
        }
    }

    async fn fetch_instance_header(&self) -> Option<http::HeaderValue> {
        let stream = TcpStream::connect(&self.address).await.ok()?;
        let request = http::Request::get("/health")
            .header(header::HOST, &self.address)
            .header(header::CONNECTION, "close");
        let response = ask(Box::pin(stream), request.body(Body::empty()).ok()?).await;
        response.ok()?.headers_mut().remove(HEADER)
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;

    use super::*;

    fn probe(url: &str, value: &str) -> Result<Option<ReachabilityProbe>, Status> {
        ReachabilityProbe::from_request(&RelayRequest {
            direct_url: Some(url.to_owned()),
            probe: Some(value.to_owned()),
            preferred_port: None,
        })
    }

    #[test]
    fn only_a_host_and_a_port_can_be_probed() {
        for url in [
            "http://a:1/x",
            "http://a:1?x",
            "http://u@a:1",
            "https://a:1",
            "http://a",
            "",
        ] {
            assert!(probe(url, "v").is_err(), "{url}");
        }
        assert!(probe("http://[::1]:5051", "v").unwrap().is_some());
    }

    #[tokio::test]
    async fn another_agent_at_the_address_does_not_count() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let health = get(async || ([(HEADER, "ours")], "theirs"));
        let router = axum::Router::new().fallback_service(health);
        tokio::spawn(axum::serve(listener, router).into_future());
        let slots = Semaphore::new(1);
        for (value, expected) in [("ours", true), ("theirs", false), ("", false)] {
            let probe = probe(&url, value).unwrap().unwrap();
            assert_eq!(probe.succeeds(&slots).await, expected, "{value}");
        }
    }
}
