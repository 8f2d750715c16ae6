//! How apps are reached: their names and published ports, and closed groups.

use allotment_services::core::options::AppPublishedPort;
use hyper::Method;
use serde_json::{Value, json};

use super::AppChangeFlags;
use super::api::{ServicesApiClient, group_path, path};
use crate::context::CliContext;

/// The names and published ports in an app's explanation.
pub(super) fn rows(explanation: &Value) -> Vec<(&'static str, String)> {
    let network = &explanation["network"];
    let texts = |key: &str| {
        network[key]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
    };
    let mut rows: Vec<(&str, String)> = texts("names").map(|name| ("name", name.into())).collect();
    for port in texts("published").filter_map(|port| port.parse::<AppPublishedPort>().ok()) {
        let address = port
            .address
            .map(|address| format!("{address}:"))
            .unwrap_or_default();
        let line = format!(
            "{address}{}/{} -> {} on every agent",
            port.port, port.protocol, port.target
        );
        rows.push(("published", line));
    }
    rows.extend(texts("routes").map(|route| ("route", route.into())));
    if network["closed"] == true {
        rows.push(("closed", "to other teams' containers".into()));
    }
    rows
}

/// Closes or opens a group.
pub(super) async fn set_closed(
    ctx: &CliContext,
    api: &ServicesApiClient,
    group: &str,
    closed: bool,
    change: AppChangeFlags,
) -> anyhow::Result<()> {
    let target = group_path(group, change.force)?;
    let summary = format!(
        "group {} {}",
        path(group),
        if closed { "closed" } else { "opened" }
    );
    let body = json!({ "closed": closed });
    change
        .apply(ctx, api, (Method::PATCH, target), Some(body), &summary)
        .await
}
