//! `GET /v2/why`: every app that is waiting, failing or unhealthy, each explained in two sentences.

use std::time::Duration;

use allotment_framework_sdk::api::{Reason, TaskState, Update};
use allotment_types::{TaskId, Timestamp};
use serde_json::{Value, json};

use super::BriefExplanation;
use crate::core::instance::{InstanceGoal, InstanceTask};
use crate::core::response::ServicesResponse;
use crate::core::{AppState, MasterConnectionState, ServicesCore};

/// An app that was restarted after a crash counts as failing for at least this long.
const FAILING_FOR_MIN: Duration = Duration::from_secs(60);

/// Crashes that are further apart than this, excluding launch delays, are not consecutive.
const CRASH_GAP_MAX: Duration = Duration::from_secs(600);

/// An app that was rolled back works, so it needs attention only for a while.
const ROLLBACK_SHOWN_FOR: Duration = Duration::from_secs(3600);

/// The maximum number of app-to-agent comparisons per request, which take a few milliseconds. The
/// remaining apps keep their previous explanations.
const COMPARISONS_MAX: usize = 10_000;

/// Consecutive unexpected terminations of tasks with one configuration.
#[derive(Debug, Clone)]
pub(in crate::core) struct CrashStreak {
    count: u32,
    pub(in crate::core) since: Timestamp,
    /// The app counts as failing until this time.
    until: Timestamp,
    task: TaskId,
    last_failure: String,
}

impl AppState {
    /// Records the termination of a task that should have kept running.
    pub(in crate::core) fn on_crash(
        &mut self,
        now: Timestamp,
        task: &InstanceTask,
        update: &Update,
    ) {
        let before = self
            .crashes
            .take()
            .filter(|c| now < c.until + CRASH_GAP_MAX);
        // An app that crashes every few minutes also counts as failing in between.
        let uptime = before
            .as_ref()
            .map_or(Duration::ZERO, |_| now.since(task.staged_at));
        let failing_for = uptime
            .saturating_mul(2)
            .clamp(FAILING_FOR_MIN, CRASH_GAP_MAX);
        self.crashes = Some(CrashStreak {
            count: before.as_ref().map_or(1, |c| c.count.saturating_add(1)),
            since: before.map_or(now, |c| c.since),
            until: self.backoff.until(now).unwrap_or(now) + failing_for,
            task: update.task.clone(),
            last_failure: describe_termination(update),
        });
    }
}

pub(in crate::core) fn describe_termination(update: &Update) -> String {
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
            .and_then(|message| message.split([';', '\n']).next())
        {
            Some(message) if !message.is_empty() => format!("failed: {message}"),
            _ => format!("terminated with {}", update.state.as_str_name()),
        },
    }
}

/// An app's current problem.
struct AppProblem {
    state: &'static str,
    since: Timestamp,
    brief: BriefExplanation,
}

fn rolled_back(now: Timestamp, state: &AppState) -> Option<AppProblem> {
    let rollback = state.rollback.as_ref()?;
    let since = Timestamp::from_millis(rollback.timestamp.0);
    (now < since + ROLLBACK_SHOWN_FOR).then(|| AppProblem {
        state: "rolled-back",
        since,
        brief: BriefExplanation::new(
            format!("rolled back: {}", rollback.reason),
            "fix the cause, and update it again",
        ),
    })
}

