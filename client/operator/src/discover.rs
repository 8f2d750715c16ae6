//! Finds a framework's address from its registration with the masters.
//!
//! A framework that died and was restarted elsewhere briefly keeps its old address, while one that
//! lost its connection to the masters still serves at the same address. One whose machine has failed
//! even counts as connected for a while. The address is therefore probed, and if it does not
//! respond, the next registration is awaited.
//!
//! The default addresses on this machine are used only if no cluster was specified, because a
//! process there may belong to any cluster.

use std::time::Duration;

use allotment_proto::allot::operator_client::OperatorClient;
use allotment_proto::allot::{FrameworkView, ListFrameworksRequest};
use tokio::net::TcpStream;
use tonic::{Code, Status};

use crate::clock;
use crate::cluster::{ClusterClient, base_url};
use crate::failure::CliError;
use crate::leader::{LeaderChannel, RETRY_TIMEOUT};
use crate::rpc::PeerComponent;

/// The secret with the settings and keys of Kubernetes' control plane, if the cluster has one.
pub const KUBERNETES_INSTALLATION: &str = "/kubernetes/installation";

/// How long the masters may take to respond before the default address is used, or before
/// their leader is looked up again.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a disconnected framework. A restart takes less.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a framework that has just failed on another machine. A standby takes over
/// when the leader's lease of 10 s has expired.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval between two queries.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for connecting to a registered address.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// A framework's address as the masters know it.
#[derive(Debug, PartialEq)]
enum FrameworkAddress {
    /// It is connected and has this address.
    Connected(String),
    /// It had this address until this time, in seconds since the Unix epoch.
    Previous(String, f64),
    /// No address is registered.
    Unknown,
}

/// The address of the framework `name`. If no master was specified and none responds or knows the
/// framework, returns the default on this machine.
///
/// # Errors
/// [`CliError::Unreachable`] if it is registered but no longer responds, or if the specified
/// masters do not respond or do not know it. [`CliError::Denied`] if they reject the caller.
pub async fn framework(
    ctx: &ClusterClient,
    peer: PeerComponent,
    name: &str,
    port: u16,
) -> Result<String, CliError> {
    if ctx.is_named {
        return find(&mut ctx.find_operator().await?, ctx, peer, name).await;
    }
    let default = format!("http://127.0.0.1:{port}");
    let operator = tokio::time::timeout(ANSWER_TIMEOUT, ctx.find_operator()).await;
    let Ok(Ok(mut operator)) = operator else {
        return Ok(default);
    };
    match query_address(&mut operator, name).await {
        Ok(FrameworkAddress::Unknown) | Err(_) => Ok(default),
        Ok(_) => find(&mut operator, ctx, peer, name).await,
    }
}

/// Whether the masters report, within a short time, that the framework `name` is connected.
pub async fn is_connected(ctx: &ClusterClient, name: &str) -> bool {
    let query = async {
        let mut operator = ctx.find_operator().await.ok()?;
        query_address(&mut operator, name).await.ok()
    };
    let address = tokio::time::timeout(ANSWER_TIMEOUT, query).await;
    matches!(address, Ok(Some(FrameworkAddress::Connected(_))))
}

