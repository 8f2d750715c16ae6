//! Autoscaling: the number of instances follows their total load.
//!
//! Each *evaluation* recommends the number at which every target would be met. The app grows to the
//! lower of the last two recommendations, so one spike starts nothing. It shrinks to the highest one
//! within the down delay. Only the number is stored, so that delay starts again after a failover.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_types::{TaskId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::core::app::AppDefinition;
use crate::core::definitions::policies::AutoscalePolicy;
use crate::core::id::{AppId, AppVersion, InstanceId};
use crate::core::{MasterConnectionState, ServicesCore};

/// The time between two evaluations, and between two readings of a task.
pub const EVALUATION_INTERVAL: Duration = Duration::from_secs(3);
/// The ingress reports every second, so a rate needs the counts of several intervals.
const REQUEST_INTERVALS: usize = 3;
/// An older reading does not count.
const READING_AGE_MAX: Duration = Duration::from_secs(10);
/// A load within this share of its target changes nothing.
const TOLERANCE: f64 = 0.1;

/// An agent's response to `GET /usage/FRAMEWORK/TASK`.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
pub struct UsageReading {
    /// In seconds, by the agent's clock.
    pub time: f64,
    /// Since the task's start.
    pub cpu_seconds: f64,
    /// Resident memory.
    pub memory_bytes: f64,
}

/// The latest change of an app's number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ScaleDecision {
    /// The version that it overrides. A later one has the number itself.
    version: AppVersion,
    from: u32,
    to: u32,
    at: AppVersion,
    reason: String,
}

#[derive(Debug)]
struct TaskLoad {
    reading: UsageReading,
    received: Timestamp,
    /// Since the previous reading.
    cores: Option<f64>,
}

#[derive(Debug, Default)]
pub(super) struct LoadHistory {
    tasks: BTreeMap<TaskId, TaskLoad>,
    n_requests: u64,
    /// `n_requests` at the latest evaluations, oldest first.
    request_counts: VecDeque<(Timestamp, u64)>,
    /// The recommendations within the down delay that no later one reaches, so the first is the highest.
    peaks: VecDeque<(Timestamp, u32)>,
    previous: Option<u32>,
    evaluate_at: Timestamp,
    /// The latest evaluation in words.
    summary: String,
}

impl LoadHistory {
    /// Adds a recommendation, and returns the number that the app should have.
    fn stabilize(
        &mut self,
        now: Timestamp,
        current: u32,
        recommended: u32,
        down_delay: Duration,
    ) -> u32 {
        let previous = self.previous.replace(recommended);
        let counted = if previous.is_some() {
            recommended
        } else {
            recommended.max(current)
        };
        self.peaks
            .retain(|(at, count)| *count > counted && now < *at + down_delay);
        self.peaks.push_back((now, counted));
        let highest = self.peaks.front().map_or(counted, |(_, count)| *count);
        current
            .min(highest)
            .max(recommended.min(previous.unwrap_or(0)))
    }

    fn request_rate(&mut self, now: Timestamp) -> Option<f64> {
        self.request_counts.push_back((now, self.n_requests));
        if self.request_counts.len() <= REQUEST_INTERVALS {
            return None;
        }
        let (since, n_before) = self.request_counts.pop_front()?;
        let count = u32::try_from(self.n_requests - n_before).unwrap_or(u32::MAX);
        Some(f64::from(count) / now.since(since).as_secs_f64())
    }
}

/// The number of instances for a total load, given as a multiple of one instance's target.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates"
)]
fn instances_for(load: f64, current: u32) -> u32 {
    match (load / f64::from(current) - 1.0).abs() <= TOLERANCE {
        true => current,
        false => load.ceil() as u32,
    }
}

