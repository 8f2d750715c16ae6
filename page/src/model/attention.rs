//! All waiting or failing items, each with a one-sentence reason and a next step.
//!
//! This module covers what the master's rows show. Frameworks report their own apps and jobs.

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::runtime::{Explanation, RECENT};
use allotment_master::internal::core::rows::{
    ClusterSummary, UiAgentRow, UiFrameworkRow, UiTaskRow,
};
use allotment_security::Caller;
use serde::Serialize;
use serde_json::{Value, json};

use super::format::{counted, sentence, size};
use super::listing::ROWS;
use super::{agents, can_view_role, tasks};

/// Up to this many items with the same reason are listed individually. More are folded into one
/// row.
const UNFOLDED_MAX: usize = 3;

/// One waiting or failing item.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct AttentionItem {
    pub(crate) state: String,
    /// The screen that shows the details of `id`.
    pub(crate) kind: String,
    /// The id of the framework that reported it, if one did.
    pub(crate) framework: String,
    pub(crate) id: String,
    pub(crate) name: String,
    /// How much is affected, such as "2 of 90 jobs".
    pub(crate) extent: String,
    pub(crate) headline: String,
    /// The last line that it wrote on stderr.
    pub(crate) said: String,
    pub(crate) next: String,
    pub(crate) since: Option<f64>,
    /// How many others have the same reason and no row.
    pub(crate) more: usize,
}

/// Orders failures first, then waiting items, then states that an operator or user chose.
fn rank(state: &str) -> u8 {
    match state {
        "waiting" | "recovering" | "recovered" | "draining" => 1,
        "held" | "deactivated" | "drained" => 2,
        _ => 0,
    }
}

pub(crate) fn of_agent(agent: &UiAgentRow) -> Option<AttentionItem> {
    const LOOK: &str = "Check the machine, its network and its `allot agent` process.";
    const ACTIVATE: &str = "Activate it to resume offers.";
    let state = agents::state(agent);
    let (headline, next) = match state {
        "active" => return None,
        "suspect" => (
            "It has stopped responding. Its tasks are replaced unless it returns.",
            LOOK,
        ),
        "disk-full" => (
            "Its disk is full, so it gets no new tasks.",
            "Free space in its work directory. Offers resume automatically.",
        ),
        "recovering" => (
            "It has not reregistered since this master became the leader.",
            LOOK,
        ),
        "unreachable" => (
            "It was disconnected for too long, and frameworks may replace its tasks.",
            "Restart it, or remove it with `allot node rm`.",
        ),
        "deactivated" => (
            "An operator deactivated it, so it is not offered; its tasks keep running.",
            ACTIVATE,
        ),
        "draining" => (
            "An operator is draining it; its tasks are being stopped.",
            ACTIVATE,
        ),
        _ => ("An operator drained it.", ACTIVATE),
    };
    Some(AttentionItem {
        state: state.to_owned(),
        kind: "agent".to_owned(),
        id: agent.id.to_string(),
        name: agent.hostname.to_string(),
        extent: counted(agent.n_tasks, "task"),
        headline: headline.to_owned(),
        next: next.to_owned(),
        since: (agent.state != "registered").then(|| agent.since.as_secs_f64()),
        ..AttentionItem::default()
    })
}

/// A concern about a whole framework, without its reason.
pub(crate) fn about(framework: &UiFrameworkRow, state: &str) -> AttentionItem {
    AttentionItem {
        state: state.to_owned(),
        kind: "framework".to_owned(),
        id: framework.id.to_string(),
        name: framework.name.clone(),
        extent: counted(framework.n_tasks, "task"),
        ..AttentionItem::default()
    }
}

/// One item of a framework's `/v1/why`.
pub(crate) fn of_explanation(framework: &UiFrameworkRow, item: Explanation) -> AttentionItem {
    AttentionItem {
        state: item.state,
        kind: item.kind,
        framework: framework.id.to_string(),
        name: if item.name.is_empty() {
            item.id.clone()
        } else {
            item.name
        },
        id: item.id,
        extent: item.extent,
        headline: sentence(&item.headline),
        next: sentence(&item.next),
        since: item.since,
        ..AttentionItem::default()
    }
}