/// Asks the masters for the framework's address, waiting briefly for one that is restarting.
async fn find(
    operator: &mut OperatorClient<LeaderChannel>,
    ctx: &ClusterClient,
    peer: PeerComponent,
    name: &str,
) -> Result<String, CliError> {
    let (start, mut earlier_limit, mut has_noted) = (clock::now(), Duration::ZERO, false);
    loop {
        let query = tokio::time::timeout(ANSWER_TIMEOUT, query_address(operator, name));
        let registration = match query.await {
            Ok(registration) => registration,
            // The leading master may have been on the machine that failed.
            Err(_) => {
                *operator = ctx.find_operator().await?;
                query_address(operator, name).await
            }
        };
        let registration = registration.map_err(|status| match status.code() {
            Code::Unauthenticated | Code::PermissionDenied => {
                CliError::Denied(status.message().to_owned())
            }
            _ => PeerComponent::Master.unreachable(&ctx.master, status.message()),
        })?;
        let waited = start.elapsed();
        let (address, cause, limit) = match registration {
            // A slow or filtered address fails the probe too, so the caller gets to try it.
            FrameworkAddress::Connected(url) if waited >= TAKEOVER_TIMEOUT => return Ok(url),
            FrameworkAddress::Connected(url) if is_loopback(&url) => return Ok(url),
            FrameworkAddress::Connected(url) | FrameworkAddress::Previous(url, _)
                if probe(operator, name, &url).await =>
            {
                return Ok(url);
            }
            FrameworkAddress::Connected(url) => (url, String::new(), TAKEOVER_TIMEOUT),
            FrameworkAddress::Previous(url, until) => {
                let is_recent = clock::unix_seconds() - until < TAKEOVER_TIMEOUT.as_secs_f64();
                let limit = match is_recent && !is_loopback(&url) {
                    true => TAKEOVER_TIMEOUT,
                    false => RETURN_TIMEOUT,
                };
                let cause = "it has not responded there since it disconnected from the master";
                (url, cause.to_owned(), limit)
            }
            FrameworkAddress::Unknown => (
                format!("an address registered with {}", ctx.master),
                format!("no framework named {name:?} is registered there"),
                RETURN_TIMEOUT.max(earlier_limit),
            ),
        };
        if waited >= limit {
            return Err(peer.unreachable(&address, &cause));
        }
        if waited >= RETURN_TIMEOUT && !std::mem::replace(&mut has_noted, true) {
            ctx.note(&format!(
                "{name} does not respond at {address}; waiting for a standby to take over"
            ));
        }
        earlier_limit = limit;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether `url` accepts a connection before the framework registers at another address.
async fn probe(operator: &mut OperatorClient<LeaderChannel>, name: &str, url: &str) -> bool {
    let moved = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let address = query_address(operator, name).await;
            if matches!(address, Ok(FrameworkAddress::Connected(other)) if other != url) {
                return;
            }
        }
    };
    tokio::select! {
        is_up = is_listening(url) => is_up,
        () = moved => false,
    }
}

async fn query_address(
    operator: &mut OperatorClient<LeaderChannel>,
    name: &str,
) -> Result<FrameworkAddress, Status> {
    let listed = operator.list_frameworks(ListFrameworksRequest {});
    match tokio::time::timeout(RETRY_TIMEOUT, listed).await {
        Ok(Ok(listed)) => Ok(framework_address(&listed.into_inner().frameworks, name)),
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::deadline_exceeded(format!(
            "no response within {} s",
            RETRY_TIMEOUT.as_secs()
        ))),
    }
}

fn framework_address(frameworks: &[FrameworkView], name: &str) -> FrameworkAddress {
    let named = frameworks.iter().filter(|f| f.name == name);
    let serving = named.filter_map(|f| Some((f, f.webui_url.as_deref().map(base_url)?)));
    // Prefer the connected one, and otherwise the most recently connected.
    let best = serving.max_by(|(a, _), (b, _)| {
        let connected = |f: &FrameworkView| f.state == "connected";
        connected(a)
            .cmp(&connected(b))
            .then(a.since.total_cmp(&b.since))
    });
    match best {
        Some((framework, url)) if framework.state == "connected" => {
            FrameworkAddress::Connected(url)
        }
        Some((framework, url)) => FrameworkAddress::Previous(url, framework.since),
        None => FrameworkAddress::Unknown,
    }
}

/// Whether `http://host:port` is on this machine, where a standby takes over at once.
fn is_loopback(url: &str) -> bool {
    let prefixes = ["http://127.", "http://localhost:", "http://[::1]:"];
    prefixes.iter().any(|prefix| url.starts_with(prefix))
}

/// Whether `http://host:port` accepts connections.
async fn is_listening(url: &str) -> bool {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let address = address.split('/').next().unwrap_or(address);
    let result = tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await;
    matches!(result, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framework(name: &str, state: &str, since: f64, url: Option<&str>) -> FrameworkView {
        FrameworkView {
            name: name.to_owned(),
            state: state.to_owned(),
            since,
            webui_url: url.map(str::to_owned),
            ..FrameworkView::default()
        }
    }

    #[test]
    fn the_connected_framework_is_preferred_over_the_last_seen() {
        let old = framework("batch", "disconnected", 1.0, Some("http://a:1/"));
        let newer = framework("batch", "disconnected", 2.0, Some("http://a:2"));
        let silent = framework("batch", "connected", 3.0, None);
        let other = framework("services", "connected", 4.0, Some("http://a:4"));
        let here = framework("batch", "connected", 0.5, Some("http://a:3"));
        let mut all = vec![other];
        assert_eq!(framework_address(&all, "batch"), FrameworkAddress::Unknown);
        all.extend([newer, old, silent]);
        assert_eq!(
            framework_address(&all, "batch"),
            FrameworkAddress::Previous("http://a:2".to_owned(), 2.0)
        );
        all.push(here);
        assert_eq!(
            framework_address(&all, "batch"),
            FrameworkAddress::Connected("http://a:3".to_owned())
        );
    }
}
