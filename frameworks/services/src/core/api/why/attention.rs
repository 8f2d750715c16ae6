//! `GET /v2/why`: every app that is waiting, failing or unhealthy, each explained in two sentences.

use std::time::Duration;

use allotment_framework_sdk::api::{Reason, TaskState, Update};
use allotment_types::{TaskId, Timestamp};
use serde_json::{Value, json};

use super::Brief;
use crate::core::answer::Answer;
use crate::core::instance::{Goal, Task};
use crate::core::{AppState, Core, Link};

/// An app that was restarted after a crash counts as failing for at least this long.
const DOUBTED_FOR: Duration = Duration::from_secs(60);

/// Crashes that are further apart than this, excluding launch delays, are not consecutive.
const ROW_GAP_MAX: Duration = Duration::from_secs(600);

/// An app that was rolled back works, so it needs attention only for a while.
const ROLLBACK_SHOWN_FOR: Duration = Duration::from_secs(3600);

/// The maximum number of app-to-agent comparisons per request, which take a few milliseconds. The
/// remaining apps keep their previous explanations.
const COMPARISONS_MAX: usize = 10_000;

/// Consecutive unexpected terminations of tasks with one configuration.
#[derive(Debug, Clone)]
pub(in crate::core) struct Crashes {
    count: u32,
    since: Timestamp,
    /// The app counts as failing until this time.
    until: Timestamp,
    task: TaskId,
    how: String,
}

impl AppState {
    /// Records the termination of a task that should have kept running.
    pub(in crate::core) fn on_crash(&mut self, now: Timestamp, task: &Task, update: &Update) {
        let before = self.crashes.take().filter(|c| now < c.until + ROW_GAP_MAX);
        // An app that crashes every few minutes also counts as failing in between.
        let lived = before
            .as_ref()
            .map_or(Duration::ZERO, |_| now.since(task.staged_at));
        let doubted = lived.saturating_mul(2).clamp(DOUBTED_FOR, ROW_GAP_MAX);
        self.crashes = Some(Crashes {
            count: before.as_ref().map_or(1, |c| c.count.saturating_add(1)),
            since: before.map_or(now, |c| c.since),
            until: self.backoff.until(now).unwrap_or(now) + doubted,
            task: update.task.clone(),
            how: how(update),
        });
    }
}

pub(in crate::core) fn how(update: &Update) -> String {
    let exit = update.exit.as_ref();
    match (exit.and_then(|e| e.code), exit.and_then(|e| e.signal)) {
        _ if update.reason == Some(Reason::ContainerLimitationMemory) => {
            "ran out of memory".to_owned()
        }
        _ if update.state == TaskState::TaskKilled => "was killed as unhealthy".to_owned(),
        (Some(code), _) => format!("exited with code {code}"),
        (_, Some(signal)) => format!("was killed by signal {signal}"),
        _ => match update
            .message
            .as_deref()
            .and_then(|said| said.split([';', '\n']).next())
        {
            Some(said) if !said.is_empty() => format!("failed: {said}"),
            _ => format!("terminated with {}", update.state.as_str_name()),
        },
    }
}

/// An app's current problem.
struct Trouble {
    state: &'static str,
    since: Timestamp,
    brief: Brief,
}

fn rolled_back(now: Timestamp, state: &AppState) -> Option<Trouble> {
    let rollback = state.rollback.as_ref()?;
    let since = Timestamp::from_millis(rollback.timestamp.0);
    (now < since + ROLLBACK_SHOWN_FOR).then(|| Trouble {
        state: "rolled-back",
        since,
        brief: Brief::new(
            format!("rolled back: {}", rollback.reason),
            "fix the cause, and update it again",
        ),
    })
}

impl Core {
    pub(in crate::core) fn attention(&mut self, now: Timestamp) -> Answer {
        self.look_for_room(now);
        let entries = self.apps.values().filter_map(|state| {
            let room = state.no_room.as_ref().and_then(|(_, brief)| brief.clone());
            let trouble = self.trouble(now, state, room)?;
            let tasks = self.fleet(&state.spec.id).filter_map(|i| i.task.as_ref());
            let crashed = state.crashes.as_ref().map(|c| c.task.as_str());
            let failed = state.last_failure.as_ref().map(|f| f.task_id.as_str());
            let mut entry = json!({
                "id": state.spec.id,
                "kind": state.spec.kind(),
                "state": trouble.state,
                "running": tasks.filter(|task| task.state == TaskState::TaskRunning).count(),
                "instances": state.spec.instances,
                "headline": trouble.brief.headline,
                "next": trouble.brief.next,
                "since": trouble.since.as_millis() / 1000,
                "lastFailedTaskId": crashed.or(failed),
            });
            if let Some(rollback) = &state.rollback {
                entry["lastRollback"] = json!(rollback);
            }
            Some(entry)
        });
        Answer::named("attention", Value::Array(entries.collect()))
    }

