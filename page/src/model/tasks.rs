//! Tasks as a list, and one task with its time line.

use std::cmp::Ordering;

use allotment_master::internal::core::rows::{TaskDetail, UiTaskRow};
use allotment_proto::convert::is_terminal;
use allotment_proto::mesos::TaskState;
use allotment_security::Caller;
use serde_json::{Value, json};

use super::format::sentence;
use super::listing::{ListFilter, passes};

/// `running` for `TASK_RUNNING` and `task-running`.
fn word(state: &str) -> String {
    let bare = state.get("task_".len()..).unwrap_or(state);
    bare.to_lowercase().replace(['_', '-'], " ")
}

/// Whether the task ended without finishing or being killed.
pub(crate) fn has_failed(state: TaskState) -> bool {
    is_terminal(state) && !matches!(state, TaskState::TaskFinished | TaskState::TaskKilled)
}

/// Lists tasks. Terminal tasks are included only on request, and then newest first.
pub(crate) fn list(lists: [&[UiTaskRow]; 2], caller: &Caller, filter: &ListFilter) -> Value {
    let in_state = |state: TaskState| match filter.state.as_str() {
        "" => !is_terminal(state),
        "all" => true,
        "ended" => is_terminal(state),
        "failed" => has_failed(state),
        named => named == word(state.as_str_name()),
    };
    let matches = |task: &&UiTaskRow| {
        let role = task.run.role.as_str();
        passes(&filter.agent, task.agent.as_str())
            && passes(&filter.framework, task.run.framework.as_str())
            && passes(&filter.role, role)
            && in_state(task.state)
            && super::can_view_task(caller, task)
            && filter.text.are_in(&[
                task.id.as_str(),
                &task.name,
                &task.hostname,
                &task.framework_name,
                &task.state.as_str_name()["TASK_".len()..],
                role,
            ])
    };
    let mut matched: Vec<&UiTaskRow> = lists.into_iter().flatten().filter(matches).collect();
    filter.order(&mut matched, &|a, b| {
        let first = match (filter.sort.as_str(), filter.state.as_str()) {
            ("cores", _) => b.run.size.cpus.cmp(&a.run.size.cpus),
            ("memory", _) => b.run.size.mem.cmp(&a.run.size.mem),
            ("newest", _) | (_, "ended" | "failed") => b.run.changed_at.cmp(&a.run.changed_at),
            _ => Ordering::Equal,
        };
        first.then_with(|| (&a.id, &a.run.framework).cmp(&(&b.id, &b.run.framework)))
    });
    filter.page(&matched, |task| {
        json!({
            "id": task.id.as_str(),
            "name": task.name,
            "framework": task.run.framework.as_str(),
            "framework_name": &*task.framework_name,
            "agent": task.agent.as_str(),
            "host": &*task.hostname,
            "state": word(task.state.as_str_name()),
            "since": task.run.changed_at.as_secs_f64(),
            "cpus": task.run.size.cpus.as_f64(),
            "mem": task.run.size.mem.as_f64(),
            "message": sentence(task.message.as_deref().unwrap_or_default()),
        })
    })
}

pub(crate) fn detail(task: &TaskDetail) -> Value {
    let view = &task.view;
    let state = word(&view.state);
    let from_events = task.events.iter().map(|e| (e.time, word(&e.kind)));
    let mut steps: Vec<(f64, String)> = from_events
        .filter(|(at, _)| *at > view.launched_at)
        .collect();
    // Events expire, but these three steps are always known.
    let launched = (view.launched_at, "staging".to_owned());
    let running = task
        .running_at
        .map(|at| (at.as_secs_f64(), "running".into()));
    let known = [Some(launched), running, Some((view.since, state.clone()))];
    for step in known.into_iter().flatten() {
        if !steps.iter().any(|(_, state)| *state == step.1) {
            steps.push(step);
        }
    }
    steps.sort_by(|a, b| a.0.total_cmp(&b.0));
    json!({
        "view": view,
        "state": state,
        "ended": TaskState::from_str_name(&view.state).is_some_and(is_terminal),
        "headline": sentence(view.message.as_deref().unwrap_or_default()),
        "timeline": steps,
    })
}