impl ServicesCore {
    pub(in crate::core) fn attention(&mut self, now: Timestamp) -> ServicesResponse {
        self.refresh_fit_explanations(now);
        let entries = self.apps.values().filter_map(|state| {
            let fit_explanation = state
                .fit_explanation
                .as_ref()
                .and_then(|(_, brief)| brief.clone());
            let problem = self
                .problem(now, state, fit_explanation)
                .or_else(|| self.paused(state))?;
            let tasks = self
                .instances_of(&state.spec.id)
                .filter_map(|i| i.task.as_ref());
            let crashed = state.crashes.as_ref().map(|c| c.task.as_str());
            let failed = state.last_failure.as_ref().map(|f| f.task_id.as_str());
            let mut entry = json!({
                "id": state.spec.id,
                "kind": state.spec.kind(),
                "state": problem.state,
                "running": tasks.filter(|task| task.state == TaskState::TaskRunning).count(),
                "instances": state.spec.instances,
                "headline": problem.brief.headline,
                "next": problem.brief.next,
                "since": problem.since.as_millis() / 1000,
                "lastFailedTaskId": crashed.or(failed),
            });
            if let Some(rollback) = &state.rollback {
                entry["lastRollback"] = json!(rollback);
                let since = Timestamp::from_millis(rollback.failed_version.0);
                entry["exits"] = state
                    .exits_since(since)
                    .map(|it| it.view(&state.spec.id))
                    .collect();
            }
            if let Some(canary) = self.canary_view(&state.spec.id) {
                entry["canary"] = canary;
            }
            Some(entry)
        });
        ServicesResponse::named("attention", Value::Array(entries.collect()))
    }

    /// An update whose canaries wait for a command.
    fn paused(&self, state: &AppState) -> Option<AppProblem> {
        let id = &state.spec.id;
        let (_, trial) = self
            .trial(id)
            .filter(|(_, trial)| trial.plan.duration.is_none())?;
        Some(AppProblem {
            state: "paused",
            since: trial.paused_since?,
            brief: BriefExplanation::new(
                "its update is paused, with its canaries ready",
                format!("run `allot app promote {id}` or `allot app rollback {id}`"),
            ),
        })
    }

    /// Compares waiting apps with the agents, least recently checked first.
    fn refresh_fit_explanations(&mut self, now: Timestamp) {
        let waiting = self
            .apps
            .values()
            .filter(|state| state.offer_stats.since.is_some());
        let mut waiting: Vec<_> = waiting
            .map(|s| {
                (
                    s.fit_explanation.as_ref().map(|(at, _)| *at),
                    s.spec.clone(),
                )
            })
            .collect();
        waiting.sort_by_key(|(at, _)| *at);
        let n_agents = self.agent_capacities.as_ref().map_or(0, Vec::len);
        waiting.truncate(COMPARISONS_MAX.div_ceil(n_agents.max(10)));
        for (_, app) in waiting {
            let (_, _, brief) = self.explain_fit(&app, &mut Vec::new());
            if let Some(state) = self.apps.get_mut(&app.id) {
                state.fit_explanation = Some((now, brief));
            }
        }
    }

    /// The two-sentence explanation for any app. `no_room` is the reason why it fits no agent, if
    /// that is the case.
    pub(super) fn brief(
        &self,
        now: Timestamp,
        state: &AppState,
        no_room: Option<BriefExplanation>,
    ) -> BriefExplanation {
        if let Some(problem) = self.problem(now, state, no_room) {
            return problem.brief;
        }
        if let Some((_, brief)) = self.resting_state(&state.spec) {
            return brief;
        }
        let (id, wanted) = (&state.spec.id, self.n_unfinished(&state.spec) as usize);
        let ready = self.instances_of(id).filter(|i| i.is_ready()).count();
        let start = self
            .instances_of(id)
            .find_map(|i| i.task.as_ref()?.starting_message.as_ref());
        match start {
            _ if wanted == 0 => BriefExplanation::new("scaled to 0", "scale it up to run it"),
            Some(message) => BriefExplanation::new(format!("starting: {message}"), "wait a moment"),
            None if ready < wanted => BriefExplanation::new(
                format!("starting: {ready} of {wanted} ready"),
                "wait a moment",
            ),
            None => BriefExplanation::new(
                format!("running, {ready} of {wanted} ready"),
                "no action is needed",
            ),
        }
    }

