//! Reads and changes the ingress, and explains what it does with a URL.

use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use allotment_proto::allot::NetworkServiceView;
use allotment_routes::PREVIEW_METADATA;
use allotment_routes::explain::{self, RequestTarget, RoutingOutcome};
use allotment_routes::internal::wire::ingress_client::IngressClient;
use allotment_routes::wire::{
    AccessLog, AccessLogRequest, ConfigureIngressRequest, GetIngressRequest, IngressSettings,
    IngressView, RouteView,
};
use serde::Serialize;
use tonic::Code;
use tonic::metadata::MetadataValue;

use crate::ClusterClient;
use crate::failure::CliError;

/// How long a change waits for the nodes.
const NODES_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A node that fails may only be waiting for a port that is being closed.
const FAILURE_POLLS: u32 = 30;
const LISTED_MAX: usize = 5;
/// No definition has this key.
const NO_KEY: &str = "\0";

/// The ingress, with the routes of one host or one workload if either is not empty. `None` if the
/// master is older than the ingress.
pub async fn fetch(
    ctx: &ClusterClient,
    host: &str,
    key: &str,
) -> anyhow::Result<Option<IngressView>> {
    let request = GetIngressRequest {
        host: host.to_owned(),
        key: key.to_owned(),
    };
    let mut client = IngressClient::new(ctx.leader().await?)
        .max_decoding_message_size(allotment_proto::ANSWER_LEN_MAX);
    match client.get(request).await {
        Ok(view) => Ok(Some(view.into_inner())),
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        Err(status) => Err(ctx.refused(&status)),
    }
}

/// Why the master would not publish routes of this encoded `ServiceDefinition`.
pub async fn preview(ctx: &ClusterClient, definition: &[u8]) -> anyhow::Result<Vec<String>> {
    let (host, key) = (String::new(), NO_KEY.to_owned());
    let mut request = tonic::Request::new(GetIngressRequest { host, key });
    (request.metadata_mut()).insert_bin(PREVIEW_METADATA, MetadataValue::from_bytes(definition));
    match IngressClient::new(ctx.leader().await?).get(request).await {
        Ok(view) => Ok(view.into_inner().warnings),
        Err(status) => Ok(vec![format!(
            "its routes cannot be checked: {}",
            status.message()
        )]),
    }
}

/// As [`fetch`], for commands that need a master with the ingress.
pub async fn require(ctx: &ClusterClient, host: &str, key: &str) -> anyhow::Result<IngressView> {
    let view = fetch(ctx, host, key).await?;
    view.ok_or_else(|| anyhow::anyhow!("the leading master has no ingress; upgrade the masters"))
}

/// Everything that needs a person's attention, each with its fix.
pub fn problems(view: &IngressView) -> Vec<String> {
    let mut lines = node_problems(view);
    let is_enabled = view.settings.as_ref().is_some_and(|it| it.is_enabled());
    for route in &view.routes {
        let subject = format!("{} {}: the route {}", route.kind, route.key, route.name());
        if !route.problem.is_empty() {
            lines.push(format!("{subject} is not published: {}", route.problem));
        } else if is_enabled
            && !view
                .nodes
                .iter()
                .any(|node| node.groups.contains(&route.group))
        {
            lines.push(format!(
                "{subject} is in the group {}, which has no node",
                route.group
            ));
        }
    }
    if !is_enabled && !view.routes.is_empty() {
        lines.push(
            "the ingress is disabled, so no route is served; see `allot ingress enable --help`"
                .to_owned(),
        );
    }
    let failing = view.certificates.iter().filter(|it| !it.problem.is_empty());
    lines.extend(failing.map(|it| format!("certificate of {}: {}", it.host, it.problem)));
    lines.dedup();
    lines
}

/// The settings and the nodes, without routes.
async fn nodes(ctx: &ClusterClient) -> anyhow::Result<IngressView> {
    require(ctx, "", NO_KEY).await
}

