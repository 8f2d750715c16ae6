//! The output of an app's tasks, read from the agents' sandboxes.

use std::process::ExitCode;

use allotment_framework_sdk::sandbox::{self, Window};
use allotment_operator::task;
use allotment_proto::allot::TaskView;
use allotment_services::core::id::InstanceId;
use allotment_types::{FrameworkId, TaskId};
use futures_util::StreamExt as _;
use serde_json::Value;

use super::api::ServicesApiClient;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output;

/// Prints the output of every live task of an app, with a task prefix on each line if there are
/// several. If none is running, prints the output of the last one, which usually shows why.
pub(super) async fn logs(
    ctx: &CliContext,
    api: &ServicesApiClient,
    id: &str,
    file: &'static str,
    follow: bool,
) -> anyhow::Result<ExitCode> {
    let app = api.app(id).await?;
    let tasks = app.rest.get("tasks").and_then(Value::as_array);
    let tasks = tasks.into_iter().flatten();
    let runs = |task: &Value| match task["state"].as_str() {
        Some("TASK_RUNNING") => true,
        // It is running, but is not ready yet or is being withdrawn.
        Some("TASK_STARTING" | "TASK_KILLING") => task["startedAt"].is_string(),
        _ => false,
    };
    if !tasks.clone().any(runs)
        && let Some(last) = last_ended(ctx, &app.id).await?
    {
        output::note(&format!(
            "no instance of {} is running; showing the logs of the last one, {} on {}, which \
             terminated with {} at {} (`allot why {0}` shows when the next one starts)",
            app.id,
            last.id,
            last.hostname,
            last.state,
            output::format_unix_time(last.since)
        ));
        print(last, file, follow, None).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let names = tasks.filter_map(|t| t.get("id")?.as_str());
    let names: Vec<String> = names.map(str::to_owned).collect();
    if names.is_empty() {
        return Err(CliError::NotFound(format!(
            "app {} has no running task; `allot why {0}` shows why, and `allot task list --all` \
             lists terminated tasks",
            app.id
        ))
        .into());
    }
    let several = names.len() > 1;
    let mut readers = tokio::task::JoinSet::new();
    for (i, name) in names.into_iter().enumerate() {
        let found = task::list(ctx, Some(&name), true).await?;
        let Some(task) = found.into_iter().find(|task| task.id == name) else {
            continue;
        };
        let prefix = several.then(|| format!("{i}| "));
        if let Some(prefix) = &prefix {
            output::error_bytes(format!("{prefix}{name} on {}\n", task.hostname).as_bytes());
        }
        let one = print(task, file, follow, prefix);
        if follow {
            readers.spawn(one);
        } else {
            one.await?;
        }
    }
    while let Some(read) = readers.join_next().await {
        read??;
    }
    Ok(ExitCode::SUCCESS)
}

/// The most recently ended task of an app that the master still knows.
async fn last_ended(ctx: &CliContext, app: &str) -> anyhow::Result<Option<TaskView>> {
    let instances = format!("{}.instance-", app.trim_matches('/').replace('/', "_"));
    let mut tasks = task::list(ctx, None, true).await?;
    tasks.retain(|task| {
        task.id.starts_with(&instances)
            && !matches!(
                task.state.as_str(),
                "TASK_STAGING"
                    | "TASK_STARTING"
                    | "TASK_RUNNING"
                    | "TASK_KILLING"
                    | "TASK_UNREACHABLE"
            )
    });
    tasks.sort_by(|a, b| b.since.total_cmp(&a.since));
    // For a pod, prefer the container that failed over those that were killed with it.
    let launch = |task: &TaskView| InstanceId::parse_task_id(&task.id);
    let last = tasks.first();
    let failed = tasks
        .iter()
        .find(|task| task.state == "TASK_FAILED" && launch(task) == last.and_then(launch));
    Ok(failed.or(last).cloned())
}

async fn print(
    task: TaskView,
    file: &'static str,
    follow: bool,
    prefix: Option<String>,
) -> anyhow::Result<()> {
    let framework: FrameworkId = task.framework_id.parse()?;
    let id: TaskId = task.id.parse()?;
    let window = Window {
        follow,
        ..Window::default()
    };
    let mut stream = sandbox::read(&task.agent_url, &framework, &id, file, window).await?;
    let mut rest = Vec::new();
    while let Some(piece) = stream.next().await {
        let piece = piece?;
        match &prefix {
            None => output::bytes(&piece)?,
            Some(prefix) => {
                rest.extend_from_slice(&piece);
                output::bytes(&whole_lines(prefix, &mut rest))?;
            }
        }
    }
    if let (Some(prefix), false) = (&prefix, rest.is_empty()) {
        rest.push(b'\n');
        output::bytes(&whole_lines(prefix, &mut rest))?;
    }
    Ok(())
}

/// Removes the complete lines from `rest` and returns them, each with `prefix`. A line is split
/// after a megabyte, so that memory stays bounded.
fn whole_lines(prefix: &str, rest: &mut Vec<u8>) -> Vec<u8> {
    if rest.len() > 1024 * 1024 {
        rest.push(b'\n');
    }
    let Some(end) = rest.iter().rposition(|b| *b == b'\n') else {
        return Vec::new();
    };
    let tail = rest.split_off(end + 1);
    let lines = std::mem::replace(rest, tail);
    let mut out = Vec::with_capacity(lines.len());
    for line in lines.split_inclusive(|b| *b == b'\n') {
        out.extend_from_slice(prefix.as_bytes());
        out.extend_from_slice(line);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_lines_are_printed_with_their_prefix() {
        let mut rest = b"a\nb\nhal".to_vec();
        assert_eq!(whole_lines("0| ", &mut rest), b"0| a\n0| b\n");
        assert_eq!(rest, b"hal");
    }
}
