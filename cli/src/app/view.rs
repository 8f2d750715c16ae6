//! The display of apps: a row of the list, and the details of one app.

use allotment_services::core::STATUS_FIELD;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::api::ServicesApiClient;
use crate::context::CliContext;
use crate::output::{self, CellTone, TableCell, TableRow};
use crate::work::{WorkItem, WorkKind};

/// An app as the framework shows it; fields that are not listed here stay in `rest`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AppDetails {
    pub(super) id: String,
    pub(super) instances: u32,
    pub(super) cpus: f64,
    pub(super) mem: f64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cmd: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) args: Option<Vec<String>>,
    pub(super) version: String,
    pub(super) health_checks: Vec<Value>,
    pub(super) tasks_staged: u32,
    pub(super) tasks_running: u32,
    pub(super) tasks_healthy: u32,
    pub(super) tasks_unhealthy: u32,
    pub(super) deployments: Vec<Value>,
    #[serde(flatten)]
    pub(super) rest: serde_json::Map<String, Value>,
}

impl AppDetails {
    /// The app's command line. If it has no `cmd`, this is its image followed by its arguments.
    pub(super) fn command(&self) -> String {
        if let Some(line) = &self.cmd {
            return line.clone();
        }
        let mut words = self.args.clone().unwrap_or_default();
        words.splice(0..0, self.image().map(str::to_owned));
        words.join(" ")
    }

    fn image(&self) -> Option<&str> {
        let container = self.rest.get("container")?;
        container.pointer("/docker/image")?.as_str()
    }

    /// A value of the framework's own status; null if there is none.
    fn status(&self, key: &str) -> &Value {
        self.rest
            .get(STATUS_FIELD)
            .map_or(&Value::Null, |status| &status[key])
    }

    /// Whether no instance will start until a user acts.
    pub(super) fn has_stopped(&self) -> bool {
        let has_ended = matches!(self.status("state").as_str(), Some("completed" | "failed"));
        let is_idle =
            self.tasks_staged + self.tasks_running == 0 && self.status("nextRun").is_null();
        is_idle && (has_ended || self.instances == 0)
    }

    pub(super) fn state(&self) -> TableCell {
        if self.rest.contains_key("tasksSuspect") {
            return TableCell::new("suspect", CellTone::Bad);
        }
        if let Some(state) = self.status("state").as_str() {
            let tone = match state {
                "failed" | "paused" => CellTone::Bad,
                "no-agents" => CellTone::Busy,
                _ => CellTone::Good,
            };
            return TableCell::new(state, tone);
        }
        if !self.deployments.is_empty() {
            let waits = self.tasks_staged + self.tasks_running < self.instances;
            let word = if waits { "waiting" } else { "deploying" };
            return TableCell::new(word, CellTone::Busy);
        }
        if self.instances == 0 {
            return TableCell::new("suspended", CellTone::Dim);
        }
        let n_completed = self.status("completed").as_u64().unwrap_or_default();
        if u64::from(self.tasks_running) + n_completed < self.instances.into() {
            return TableCell::new("waiting", CellTone::Busy);
        }
        if self.tasks_unhealthy > 0 {
            return TableCell::new("unhealthy", CellTone::Bad);
        }
        if !self.status("stale").is_null() {
            return TableCell::new("stale", CellTone::Busy);
        }
        TableCell::new("running", CellTone::Good)
    }

    pub(super) fn work_item(&self) -> WorkItem {
        let n_completed = self.status("completed").as_u64().unwrap_or_default();
        let n_started = u64::from(self.tasks_running) + n_completed;
        let n_wanted = if self.has_stopped() {
            0
        } else {
            self.instances
        };
        WorkItem {
            running: self.tasks_running.into(),
            waiting: u64::from(n_wanted).saturating_sub(n_started),
            role: self
                .rest
                .get("role")
                .and_then(Value::as_str)
                .map(str::to_owned),
            description: self.command(),
            ..WorkItem::new(WorkKind::App, &self.id, &self.state().painted(false))
        }
    }

    pub(super) fn health(&self) -> String {
        if self.health_checks.is_empty() {
            "-".to_owned()
        } else {
            format!("{}/{}", self.tasks_healthy, self.instances)
        }
    }
}

impl TableRow for AppDetails {
    const COLUMNS: &'static [&'static str] = &[
        "ID", "STATE", ">RUNNING", ">HEALTHY", ">CPUS", ">MEM", "COMMAND",
    ];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.id.as_str().into(),
            self.state(),
            format!("{}/{}", self.tasks_running, self.instances).into(),
            self.health().into(),
            output::format_decimal(self.cpus).into(),
            output::mib(self.mem).into(),
            self.command().into(),
        ]
    }
}