/// Changes the settings, and waits until every node serves or has failed.
pub async fn configure(
    ctx: &ClusterClient,
    released_hosts: Vec<String>,
    change: impl FnOnce(&mut IngressSettings) -> Result<(), CliError>,
) -> anyhow::Result<IngressView> {
    let mut settings = nodes(ctx).await?.settings.unwrap_or_default();
    change(&mut settings)?;
    settings
        .validate()
        .map_err(|error| CliError::Usage(error.to_string()))?;
    let request = ConfigureIngressRequest {
        settings: Some(settings),
        released_hosts,
    };
    let answer = IngressClient::new(ctx.leader().await?)
        .configure(request)
        .await;
    answer.map_err(|status| ctx.refused(&status))?;
    let (until, mut n_failures) = (tokio::time::Instant::now() + NODES_TIMEOUT, 0);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let view = nodes(ctx).await?;
        let has = |state: &str| view.nodes.iter().any(|node| node.state == state);
        n_failures += u32::from(has("failing"));
        let is_settled = !has("starting")
            && !has("disconnected")
            && (!has("failing") || n_failures >= FAILURE_POLLS);
        if is_settled || tokio::time::Instant::now() >= until {
            return Ok(view);
        }
    }
}

pub async fn read_log(ctx: &ClusterClient, request: AccessLogRequest) -> anyhow::Result<AccessLog> {
    let mut client = IngressClient::new(ctx.leader().await?)
        .max_decoding_message_size(allotment_proto::ANSWER_LEN_MAX);
    let answer = client.read_log(request).await;
    Ok(answer.map_err(|status| ctx.refused(&status))?.into_inner())
}

/// The URLs of a route, for people.
pub fn urls(settings: &IngressSettings, route: &RouteView) -> Vec<String> {
    let has = |scheme: &str| route.schemes.iter().any(|known| known == scheme);
    if route.listen_port != 0 {
        let scheme = if has("tcp") { "tcp" } else { "http" };
        return vec![format!("{scheme}://NODE:{}", route.listen_port)];
    }
    let schemes = [
        ("https", settings.https_port, 443),
        ("http", settings.http_port, 80),
    ];
    let served = schemes
        .into_iter()
        .filter(|(scheme, port, _)| *port != 0 && has(scheme));
    let url = |(scheme, port, default)| match port == default {
        true => format!("{scheme}://{}{}", route.host, route.path),
        false => format!("{scheme}://{}:{port}{}", route.host, route.path),
    };
    served.map(url).collect()
}

/// What the ingress answers for a URL, and why.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct UrlExplanation {
    pub url: String,
    /// The status that the ingress answers itself. `None` if it forwards the request, or does not
    /// accept the connection.
    pub status: Option<u16>,
    pub route: Option<RouteView>,
    pub lines: Vec<String>,
}

fn parse_url(url: &str) -> Result<RequestTarget, CliError> {
    let invalid = || {
        CliError::Usage(format!(
            "{url:.200?} is not a URL; write for example http://shop.example/cart"
        ))
    };
    let uri: hyper::Uri = url.trim().parse().map_err(|_| invalid())?;
    let host = uri.host().ok_or_else(invalid)?;
    Ok(RequestTarget {
        is_https: uri.scheme_str() == Some("https"),
        host: host.trim_end_matches('.').to_ascii_lowercase(),
        port: uri.port_u16().unwrap_or(0).into(),
        path: uri.path().to_owned(),
    })
}