    /// Compares waiting apps with the agents, least recently checked first.
    fn look_for_room(&mut self, now: Timestamp) {
        let waiting = self
            .apps
            .values()
            .filter(|state| state.funnel.since.is_some());
        let mut waiting: Vec<_> = waiting
            .map(|s| (s.no_room.as_ref().map(|(at, _)| *at), s.spec.clone()))
            .collect();
        waiting.sort_by_key(|(at, _)| *at);
        let n_agents = self.rooms.as_ref().map_or(0, Vec::len);
        waiting.truncate(COMPARISONS_MAX.div_ceil(n_agents.max(10)));
        for (_, app) in waiting {
            let (_, _, brief) = self.explain_room(&app, &mut Vec::new());
            if let Some(state) = self.apps.get_mut(&app.id) {
                state.no_room = Some((now, brief));
            }
        }
    }

    /// The two-sentence explanation for any app. `no_room` is the reason why it fits no agent, if
    /// that is the case.
    pub(super) fn brief(&self, now: Timestamp, state: &AppState, no_room: Option<Brief>) -> Brief {
        if let Some(trouble) = self.trouble(now, state, no_room) {
            return trouble.brief;
        }
        let (id, wanted) = (&state.spec.id, state.spec.instances as usize);
        let ready = self.fleet(id).filter(|i| i.is_ready()).count();
        let start = self
            .fleet(id)
            .find_map(|i| i.task.as_ref()?.waits_for.as_ref());
        match start {
            _ if wanted == 0 => Brief::new("scaled to 0", "scale it up to run it"),
            Some(said) => Brief::new(format!("starting: {said}"), "wait a moment"),
            None if ready < wanted => Brief::new(
                format!("starting: {ready} of {wanted} ready"),
                "wait a moment",
            ),
            None => Brief::new(
                format!("running, {ready} of {wanted} ready"),
                "no action is needed",
            ),
        }
    }

    fn trouble(&self, now: Timestamp, state: &AppState, no_room: Option<Brief>) -> Option<Trouble> {
        let app = &state.spec;
        if app.instances == 0 {
            return rolled_back(now, state);
        }
        let waiting = |since, brief| Trouble {
            state: "waiting",
            since,
            brief,
        };
        if let Some(before) = self.held.get(&app.id) {
            let brief = Brief::new(
                self.explain_held(&app.id, before.is_some()),
                "check why its dependencies are not ready",
            );
            return Some(waiting(Timestamp::from_millis(app.version.0), brief));
        }
        if let Some(headline) = self.explain_suspects(&app.id) {
            return Some(Trouble {
                state: "suspect",
                since: now,
                brief: Brief::new(headline, "check the agent: allot node list"),
            });
        }
        let waits = state.funnel.since;
        let hindrance = match self.link {
            Link::Away { .. } => Some(Brief::new(
                "no master is reachable",
                "start the masters, or repair the network connection to them",
            )),
            Link::Up => no_room.filter(|_| state.backoff.until(now).is_none()),
        };
        if let Some((since, brief)) = waits.zip(hindrance) {
            return Some(waiting(since, brief));
        }
        let read_logs = || format!("check its logs: allot app logs {} --stderr", app.id);
        if let Some(crashes) = state.crashes.as_ref().filter(|c| now < c.until) {
            let headline = match crashes.count {
                1 => format!("{}, once so far", crashes.how),
                n => format!("{}, {n} times in a row", crashes.how),
            };
            return Some(Trouble {
                state: "failing",
                since: crashes.since,
                brief: Brief::new(headline, read_logs()),
            });
        }
        let tasks = || {
            self.fleet(&app.id)
                .filter(|i| i.goal == Goal::Run)
                .filter_map(|i| i.task.as_ref())
        };
        let mut sick = tasks().filter_map(|task| Some((task, task.failed_check()?)));
        if let Some((task, check)) = sick.next() {
            let cause = check.last_failure_cause.as_deref().unwrap_or_default();
            let headline = format!(
                "health check is failing on {} of {} instances: {cause}",
                1 + sick.count(),
                app.instances
            );
            let since = check
                .last_success
                .map_or(task.staged_at, Timestamp::from_millis);
            return Some(Trouble {
                state: "unhealthy",
                since,
                brief: Brief::new(headline, read_logs()),
            });
        }
        let mut active = tasks().filter(|task| !task.inactive);
        if let Some((since, host)) =
            active.find_map(|task| Some((task.unreachable_since?, &task.host)))
        {
            let headline = format!("waiting for {host}, which is unreachable");
            return Some(waiting(
                since,
                Brief::new(headline, "bring the agent back, or mark it as gone"),
            ));
        }
        let Some(since) = waits else {
            return rolled_back(now, state);
        };
        let home = self
            .fleet(&app.id)
            .filter(|i| i.task.is_none())
            .find_map(|i| i.home.as_ref());
        let brief = home.map_or_else(Brief::awaits_offer, |home| {
            Brief::new(
                format!(
                    "waiting for agent {}, which has its persistent volumes",
                    home.agent
                ),
                "bring that agent back or free resources on it; `allot volume move` moves the data, and `allot volume rm` abandons it",
            )
        });
        Some(waiting(since, brief))
    }
}