    fn problem(
        &self,
        now: Timestamp,
        state: &AppState,
        no_room: Option<BriefExplanation>,
    ) -> Option<AppProblem> {
        let app = &state.spec;
        if app.instances == 0 {
            return rolled_back(now, state);
        }
        let waiting = |since, brief| AppProblem {
            state: "waiting",
            since,
            brief,
        };
        if let Some(held) = self.held_apps.get(&app.id) {
            let brief = BriefExplanation::new(
                self.explain_held(&app.id, held.is_started()),
                "check why its dependencies are not ready",
            );
            return Some(waiting(Timestamp::from_millis(app.version.0), brief));
        }
        if let Some((state, brief)) = self.policy_problem(app) {
            let since = Timestamp::from_millis(app.version.0);
            return Some(AppProblem {
                state,
                since,
                brief,
            });
        }
        if let Some(headline) = self.explain_suspects(&app.id) {
            return Some(AppProblem {
                state: "suspect",
                since: now,
                brief: BriefExplanation::new(headline, "check the agent: allot node list"),
            });
        }
        let waiting_since = (state.offer_stats.since).filter(|_| !state.balance.is_moving());
        let obstacle = match self.connection {
            MasterConnectionState::Disconnected { .. } => Some(BriefExplanation::new(
                "no master is reachable",
                "start the masters, or repair the network connection to them",
            )),
            MasterConnectionState::Connected => {
                no_room.filter(|_| state.backoff.until(now).is_none())
            }
        };
        if let Some((since, brief)) = waiting_since.zip(obstacle) {
            return Some(waiting(since, brief));
        }
        let read_logs = || format!("check its logs: allot app logs {} --stderr", app.id);
        if let Some(crashes) = state.crashes.as_ref().filter(|c| now < c.until) {
            let headline = match crashes.count {
                1 => format!("{}, once so far", crashes.last_failure),
                n => format!("{}, {n} times in a row", crashes.last_failure),
            };
            return Some(AppProblem {
                state: "failing",
                since: crashes.since,
                brief: BriefExplanation::new(headline, read_logs()),
            });
        }
        let tasks = || {
            self.instances_of(&app.id)
                .filter(|i| i.goal == InstanceGoal::Run)
                .filter_map(|i| i.task.as_ref())
        };
        let mut unhealthy = tasks().filter_map(|task| Some((task, task.failed_check()?)));
        if let Some((task, check)) = unhealthy.next() {
            let cause = check.last_failure_cause.as_deref().unwrap_or_default();
            let headline = format!(
                "health check is failing on {} of {} instances: {cause}",
                1 + unhealthy.count(),
                app.instances
            );
            let since = check
                .last_success
                .map_or(task.staged_at, Timestamp::from_millis);
            return Some(AppProblem {
                state: "unhealthy",
                since,
                brief: BriefExplanation::new(headline, read_logs()),
            });
        }
        let mut active = tasks().filter(|task| !task.inactive);
        if let Some((since, host)) =
            active.find_map(|task| Some((task.unreachable_since?, &task.host)))
        {
            let headline = format!("waiting for {host}, which is unreachable");
            return Some(waiting(
                since,
                BriefExplanation::new(headline, "bring the agent back, or mark it as gone"),
            ));
        }
        let Some(since) = waiting_since else {
            return rolled_back(now, state).or_else(|| {
                if let Some(warning) = self.stale_warning(app) {
                    let (headline, next) = warning.message.split_once("; ")?;
                    let (since, brief) = (now, BriefExplanation::new(headline, next));
                    return Some(AppProblem {
                        state: "stale",
                        since,
                        brief,
                    });
                }
                let warning = self.placement_warning(state)?;
                Some(AppProblem {
                    state: "concentrated",
                    since: warning.since,
                    brief: BriefExplanation::new(warning.message, warning.next),
                })
            });
        };
        let volume_location = self
            .instances_of(&app.id)
            .filter(|i| i.task.is_none())
            .find_map(|i| i.volume_location.as_ref());
        let brief = volume_location.map_or_else(BriefExplanation::awaits_offer, |volume_location| {
            BriefExplanation::new(
                format!(
                    "waiting for agent {}, which has its persistent volumes",
                    volume_location.agent
                ),
                "bring that agent back or free resources on it; `allot volume move` moves the data, `allot volume import --to` restores it, and `allot volume rm` abandons it",
            )
        });
        Some(waiting(since, brief))
    }
}