pub async fn why_url(ctx: &ClusterClient, url: &str) -> anyhow::Result<UrlExplanation> {
    let target = parse_url(url)?;
    let view = require(ctx, &target.host, "").await?;
    let (scheme, other_scheme) = if target.is_https {
        ("https", "http")
    } else {
        ("http", "https")
    };
    let of =
        |route: &RouteView| format!("the route {} of {} {}", route.name(), route.kind, route.key);
    let (mut status, route, mut lines) = match explain::outcome(&view, &target) {
        RoutingOutcome::Disabled => (None, None, vec![
            "the ingress is disabled; run `allot ingress enable --node NAME`, or start `allot local` with --ingress-port".to_owned(),
        ]),
        RoutingOutcome::SchemeOff => (None, None, vec![format!(
            "the ingress does not serve {scheme}; use {other_scheme}, or run `allot ingress enable --{scheme}-port PORT`"
        )]),
        RoutingOutcome::InvalidPath => (Some(400), None, vec!["the path has the segment . or ..; resolve it".to_owned()]),
        RoutingOutcome::Unserved(route) => (Some(404), Some(route), vec![format!(
            "{} is in the group {1}, which has no node; run `allot ingress enable --group {1} --node NAME`",
            of(route), route.group
        )]),
        RoutingOutcome::Unpublished(route) => (Some(404), Some(route), vec![format!("{} is not published: {}", of(route), route.problem)]),
        RoutingOutcome::OtherScheme(route) => (Some(404), Some(route), vec![format!("{} serves only {other_scheme}; use that", of(route))]),
        RoutingOutcome::NoRoute(_) if view.hidden_routes > 0 => (None, None, vec![format!(
            "none of your routes matches, but {} that you may not view could; ask their team",
            view.hidden_routes
        )]),
        RoutingOutcome::NoRoute(routes) if routes.is_empty() => (Some(404), None, vec![format!(
            "no route has the host {0}; add one with `allot app update APP --host {0}`, or see `allot ingress`",
            target.host
        )]),
        RoutingOutcome::NoRoute(routes) => {
            let names = Vec::from_iter(routes.iter().take(LISTED_MAX).map(|route| route.name()));
            (Some(404), None, vec![format!("no route of {} has the path {}; its routes include {}", target.host, target.path, names.join(", "))])
        }
        RoutingOutcome::Routed(route) => (None, Some(route), vec![format!("it takes {}", of(route))]),
    };
    if let Some(route) = route.filter(|_| status.is_none()) {
        if !target.is_https && route.schemes.iter().any(|it| it == "redirect") {
            lines.push("plain requests are redirected to https".to_owned());
        }
        if !route.service.is_empty() {
            let network = crate::network::fetch(ctx, Some(route.service.clone())).await?;
            let service = network
                .services
                .iter()
                .find(|service| service.name == route.service);
            status = explain_backends(route, service, &mut lines);
        }
        lines.push(format!(
            "{} of its {} requests have failed with a status of 500 or more",
            route.errors, route.requests
        ));
        if !route.last_error.is_empty() {
            let at = Timestamp::ZERO + Duration::from_secs_f64(route.last_error_at);
            lines.push(format!(
                "the ingress' own latest error, at {}: {}",
                at.utc(),
                route.last_error
            ));
        }
        let certificate = view
            .certificates
            .iter()
            .find(|it| it.host == route.host && target.is_https);
        if let Some(it) = certificate {
            lines.push(format!(
                "its certificate is from {}, and expires at {}",
                it.source,
                Timestamp::from_secs(it.expires_at).utc()
            ));
            lines.extend(Some(it.problem.clone()).filter(|problem| !problem.is_empty()));
        }
    }
    lines.extend(node_problems(&view));
    if let (Some(status), Some(first)) = (status, lines.first_mut()) {
        first.insert_str(0, &format!("{status}: "));
    }
    Ok(UrlExplanation {
        url: url.to_owned(),
        status,
        route: route.cloned(),
        lines,
    })
}

/// Returns 503 if no instance is ready.
fn explain_backends(
    route: &RouteView,
    service: Option<&NetworkServiceView>,
    lines: &mut Vec<String>,
) -> Option<u16> {
    let endpoints = service.map_or(&[][..], |service| &service.endpoints);
    let (n_ready, n_all) =
        service.map_or((0, 0), |service| (service.backends_ready, service.backends));
    lines.push(format!(
        "{n_ready} of {n_all} instances of {} are ready",
        route.service
    ));
    let unready = endpoints.iter().filter(|it| !it.ready).take(LISTED_MAX);
    lines.extend(unready.map(|it| format!("{} on {} is {}", it.task_id, it.hostname, it.reason())));
    if n_ready == 0 && route.key.starts_with('/') {
        lines.push(format!("see `allot why {}`", route.key));
    }
    (n_ready == 0).then_some(503)
}

/// What keeps nodes from serving.
pub fn node_problems(view: &IngressView) -> Vec<String> {
    let mut lines = Vec::new();
    for group in view.settings.iter().flat_map(|settings| &settings.groups) {
        if !view
            .nodes
            .iter()
            .any(|node| node.groups.contains(&group.name))
        {
            lines.push(format!(
                "no registered agent in the cluster network matches the group {}; see `allot node list`",
                group.name
            ));
        }
    }
    for node in &view.nodes {
        lines.extend(
            node.problems
                .iter()
                .map(|problem| format!("node {}: {problem}", node.hostname)),
        );
        if node.state == "disconnected" {
            lines.push(format!(
                "node {} gets no changes; check that its agent runs and has this version",
                node.hostname
            ));
        }
    }
    lines
}