impl ServicesCore {
    /// The tasks whose usage is needed, each with its agent's URL.
    pub fn tasks_to_measure(&self) -> Vec<(TaskId, String)> {
        let is_measured = |spec: &AppDefinition| matches!(spec.autoscale_policy(), Ok(Some(policy)) if policy.cpu.or(policy.mem).is_some());
        let apps = self.apps.values().filter(|state| is_measured(&state.spec));
        let ready = apps
            .flat_map(|state| self.instances_of(&state.spec.id))
            .filter(|it| it.is_ready());
        let tasks = ready
            .filter_map(|it| it.task.as_ref())
            .flat_map(|task| task.live());
        let agents = &self.scheduler.plan().agents;
        let with_url =
            tasks.filter_map(|(task, agent)| Some((task, agents.get(&agent?)?.agent_url.clone())));
        with_url.collect()
    }

    pub(in crate::core) fn on_usage(
        &mut self,
        now: Timestamp,
        task: TaskId,
        reading: UsageReading,
    ) -> Option<()> {
        let (app, ..) = InstanceId::parse_task_id(task.as_str())?;
        let tasks = &mut self.policy_state_mut(&app)?.load.tasks;
        let before = tasks
            .get(&task)
            .map(|it| it.reading)
            .filter(|it| it.time < reading.time);
        let cores = before
            .map(|it| (reading.cpu_seconds - it.cpu_seconds).max(0.0) / (reading.time - it.time));
        tasks.insert(
            task,
            TaskLoad {
                reading,
                received: now,
                cores,
            },
        );
        Some(())
    }

    pub(in crate::core) fn on_requests(&mut self, app: &AppId, n_requests: u64) {
        if let Some(state) = self.policy_state_mut(app) {
            state.load.n_requests += n_requests;
        }
    }

    /// The total cores and MiB of an app's ready instances, and the number of those that have readings.
    fn measured_usage(&self, app: &AppId) -> (f64, f64, u32) {
        let loads = self.policy_state(app).map(|it| &it.load.tasks);
        let ready = self.instances_of(app).filter(|it| it.is_ready());
        let usages = ready.filter_map(|it| {
            it.task
                .as_ref()?
                .live()
                .try_fold((0.0, 0.0), |(cores, bytes), (task, _)| {
                    let load = loads?.get(&task)?;
                    Some((cores + load.cores?, bytes + load.reading.memory_bytes))
                })
        });
        usages.fold((0.0, 0.0, 0), |(cores, mib, n), usage| {
            (cores + usage.0, mib + usage.1 / 1_048_576.0, n + 1)
        })
    }

    /// The number at which every target would be met, and the loads in words.
    fn recommend(
        &mut self,
        now: Timestamp,
        spec: &AppDefinition,
        policy: &AutoscalePolicy,
    ) -> Option<(u32, String)> {
        let history = &mut self.policy_state_mut(&spec.id)?.load;
        history
            .tasks
            .retain(|_, load| now.since(load.received) <= READING_AGE_MAX);
        let rate = history.request_rate(now);
        let ((cores, mib, n_measured), current) = (self.measured_usage(&spec.id), spec.instances);
        let share = |total: f64, request: f64| (n_measured > 0).then(|| 100.0 * total / request);
        let loads = [
            (
                "CPU",
                "%",
                policy.cpu,
                share(cores, spec.cpus.as_f64()),
                n_measured,
            ),
            (
                "memory",
                "%",
                policy.mem,
                share(mib, spec.mem.as_f64()),
                n_measured,
            ),
            ("requests", "/s", policy.requests, rate, current),
        ];
        let (mut recommended, mut texts) = (0, Vec::new());
        for (name, unit, target, total, n_counted) in loads {
            let Some(target) = target else { continue };
            // An unknown load, or one that lacks instances, must not shrink the app.
            let floor = if total.is_none() || n_counted < current {
                current
            } else {
                0
            };
            recommended = recommended
                .max(floor)
                .max(total.map_or(0, |total| instances_for(total / target, current)));
            texts.push(match total {
                Some(total) => format!(
                    "{name} {:.0}{unit} per instance (target {target}{unit})",
                    total / f64::from(n_counted)
                ),
                None => format!("{name} not measured yet"),
            });
        }
        Some((recommended, texts.join(", ")))
    }

