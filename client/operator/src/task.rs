//! Lists and finds tasks.

use allotment_proto::allot::{ListTasksRequest, TaskView};

use crate::ClusterClient;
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
