//! The merged output of an app's tasks, read from the agents' sandboxes.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use allotment_operator::task;
use allotment_proto::allot::TaskView;
use allotment_services::core::STATUS_FIELD;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::api::ServicesApiClient;
use super::view::AppDetails;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output;
use crate::task_io::logs::{LogArgs, LogMerger};

/// An app that crashes in a loop has more ended tasks than anybody reads.
const ENDED_TASKS_MAX: usize = 100;
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// A short task may start and end between two looks at its app.
const LISTING_AGE_MAX: Duration = Duration::from_secs(10);

fn has_ended(task: &TaskView) -> bool {
    !matches!(
        task.state.as_str(),
        "TASK_STAGING" | "TASK_STARTING" | "TASK_RUNNING" | "TASK_KILLING" | "TASK_UNREACHABLE"
    )
}

/// The tasks of an app that have a sandbox, in the order of their launch.
async fn tasks_of(ctx: &CliContext, app: &str) -> anyhow::Result<Vec<TaskView>> {
    let prefix = task::prefix_of_app(app);
    let mut tasks = task::list(ctx, None, true).await?;
    tasks.retain(|task| task.id.starts_with(&prefix));
    tasks.retain(|task| {
        !matches!(
            task.state.as_str(),
            "TASK_STAGING" | "TASK_ERROR" | "TASK_DROPPED"
        )
    });
    tasks.sort_by(|a, b| a.launched_at.total_cmp(&b.launched_at));
    Ok(tasks)
}

/// What changes when a task of the app starts or ends.
fn task_summary(app: &AppDetails) -> Value {
    let field = |key: &str| app.rest.get(key).unwrap_or(&Value::Null);
    let tasks = field("tasks").as_array().into_iter().flatten();
    let tasks =
        Value::from_iter(tasks.map(|task| json!([task["id"], task["state"], task["startedAt"]])));
    json!([tasks, field("lastTaskFailure"), field(STATUS_FIELD)])
}

pub(super) async fn merged(
    ctx: &CliContext,
    api: &ServicesApiClient,
    id: &str,
    args: LogArgs,
) -> anyhow::Result<ExitCode> {
    let app = api.app(id).await?.id;
    let mut tasks = tasks_of(ctx, &app).await?;
    if tasks.is_empty() && !args.follow {
        return Err(CliError::NotFound(format!(
            "app {app} has no running or recently ended task; `allot why {app}` shows why"
        ))
        .into());
    }
    if let Some(last) = tasks.last().filter(|_| tasks.iter().all(has_ended)) {
        output::note(&format!(
            "no instance of {app} is running; the last one, {} on {}, terminated with {} at {} (`allot why {app}` shows its state)",
            last.id,
            last.hostname,
            last.state,
            output::format_unix_time(last.since)
        ));
    }
    let mut known = BTreeSet::from_iter(tasks.iter().map(|task| task.id.clone()));
    tasks.retain(|task| !has_ended(task) || args.covers(task.since));
    let n_older = tasks
        .iter()
        .filter(|task| has_ended(task))
        .count()
        .saturating_sub(ENDED_TASKS_MAX);
    if n_older > 0 {
        output::note(&format!(
            "{n_older} older tasks are left out; read them with `allot task logs`"
        ));
        tasks
            .extract_if(.., |task| has_ended(task))
            .take(n_older)
            .for_each(drop);
    }
    let (mut merger, is_empty) = (
        LogMerger::new(args, ctx.output).with_both_streams(),
        tasks.is_empty(),
    );
    merger.add(tasks).await?;
    let (mut is_expecting, mut last_seen) = (args.follow, None);
    while is_expecting {
        let next_discovery = Instant::now() + DISCOVERY_INTERVAL;
        tokio::time::timeout_at(next_discovery, merger.follow())
            .await
            .unwrap_or(Ok(()))?;
        tokio::time::sleep_until(next_discovery).await;
        // A failover of the framework or the master does not end the command.
        let shown = api.app(id).await;
        is_expecting = match &shown {
            Ok(app) => !app.has_stopped(),
            Err(error) => !matches!(
                error.downcast_ref(),
                Some(CliError::NotFound(_) | CliError::Denied(_))
            ),
        };
        // The master lists the tasks of the whole cluster, so it is rarely asked without a change.
        let seen = shown.ok().map(|app| task_summary(&app));
        let is_unchanged =
            |(summary, at): &(_, Instant)| *summary == seen && at.elapsed() < LISTING_AGE_MAX;
        if is_expecting && last_seen.as_ref().is_some_and(is_unchanged) {
            continue;
        }
        let Ok(mut new) = tasks_of(ctx, &app).await else {
            continue;
        };
        last_seen = Some((seen, next_discovery));
        new.retain(|task| known.insert(task.id.clone()));
        if !new.is_empty() {
            merger.add(new).await?;
        }
    }
    merger.follow().await?;
    Ok(if is_empty || merger.has_read_any() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
