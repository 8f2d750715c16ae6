//! `--wait`: follows a deployment, and says what keeps it from finishing.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_operator::task;
use allotment_services::core::STATUS_FIELD;
use serde_json::Value;
use tokio::time::Instant;

use super::api::ServicesApiClient;
use super::view::{readiness_waits, rollback_text};
use crate::context::CliContext;
use crate::output;
use crate::task_io::logs::last_lines;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the apps that need attention are listed.
const ATTENTION_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter wait for an offer is normal, and is not explained.
const QUIET_FOR: Duration = Duration::from_secs(5);
const LAST_LINES: u64 = 5;
/// An agent that does not answer must not hold up the wait.
const LOG_TIMEOUT: Duration = Duration::from_secs(3);

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object[key].as_str().unwrap_or_default()
}

/// The apps and pods that a deployment changes.
fn affected(deployment: &Value) -> Vec<Value> {
    items(&deployment["affectedApps"])
        .chain(items(&deployment["affectedPods"]))
        .cloned()
        .collect()
}

/// Prints each message and each exit once.
struct ProgressPrinter<'a> {
    ctx: &'a CliContext,
    printed: BTreeSet<String>,
}

impl ProgressPrinter<'_> {
    fn note(&mut self, message: String) -> bool {
        let is_new = !self.printed.contains(&message);
        if is_new {
            output::note(&message);
        }
        self.printed.insert(message);
        is_new
    }

    async fn exits(&mut self, exits: &Value) {
        for exit in items(exits) {
            let id = text(exit, "taskId");
            if !self.note(format!(
                "{id} on {} {}",
                text(exit, "host"),
                text(exit, "cause")
            )) {
                continue;
            }
            let read = async {
                let tasks = task::list(self.ctx, Some(id), true).await.ok()?;
                Some(last_lines(tasks.into_iter().find(|it| it.id == id)?, LAST_LINES).await)
            };
            for line in tokio::time::timeout(LOG_TIMEOUT, read)
                .await
                .ok()
                .flatten()
                .unwrap_or_default()
            {
                output::status_line(&format!("  | {line:.500}"));
            }
        }
    }
}

impl ServicesApiClient {
    async fn attention(&self) -> anyhow::Result<Value> {
        let mut list = self.find("/v2/why").await?.unwrap_or_default();
        Ok(list
            .get_mut("attention")
            .map(Value::take)
            .unwrap_or_default())
    }

    /// Fails if the framework has rolled this deployment back.
    async fn check_rollback(
        &self,
        deployment: &str,
        printer: &mut ProgressPrinter<'_>,
    ) -> anyhow::Result<()> {
        let attention = self.attention().await?;
        let apps =
            items(&attention).filter(|app| app["lastRollback"]["deploymentId"] == deployment);
        // The apps that only waited for the failed one have no exits.
        let Some(app) = apps.max_by_key(|app| items(&app["exits"]).count()) else {
            return Ok(());
        };
        printer.exits(&app["exits"]).await;
        anyhow::bail!(
            "app {} was rolled back {}",
            text(app, "id"),
            rollback_text(&app["lastRollback"])
        )
    }

    /// Fails if one of these apps stays short of instances. A deployment that changes nothing is
    /// complete at once, whatever their state.
    pub(super) async fn require_running(&self, apps: &[Value]) -> anyhow::Result<()> {
        let is_down = |app: &&Value| {
            ["waiting", "failing"].contains(&text(app, "state"))
                && app["running"].as_u64() < app["instances"].as_u64()
        };
        let explain = |app: &Value| {
            let [id, headline, next] = ["id", "headline", "next"].map(|key| text(app, key));
            format!("{id}: {headline} {next}")
        };
        let started = Instant::now();
        loop {
            let attention = self.attention().await?;
            let troubled = || items(&attention).filter(|it| apps.contains(&it["id"]));
            let Some(down) = troubled().find(is_down) else {
                let failed = troubled()
                    .filter(|it| ["failed", "suspect", "unhealthy"].contains(&text(it, "state")));
                failed.for_each(|it| output::note(&explain(it)));
                return Ok(());
            };
            anyhow::ensure!(
                started.elapsed() < QUIET_FOR,
                "a service is down. {}",
                explain(down)
            );
            tokio::time::sleep(ATTENTION_INTERVAL).await;
        }
    }

    /// Waits until this deployment has finished. Fails if it cannot succeed, is rolled back or
    /// replaced, or if `check` fails. Returns early with an app whose canaries wait for a command.
    pub(super) async fn wait_with(
        &self,
        ctx: &CliContext,
        deployment: &str,
        mut check: impl AsyncFnMut() -> anyhow::Result<()>,
    ) -> anyhow::Result<Option<String>> {
        let mut printer = ProgressPrinter {
            ctx,
            printed: BTreeSet::new(),
        };
        let (started, mut apps) = (Instant::now(), Vec::new());
        let mut attention_at = started + ATTENTION_INTERVAL;
        loop {
            // The exit that fails the check is then among the deployment's.
            let checked = check().await;
            let running: Vec<Value> = self.get("/v2/deployments").await?;
            let Some(current) = running.iter().find(|it| it["id"] == deployment) else {
                self.check_rollback(deployment, &mut printer).await?;
                let overlaps = |it: &&Value| affected(it).iter().any(|app| apps.contains(app));
                return match running
                    .iter()
                    .find(overlaps)
                    .and_then(|it| it["id"].as_str())
                {
                    Some(other) => Err(anyhow::anyhow!(
                        "deployment {deployment} was replaced by deployment {other}; check the \
                         apps with `allot app list`"
                    )),
                    None => Ok(None),
                };
            };
            let status = &current[STATUS_FIELD];
            printer.exits(&status["exits"]).await;
            if let Some(cause) = status["stopped"].as_str() {
                anyhow::bail!("deployment {deployment} has stopped. {cause}");
            }
            checked?;
            if let Some(cause) = status["failed"].as_str() {
                anyhow::bail!(
                    "deployment {deployment} cannot succeed. {cause}\n\
                     it keeps trying; remove the cause, or deploy a correction with --force"
                );
            }
            apps = affected(current);
            if attention_at <= Instant::now() {
                attention_at = Instant::now() + ATTENTION_INTERVAL;
                for app in items(&self.attention().await?).filter(|it| apps.contains(&it["id"])) {
                    let (id, canary) = (text(app, "id"), &app["canary"]);
                    if canary["deploymentId"] == deployment
                        && canary["paused"] == true
                        && canary["automatic"] == false
                    {
                        return Ok(Some(id.to_owned()));
                    }
                    let is_current = items(&current["currentActions"])
                        .any(|it| it["app"] == id || it["pod"] == id);
                    if app["state"] == "waiting" && is_current && started.elapsed() > QUIET_FOR {
                        printer.note(format!(
                            "{id}: {} {}",
                            text(app, "headline"),
                            text(app, "next")
                        ));
                    }
                }
            }
            let results = items(&current["currentActions"]).map(|it| &it["readinessCheckResults"]);
            if let Some(message) = results.flat_map(readiness_waits).next() {
                printer.note(message);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
