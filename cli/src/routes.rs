//! The tables of the ingress, which `allot ingress` and `allot network` share.

pub(crate) use allotment_operator::ingress::problems;
use allotment_routes::internal::wire::{CertificateView, IngressNodeView, RouteView};
use allotment_types::Timestamp;

use crate::output::{CellTone, TableCell, TableRow};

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
