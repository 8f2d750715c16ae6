//! The tables of the ingress, which `allot ingress` and `allot network` share.

use allotment_operator::ingress::node_problems;
use allotment_routes::wire::{CertificateView, IngressNodeView, IngressView, RouteView};
use allotment_types::Timestamp;

use crate::output::{CellTone, TableCell, TableRow};

/// Everything that needs a person's attention, each with its fix.
pub(crate) fn problems(view: &IngressView) -> Vec<String> {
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

impl TableRow for RouteView {
    const COLUMNS: &'static [&'static str] = &[
        "ROUTE",
        "SCHEMES",
        "GROUP",
        "TEAM",
        "WORKLOAD",
        ">PORT",
        "STATE",
        ">REQUESTS",
        ">ERRORS",
    ];

    fn cells(&self) -> Vec<TableCell> {
        let state = match (self.problem.is_empty(), self.canary_percent) {
            (false, _) => TableCell::new("not published", CellTone::Bad),
            (true, Some(share)) => TableCell::new(format!("canary {share}%"), CellTone::Busy),
            (true, None) => TableCell::new("published", CellTone::Good),
        };
        vec![
            self.name().into(),
            self.schemes.join(",").into(),
            self.group.as_str().into(),
            self.team.as_str().into(),
            format!("{} {}", self.kind, self.key).into(),
            Some(self.port)
                .filter(|port| *port != 0)
                .map_or_else(|| "-".to_owned(), |port| port.to_string())
                .into(),
            state,
            self.requests.to_string().into(),
            self.errors.to_string().into(),
        ]
    }
}

impl TableRow for IngressNodeView {
    const COLUMNS: &'static [&'static str] =
        &["NODE", "ADDRESS", "GROUPS", "STATE", ">CONNECTIONS"];

    fn cells(&self) -> Vec<TableCell> {
        let tone = if self.state == "serving" {
            CellTone::Good
        } else {
            CellTone::Bad
        };
        vec![
            self.hostname.as_str().into(),
            self.address.as_str().into(),
            self.groups.join(",").into(),
            TableCell::new(&self.state, tone),
            self.connections.to_string().into(),
        ]
    }
}

impl TableRow for CertificateView {
    const COLUMNS: &'static [&'static str] = &["HOST", "CERTIFICATE", "EXPIRES"];

    fn cells(&self) -> Vec<TableCell> {
        let tone = if self.problem.is_empty() {
            CellTone::Good
        } else {
            CellTone::Bad
        };
        vec![
            self.host.as_str().into(),
            TableCell::new(&self.source, tone),
            Timestamp::from_secs(self.expires_at).utc().into(),
        ]
    }
}