    fn is_at_quota(&self, app: &AppId) -> bool {
        let reason = self.wait_reason(app.as_str());
        reason.is_some_and(|reason| matches!(reason.kind.as_str(), "limit" | "exceeds-quota"))
    }

    /// Restores the number that the previous leader chose.
    pub(in crate::core) fn restore_scale(&mut self, app: &AppId) -> Option<()> {
        let state = self.apps.get(app)?;
        let decision = state.policy.stored.scaled.as_ref();
        self.resize(
            app,
            decision.filter(|it| it.version == state.spec.version)?.to,
        );
        Some(())
    }

    /// Evaluates an app's load if that is due, and changes its number.
    pub(super) fn autoscale(&mut self, now: Timestamp, spec: &AppDefinition) -> Option<()> {
        let (app, current) = (&spec.id, spec.instances);
        let can_scale = current > 0
            && self.connection == MasterConnectionState::Connected
            && !self.held_apps.contains_key(app);
        let (Ok(Some(policy)), true) = (spec.autoscale_policy(), can_scale) else {
            self.policy_state_mut(app)?.load = LoadHistory::default();
            return None;
        };
        let evaluate_at = self.policy_state(app)?.load.evaluate_at;
        if now < evaluate_at {
            self.wake_app_at(app, evaluate_at);
            return None;
        }
        self.wake_app_at(app, now + EVALUATION_INTERVAL);
        let (needed, loads) = self.recommend(now, spec, &policy)?;
        let (is_at_quota, is_deploying) = (self.is_at_quota(app), self.is_deploying(app));
        let history = &mut self.policy_state_mut(app)?.load;
        let stable = history.stabilize(
            now,
            current,
            needed.clamp(policy.min, policy.max),
            policy.down_delay,
        );
        let (count, obstacle) = match stable {
            count if count > current && is_at_quota => {
                (current, "; its role's quota has no room for more")
            }
            count if count < current && is_deploying => {
                (current, "; it shrinks after its deployment")
            }
            count if needed > policy.max => (count, "; its maximum keeps it from growing"),
            count if needed.max(policy.min) < count => (
                count,
                "; it shrinks once the load has stayed low for its down delay",
            ),
            count => (count, ""),
        };
        let count = count.clamp(policy.min, policy.max);
        (history.evaluate_at, history.summary) =
            (now + EVALUATION_INTERVAL, format!("{loads}{obstacle}"));
        if count != current {
            self.counters.autoscaled += 1;
            self.resize(app, count);
            let decision = ScaleDecision {
                version: spec.version,
                from: current,
                to: count,
                at: AppVersion(now.as_millis()),
                reason: loads,
            };
            self.change_stored(app, |stored| stored.scaled = Some(decision));
        }
        Some(())
    }

    /// The lines in `allot why` about an app's autoscaling.
    pub(super) fn explain_autoscaling(&self, spec: &AppDefinition) -> Vec<String> {
        let (Ok(Some(policy)), Some(state)) =
            (spec.autoscale_policy(), self.policy_state(&spec.id))
        else {
            return Vec::new();
        };
        let load = Some(state.load.summary.as_str()).filter(|text| !text.is_empty());
        let bounds = format!(
            "it scales between {} and {} instances: {}",
            policy.min,
            policy.max,
            load.unwrap_or("not evaluated now")
        );
        let last = state.stored.scaled.iter();
        let last = last.map(|it| {
            format!(
                "it went from {} to {} instances at {}: {}",
                it.from, it.to, it.at, it.reason
            )
        });
        [bounds].into_iter().chain(last).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spike_starts_nothing_and_a_dip_stops_nothing() {
        let (mut history, mut current, mut now) = (LoadHistory::default(), 4, Timestamp::ZERO);
        let counts = [1, 1, 4, 9, 4, 8, 8, 2, 8, 2, 2, 2].map(|recommended| {
            now = now + EVALUATION_INTERVAL;
            current = history.stabilize(now, current, recommended, EVALUATION_INTERVAL * 3);
            current
        });
        assert_eq!(counts, [4, 4, 4, 4, 4, 4, 8, 8, 8, 8, 8, 2]);
    }
}
