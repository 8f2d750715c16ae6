//! The ingress as a caller may see it.

use std::collections::BTreeSet;

use allotment_routes::explain::covers;
use allotment_routes::internal::wire::{
    GetIngressRequest, IngressNodeView, IngressView, RouteView, ServiceDefinition,
};
use allotment_routes::team_of;
use allotment_security::{Caller, Object, Right};

use super::hub::IngressHub;

pub(super) fn can_view(caller: &Caller, definition: &ServiceDefinition) -> bool {
    caller.can(Right::View, Object::Role(&definition.role))
        || definition.key.starts_with('/') && caller.can(Right::View, Object::App(&definition.key))
}

pub(super) fn ingress_view(
    hub: &IngressHub,
    request: &GetIngressRequest,
    caller: &Caller,
) -> IngressView {
    let mut view = IngressView {
        settings: Some(hub.settings.clone()),
        nodes: nodes(hub),
        ..IngressView::default()
    };
    let mut hosts = BTreeSet::new();
    for (key, stored) in &hub.routes {
        let definition = &stored.definition;
        if !request.key.is_empty() && request.key != definition.key {
            continue;
        }
        let is_asked =
            |host: &str| request.host.is_empty() || host.is_empty() || covers(host, &request.host);
        let routes = stored.routes().filter(|(route, _)| is_asked(&route.host));
        if !can_view(caller, definition) {
            let count = routes
                .filter(|(route, _)| request.host.is_empty() || route.listen_port == 0)
                .count();
            view.hidden_routes += u32::try_from(count).unwrap_or(0);
            continue;
        }
        for (route, problem) in routes {
            let totals = hub
                .traffic
                .get(key, &route.name())
                .cloned()
                .unwrap_or_default();
            let (last_error, last_error_at) = totals.last_error.unwrap_or_default();
            let own = route.view();
            hosts.extend(Some(&route.host).filter(|_| problem.is_none() && route.serves_https));
            view.routes.push(RouteView {
                kind: definition.kind.clone(),
                key: definition.key.clone(),
                team: team_of(&definition.role).to_owned(),
                is_blocked: own.is_blocked && problem.is_none(),
                problem: problem.unwrap_or(&own.problem).clone(),
                requests: totals.responses.iter().sum(),
                errors: totals.responses[4],
                last_error,
                last_error_at: last_error_at.as_secs_f64(),
                canary_percent: definition.canary.as_ref().and_then(|canary| canary.percent),
                ..own
            });
        }
        let warnings = definition
            .warnings
            .iter()
            .filter(|_| request.host.is_empty());
        view.warnings.extend(
            warnings.map(|warning| format!("{} {}: {warning}", definition.kind, definition.key)),
        );
    }
    view.routes
        .sort_by(|a, b| (a.listen_port, &a.host, &a.path).cmp(&(b.listen_port, &b.host, &b.path)));
    view.certificates = hosts
        .into_iter()
        .filter_map(|host| hub.certificates.view(host).cloned())
        .collect();
    view
}

fn nodes(hub: &IngressHub) -> Vec<IngressNodeView> {
    let views = hub.nodes.iter().map(|(agent, node)| {
        let mut streams = hub.feed.streams.values();
        let report = streams
            .find(|stream| stream.agent == *agent)
            .map(|stream| &stream.report);
        let state = match report {
            None => "disconnected",
            Some(report) if report.is_serving => "serving",
            Some(report) if report.problems.is_empty() => "starting",
            Some(_) => "failing",
        };
        IngressNodeView {
            agent_id: agent.clone(),
            hostname: node.hostname.clone(),
            address: node.address.clone(),
            groups: node.groups.clone(),
            state: state.to_owned(),
            problems: report
                .map(|report| report.problems.clone())
                .unwrap_or_default(),
            connections: report.map_or(0, |report| report.connections),
        }
    });
    views.collect()
}
