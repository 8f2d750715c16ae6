//! The labels that say how many instances an app has, when they end, and how they are replaced.
//!
//! Each accessor returns `None` for an app without those labels.

use std::time::Duration;

use allotment_framework_sdk::schedule::{OverlapPolicy, Schedule, Timetable};
use allotment_types::Timestamp;

use crate::core::app::AppDefinition;
use crate::core::options::{
    self, AUTOSCALE_CPU, AUTOSCALE_DOWN_DELAY, AUTOSCALE_MAX, AUTOSCALE_MEM, AUTOSCALE_MIN,
    AUTOSCALE_REQUESTS, LabelValueError, duration, percent,
};
use crate::core::parse::INSTANCES_MAX;

const DURATION: &str = "a duration of at most 24h, such as 30s";
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
/// Each restart within the window is stored with its instance.
const ATTEMPTS_MAX: usize = 100;
/// As in Swarm.
const MONITOR_DEFAULT: Duration = Duration::from_secs(5);
/// As in Kubernetes.
const DOWN_DELAY_DEFAULT: Duration = Duration::from_secs(300);

type LabelResult<T> = Result<Option<T>, LabelValueError>;

/// After which exits an instance starts again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::core) enum RestartCondition {
    Always,
    OnFailure,
    Never,
}

#[derive(Debug, Clone, Copy)]
pub(in crate::core) struct RestartPolicy {
    pub(in crate::core) condition: RestartCondition,
    pub(in crate::core) attempts_max: Option<usize>,
    /// Only the restarts within this time count.
    pub(in crate::core) window: Option<Duration>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::core) enum UpdateFailureAction {
    #[default]
    Pause,
    Continue,
    Rollback,
}

/// Swarm's `update_config` or `rollback_config`.
#[derive(Debug, Clone, Copy)]
pub(in crate::core) struct UpdatePacing {
    /// 0 means all at once.
    pub(in crate::core) parallelism: u32,
    pub(in crate::core) delay: Duration,
    pub(in crate::core) starts_first: bool,
    pub(in crate::core) monitor: Duration,
    pub(in crate::core) failure_ratio_max: f64,
    pub(in crate::core) on_failure: UpdateFailureAction,
}

impl Default for UpdatePacing {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay: Duration::ZERO,
            starts_first: false,
            monitor: MONITOR_DEFAULT,
            failure_ratio_max: 0.0,
            on_failure: UpdateFailureAction::default(),
        }
    }
}

/// The bounds of an app's instances, and the load that each should have.
#[derive(Debug, Clone, Copy)]
pub(in crate::core) struct AutoscalePolicy {
    pub(in crate::core) min: u32,
    pub(in crate::core) max: u32,
    /// In percent of the request.
    pub(in crate::core) cpu: Option<f64>,
    /// In percent of the request.
    pub(in crate::core) mem: Option<f64>,
    /// Per second.
    pub(in crate::core) requests: Option<f64>,
    pub(in crate::core) down_delay: Duration,
}

fn bounded_duration(text: &str) -> Option<Duration> {
    duration(text).filter(|time| *time <= DURATION_MAX)
}

fn positive(text: &str) -> Option<f64> {
    text.parse()
        .ok()
        .filter(|number| (0.001..=1e9).contains(number))
}

impl AppDefinition {
    /// Whether it has one instance on every agent that suits it.
    pub fn is_global(&self) -> bool {
        self.label_flag(options::GLOBAL) == Some(true)
    }

    /// Whether its instances run to completion.
    pub fn is_step(&self) -> bool {
        self.label_flag(options::STEP) == Some(true) || self.is_scheduled()
    }

    /// Whether it is a step that runs at recurring times instead of once for each version.
    pub fn is_scheduled(&self) -> bool {
        self.labels.contains_key(options::SCHEDULE)
    }

    /// Whether the framework chooses the number of its instances.
    pub fn has_managed_count(&self) -> bool {
        self.is_global() || self.labels.contains_key(AUTOSCALE_MAX)
    }

    pub(in crate::core) fn restarts_on_secret_change(&self) -> bool {
        let policy = self.labels.get(options::ON_SECRET_CHANGE);
        policy.is_some_and(|policy| policy.trim() == "restart") && !self.is_step()
    }

    pub(in crate::core) fn has_label_with_prefix(&self, prefix: &str) -> bool {
        let mut labels = self.labels.range(prefix.to_owned()..);
        labels
            .next()
            .is_some_and(|(label, _)| label.starts_with(prefix))
    }

    pub(in crate::core) fn restart_policy(&self) -> LabelResult<RestartPolicy> {
        let condition = self.label_value(
            options::RESTART,
            "always, on-failure or never",
            |text| match text {
                "always" => Some(RestartCondition::Always),
                "on-failure" => Some(RestartCondition::OnFailure),
                "never" => Some(RestartCondition::Never),
                _ => None,
            },
        )?;
        let attempts_max = self.label_value(
            options::RESTART_ATTEMPTS,
            "a number from 1 to 100",
            |text| text.parse().ok().filter(|n| (1..=ATTEMPTS_MAX).contains(n)),
        )?;
        let window = self.label_value(options::RESTART_WINDOW, DURATION, bounded_duration)?;
        let condition = match (condition, self.is_step(), attempts_max) {
            (Some(RestartCondition::Always), true, _) => {
                return Err(self.label_error(options::RESTART, "on-failure or never for a step"));
            }
            (Some(condition), ..) => condition,
            (None, true, Some(_)) => RestartCondition::OnFailure,
            (None, true, None) => RestartCondition::Never,
            (None, false, Some(_)) => RestartCondition::Always,
            (None, false, None) => return Ok(None),
        };
        Ok(Some(RestartPolicy {
            condition,
            attempts_max,
            window: window.filter(|window| !window.is_zero()),
        }))
    }