fn of_framework(
    framework: &UiFrameworkRow,
    explains: bool,
    agents: &[UiAgentRow],
) -> Option<AttentionItem> {
    if framework.state != "connected" {
        return Some(AttentionItem {
            headline: "It is disconnected from the master and cannot start tasks.".to_owned(),
            next: "Restart it before its failover timeout expires and its tasks are killed."
                .to_owned(),
            since: Some(framework.since.as_secs_f64()),
            ..about(framework, framework.state)
        });
    }
    let (requested, since) = framework.oldest_waiting.filter(|_| !explains)?;
    let active = agents.iter().filter(|a| agents::state(a) == "active");
    let large = active.filter(|a| a.total.cpus >= requested.cpus && a.total.mem >= requested.mem);
    let has_room = |a: &&UiAgentRow| {
        a.total.cpus.saturating_sub(a.allocated.cpus) >= requested.cpus
            && a.total.mem.saturating_sub(a.allocated.mem) >= requested.mem
    };
    let (reason, next) = match (large.clone().count(), large.filter(has_room).count()) {
        (0, _) => (
            "no agent is that large".to_owned(),
            "Request less, or add a larger agent.",
        ),
        (n, 0) => (
            format!(
                "it would fit {}, but none has room now",
                counted(n, "agent")
            ),
            "Wait for tasks to finish, or add an agent.",
        ),
        (_, n) => (
            format!(
                "there is room on {}, but it has not received those resources",
                counted(n, "agent")
            ),
            "Open it to see which frameworks have priority, or which quota applies.",
        ),
    };
    Some(AttentionItem {
        headline: format!("Requests {}; {reason}.", size(requested)),
        next: next.to_owned(),
        since: Some(since.as_secs_f64()),
        ..about(framework, "waiting")
    })
}

fn of_failure(task: &UiTaskRow) -> AttentionItem {
    let state = task.state.as_str_name();
    AttentionItem {
        state: "failed".to_owned(),
        kind: "task".to_owned(),
        id: task.id.to_string(),
        name: task.name.clone(),
        extent: format!("of {}", task.framework_name),
        headline: sentence(task.message.as_deref().unwrap_or(state)),
        next: "Open it to see its logs.".to_owned(),
        since: Some(task.run.changed_at.as_secs_f64()),
        ..AttentionItem::default()
    }
}

/// The items that the master knows and `caller` may see. The frameworks named in `explaining`
/// report their own work.
pub(crate) fn of_cluster(
    (summary, explaining): (&ClusterSummary, &BTreeSet<&str>),
    agents: &[UiAgentRow],
    ended: &[UiTaskRow],
    caller: &Caller,
) -> Vec<AttentionItem> {
    let recovering = (summary.n_awaited > 0).then(|| AttentionItem {
        state: "recovering".to_owned(),
        kind: "agents".to_owned(),
        name: "the master".to_owned(),
        headline: format!(
            "Offers are paused to protect quotas while it waits for {}.",
            counted(summary.n_awaited, "more agent")
        ),
        next: "Check the agents that have not reregistered.".to_owned(),
        since: Some(summary.started_at.as_secs_f64()),
        ..AttentionItem::default()
    });
    let is_seen = |f: &&UiFrameworkRow| {
        f.roles
            .iter()
            .any(|role| can_view_role(caller, role.as_str()))
    };
    let frameworks = summary.frameworks.iter().filter(is_seen);
    let failed = ended.iter().rev().filter(|task| {
        tasks::has_failed(task.state)
            && summary.now.since(task.run.changed_at) < RECENT
            && !explaining.contains(&*task.framework_name)
            && super::can_view_task(caller, task)
    });
    let mut all: Vec<AttentionItem> = recovering.into_iter().collect();
    all.extend(agents.iter().filter_map(of_agent));
    all.extend(frameworks.filter_map(|framework| {
        of_framework(framework, explaining.contains(&*framework.name), agents)
    }));
    all.extend(failed.map(of_failure));
    all
}

/// Sorts by severity, and folds many items with the same reason into one row.
pub(crate) fn folded(concerns: Vec<AttentionItem>) -> Value {
    let total: usize = concerns.iter().map(|concern| 1 + concern.more).sum();
    let mut by_reason: BTreeMap<_, Vec<AttentionItem>> = BTreeMap::new();
    for concern in concerns {
        let reason = (concern.kind.clone(), concern.headline.clone());
        by_reason.entry(reason).or_default().push(concern);
    }
    let mut rows = Vec::new();
    for mut alike in by_reason.into_values() {
        if alike.len() > UNFOLDED_MAX {
            alike[0].more = alike.len() - 1;
            alike.truncate(1);
        }
        rows.append(&mut alike);
    }
    rows.sort_by(|a, b| (rank(&a.state), &a.name).cmp(&(rank(&b.state), &b.name)));
    rows.truncate(ROWS);
    json!({ "total": total, "rows": rows })
}
