//! Lists and finds tasks.

use allotment_proto::allot::{ListTasksRequest, TaskView};

use crate::ClusterClient;
use crate::failure::CliError;
use crate::view::pick;

/// Tasks whose id is or begins with `task_id`; all of them for `None`.
pub async fn list(
    ctx: &ClusterClient,
    task_id: Option<&str>,
    ended: bool,
) -> anyhow::Result<Vec<TaskView>> {
    let request = ListTasksRequest {
        task_id: task_id.map(str::to_owned),
        ended,
        ..Default::default()
    };
    let answer = ctx.operator().await?.list_tasks(request).await;
    Ok(answer
        .map_err(|status| ctx.refused(&status))?
        .into_inner()
        .tasks)
}

/// The one live or recently ended task that `query` names. Of several runs with one id, the latest
/// is used, which the master lists first.
pub async fn find(ctx: &ClusterClient, query: &str) -> anyhow::Result<TaskView> {
    let mut tasks = list(ctx, Some(query), true).await?;
    let mut seen = std::collections::BTreeSet::new();
    tasks.retain(|task| seen.insert((task.framework_id.clone(), task.id.clone())));
    Ok(pick("task", query, &tasks, |t| (&t.id, &t.id))?.clone())
}

/// The start of the ids of an app's tasks.
pub fn prefix_of_app(app: &str) -> String {
    format!("{}.instance-", app.trim_matches('/').replace('/', "_"))
}

/// As [`find`], but ended tasks make no prefix ambiguous, and an app selects its oldest running
/// instance.
pub async fn find_running(ctx: &ClusterClient, query: &str) -> anyhow::Result<TaskView> {
    let found = find(ctx, query).await;
    if found.as_ref().is_ok_and(|task| task.id == query) {
        return found;
    }
    let (mut live, prefix) = (list(ctx, None, false).await?, prefix_of_app(query));
    let mut instances = Vec::from_iter(live.extract_if(.., |task| task.id.starts_with(&prefix)));
    instances.retain(|task| task.state == "TASK_RUNNING");
    let oldest = instances
        .iter()
        .min_by(|a, b| a.launched_at.total_cmp(&b.launched_at));
    if let Some(task) = oldest {
        if instances.len() > 1 {
            ctx.note(&format!(
                "{query} has {} running tasks; using {}",
                instances.len(),
                task.id
            ));
        }
        return Ok(task.clone());
    }
    match pick("task", query, &live, |t| (&t.id, &t.id)) {
        Ok(task) => Ok(task.clone()),
        Err(CliError::NotFound(_)) if found.is_ok() => found,
        Err(CliError::NotFound(_)) => Err(CliError::NotFound(format!(
            "no running task or app matches {query:?}; see `allot task list`"
        ))
        .into()),
        Err(error) => Err(error.into()),
    }
}