    /// The pacing in the labels with this prefix.
    pub(in crate::core) fn pacing(&self, prefix: &str) -> LabelResult<UpdatePacing> {
        if !self.has_label_with_prefix(prefix) {
            return Ok(None);
        }
        let [parallelism, delay, order, monitor, ratio, action] =
            options::PACING_SUFFIXES.map(|suffix| format!("{prefix}{suffix}"));
        let parallelism =
            self.label_value(&parallelism, "a number, or 0 for all at once", |text| {
                text.parse().ok()
            })?;
        let starts_first = self.label_value(&order, "stop-first or start-first", |text| {
            matches!(text, "stop-first" | "start-first").then(|| text == "start-first")
        })?;
        let ratio = self.label_value(&ratio, "a number from 0 to 1", |text| {
            text.parse()
                .ok()
                .filter(|ratio| (0.0..=1.0).contains(ratio))
        })?;
        let can_roll_back = prefix == options::UPDATE_PREFIX;
        let actions = if can_roll_back {
            "pause, continue or rollback"
        } else {
            "pause or continue"
        };
        let on_failure = self.label_value(&action, actions, |text| match text {
            "pause" => Some(UpdateFailureAction::Pause),
            "continue" => Some(UpdateFailureAction::Continue),
            "rollback" if can_roll_back => Some(UpdateFailureAction::Rollback),
            _ => None,
        })?;
        let default = UpdatePacing::default();
        Ok(Some(UpdatePacing {
            parallelism: parallelism.unwrap_or(default.parallelism),
            delay: (self.label_value(&delay, DURATION, bounded_duration)?).unwrap_or_default(),
            starts_first: starts_first.unwrap_or_default(),
            monitor: (self.label_value(&monitor, DURATION, bounded_duration)?)
                .unwrap_or(default.monitor),
            failure_ratio_max: ratio.unwrap_or_default(),
            on_failure: on_failure.unwrap_or_default(),
        }))
    }

    pub(in crate::core) fn autoscale_policy(&self) -> LabelResult<AutoscalePolicy> {
        let count = |label| {
            self.label_value(label, "a number of instances from 1 to 100000", |text| {
                text.parse()
                    .ok()
                    .filter(|n: &u32| (1..=INSTANCES_MAX).contains(&u64::from(*n)))
            })
        };
        let Some(max) = count(AUTOSCALE_MAX)? else {
            return Ok(None);
        };
        let min = count(AUTOSCALE_MIN)?.unwrap_or(1);
        if min > max {
            return Err(self.label_error(AUTOSCALE_MIN, "a number up to ALLOT_AUTOSCALE_MAX"));
        }
        let share = |label| {
            self.label_value(
                label,
                "a share of the request above 0, such as 70%",
                |text| positive(percent(text)?),
            )
        };
        let down_delay = self.label_value(AUTOSCALE_DOWN_DELAY, DURATION, bounded_duration)?;
        Ok(Some(AutoscalePolicy {
            min,
            max,
            cpu: share(AUTOSCALE_CPU)?,
            mem: share(AUTOSCALE_MEM)?,
            requests: self.label_value(
                AUTOSCALE_REQUESTS,
                "a number of requests per second above 0",
                positive,
            )?,
            down_delay: down_delay.unwrap_or(DOWN_DELAY_DEFAULT),
        }))
    }

    /// Its schedule, whose intervals count from `created`.
    pub(in crate::core) fn schedule(&self, created: Timestamp) -> LabelResult<Schedule> {
        let Some(expression) = self.labels.get(options::SCHEDULE) else {
            return Ok(None);
        };
        let zone = self
            .labels
            .get(options::SCHEDULE_TIME_ZONE)
            .map(String::as_str);
        let timetable = Timetable::parse(expression, zone).map_err(|error| {
            let label = match error.is_about_zone() {
                true => options::SCHEDULE_TIME_ZONE,
                false => options::SCHEDULE,
            };
            LabelValueError::new(label, &error)
        })?;
        let overlap = self.label_value(
            options::SCHEDULE_OVERLAP,
            "skip, queue or replace",
            |text| {
                text.parse()
                    .ok()
                    .filter(|policy| *policy != OverlapPolicy::Allow)
            },
        )?;
        let missed = self.label_value(options::SCHEDULE_MISSED, "once, all or skip", |text| {
            text.parse().ok()
        })?;
        let schedule = Schedule::new(timetable, created);
        let schedule =
            schedule.with_policies(overlap.unwrap_or_default(), missed.unwrap_or_default());
        let invalid = |error| LabelValueError::new(options::SCHEDULE_MISSED, &error);
        schedule.map(Some).map_err(invalid)
    }
}
