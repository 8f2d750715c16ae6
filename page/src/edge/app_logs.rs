//! The latest output of an app's tasks, merged by the time at which it was written.

use std::time::Duration;

use allotment_master::internal::core::rows::UiTaskRow;
use allotment_operator::task::prefix_of_app;
use allotment_proto::convert::is_terminal;
use allotment_proto::mesos::TaskState;
use axum::Json;
use axum::extract::Query;
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::json;

use super::WebUiRequest;
use super::caches::WebTaskQuery;
use super::problem::WebUiResult;
use super::sandbox::last_lines;
use crate::model::can_view_task;

/// Running tasks come first, then the latest of those that have ended.
const TASKS_MAX: usize = 20;
const LINES_MAX: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Deserialize)]
pub(super) struct AppLogQuery {
    id: String,
    #[serde(default)]
    stderr: bool,
}

pub(super) async fn merged(visit: WebUiRequest, Query(query): Query<AppLogQuery>) -> WebUiResult {
    let (live, ended) = (visit.page.live().await?, visit.page.ended().await?);
    let prefix = prefix_of_app(&query.id);
    let has_log = |task: &&UiTaskRow| {
        task.id.as_str().starts_with(&prefix)
            && !matches!(
                task.state,
                TaskState::TaskStaging | TaskState::TaskError | TaskState::TaskDropped
            )
            && can_view_task(&visit.visitor.caller, task)
    };
    let mut tasks = Vec::from_iter(live.iter().chain(ended.iter()).filter(has_log));
    tasks.sort_by_key(|task| {
        (
            is_terminal(task.state),
            std::cmp::Reverse(task.run.launched_at),
            &task.id,
        )
    });
    tasks.dedup_by_key(|task| &task.id);
    let n_omitted = tasks.len().saturating_sub(TASKS_MAX);
    tasks.truncate(TASKS_MAX);
    tasks.sort_by_key(|task| task.run.launched_at);

    let stream = if query.stderr { "stderr" } else { "stdout" };
    let named = tasks.iter().map(|task| WebTaskQuery {
        id: task.id.to_string(),
        framework: Some(task.run.framework.to_string()),
    });
    let reads = named
        .map(|named| tokio::time::timeout(TIMEOUT, last_lines(&visit, named, stream, LINES_MAX)));
    let (mut lines, mut sources) = (Vec::new(), Vec::new());
    for (index, (task, read)) in tasks.iter().zip(join_all(reads).await).enumerate() {
        let problem = match read {
            Ok(Ok(read)) => {
                lines.extend(read.into_iter().map(|(time, text)| (time, index, text)));
                None
            }
            Ok(Err(error)) => Some(error.message),
            Err(_) => Some("its agent does not respond".to_owned()),
        };
        sources
            .push(json!({ "id": task.id.as_str(), "host": &*task.hostname, "problem": problem }));
    }
    lines.sort_by_key(|(time, ..)| *time);
    let lines = lines.drain(lines.len().saturating_sub(LINES_MAX)..);
    let lines =
        Vec::from_iter(lines.map(|(time, index, text)| json!([time.as_secs_f64(), index, text])));
    Ok(Json(
        json!({ "tasks": sources, "omitted": n_omitted, "lines": lines }),
    ))
}