/// The conditions that starting tasks wait for, from the results of readiness checks.
pub(super) fn readiness_waits(results: &Value) -> impl Iterator<Item = String> {
    let results = results.as_array().into_iter().flatten();
    results.filter_map(|result| {
        let message = result.pointer("/lastResponse/body")?.as_str()?;
        let task = result.get("taskId")?.as_str()?;
        Some(format!("{task}: {message}"))
    })
}

/// The version that an automatic rollback restored, and why.
pub(super) fn rollback_text(rollback: &Value) -> String {
    let text = |key: &str| rollback[key].as_str().unwrap_or_default();
    format!("to version {}: {}", text("restoredVersion"), text("reason"))
}

pub(super) async fn show(
    ctx: &CliContext,
    api: &ServicesApiClient,
    id: &str,
) -> anyhow::Result<()> {
    let mut app = api.app(id).await?;
    let explanation = api.explanation(id).await?;
    for key in ["network", "lastRollback", "placementWarning"] {
        if !explanation[key].is_null() {
            app.rest.insert(key.to_owned(), explanation[key].clone());
        }
    }
    let number = |key: &str| {
        app.rest
            .get(key)
            .map_or_else(|| "-".to_owned(), Value::to_string)
    };
    let mut fields: Vec<(&str, TableCell)> = vec![
        ("id", app.id.as_str().into()),
        ("state", app.state()),
        ("version", app.version.as_str().into()),
        (
            "running",
            format!("{}/{}", app.tasks_running, app.instances).into(),
        ),
        ("healthy", app.health().into()),
        ("command", app.command().into()),
        ("image", app.image().unwrap_or("-").into()),
        ("cpus", output::format_decimal(app.cpus).into()),
        ("mem", output::mib(app.mem).into()),
        ("ports", number("ports").into()),
    ];
    let gpus = app.rest.get("gpus").and_then(Value::as_f64);
    if let Some(gpus) = gpus.filter(|gpus| *gpus > 0.0) {
        fields.insert(fields.len() - 1, ("gpus", gpus.to_string().into()));
    }
    fields.extend(
        app.status("message")
            .as_str()
            .map(|text| ("status", text.into())),
    );
    for run in app.status("runs").as_array().into_iter().flatten() {
        let text = |key: &str| run[key].as_str().unwrap_or_default();
        fields.push((
            "run",
            format!("{}  {}", text("due"), text("outcome")).into(),
        ));
    }
    let network = super::network::rows(&explanation).into_iter();
    fields.extend(network.map(|(name, text)| (name, text.into())));
    if let Some(rollback) = app.rest.get("lastRollback") {
        fields.push((
            "rolled back",
            TableCell::new(rollback_text(rollback), CellTone::Bad),
        ));
    }
    if let Some(warning) = app.rest.get("placementWarning") {
        let text = |key: &str| warning[key].as_str().unwrap_or_default();
        let line = format!("{}; {}", text("message"), text("next"));
        fields.push(("warning", TableCell::new(line, CellTone::Busy)));
    }
    for deployment in app.deployments.iter().filter_map(|d| d.get("id")?.as_str()) {
        fields.push(("deployment", TableCell::new(deployment, CellTone::Busy)));
    }
    if let Some(failure) = app.rest.get("lastTaskFailure") {
        let text = |key: &str| failure.get(key).and_then(Value::as_str).unwrap_or_default();
        let line = format!(
            "{} {} {}",
            text("timestamp"),
            text("state"),
            text("message")
        );
        fields.push(("last failure", TableCell::new(line, CellTone::Bad)));
    }
    let tasks = app.rest.get("tasks").and_then(Value::as_array);
    for task in tasks.into_iter().flatten() {
        let text = |key: &str| task.get(key).and_then(Value::as_str).unwrap_or_default();
        let ports: Vec<String> = task
            .get("ports")
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .map(Value::to_string)
            .collect();
        let mut line = format!("{}  {}  {}", text("id"), text("state"), text("host"));
        if !ports.is_empty() {
            line += &format!(":{}", ports.join(","));
        }
        if let Some(secrets) = task[STATUS_FIELD]["staleSecrets"].as_array() {
            let names = Vec::from_iter(secrets.iter().filter_map(Value::as_str));
            line += &format!("  stale: {}", names.join(", "));
        }
        fields.push(("task", line.into()));
    }
    let results = app.rest.get("readinessCheckResults");
    for message in results.into_iter().flat_map(readiness_waits) {
        fields.push(("waiting for", TableCell::new(message, CellTone::Busy)));
    }
    output::one(ctx.output, &app, &fields)
}
