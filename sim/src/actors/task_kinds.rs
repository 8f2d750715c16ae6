//! The properties of simulated tasks other than their run time.

use std::fmt;
use std::time::Duration;

use allotment_framework_sdk::api::{CommandInfo, HealthCheck, health_check};
use allotment_framework_sdk::{Command, Task};
use allotment_types::{Resources, TaskId};

/// The maximum warm-up time of [`TaskProfile::SlowStart`], in seconds: half of the grace period.
const WARM_UP_MAX: u64 = 30;
/// The number of large tasks under [`TaskProfile::Large`], and the size of their environment. Those
/// on one machine together exceed the message size limit.
const LARGE_TASKS: u64 = 24;
const LARGE_LEN: usize = 3 * 1024 * 1024;

/// The profile of a framework's tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum TaskProfile {
    /// Tasks start immediately and have no health check.
    #[default]
    Plain,
    /// Tasks take a while to warm up, and have a health check with a grace period.
    SlowStart,
    /// Tasks have a large environment.
    Large,
    /// Tasks produce output that takes a while to transfer. Only for the batch framework.
    Output,
}

impl fmt::Display for TaskProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Plain => "plain",
            Self::SlowStart => "slow to start, and have health checks",
            Self::Large => "launched with large descriptions",
            Self::Output => "followed by an output transfer",
        })
    }
}

impl TaskProfile {
    /// Builds a framework's task number `number`, with the given run time.
    pub(crate) fn task(
        self,
        id: TaskId,
        needs: &Resources,
        duration: Option<Duration>,
        number: u64,
    ) -> Task {
        let duration =
            duration.map_or_else(|| "infinity".to_owned(), |d| d.as_secs_f64().to_string());
        let line = match self {
            Self::SlowStart => format!("warm-up {}; sleep {duration}", number % WARM_UP_MAX),
            Self::Plain | Self::Large | Self::Output => format!("sleep {duration}"),
        };
        let mut task = Task::new(id, needs.clone(), Command::Shell(line));
        match self {
            Self::SlowStart => task.health_check = Some(slow_start_health_check()),
            Self::Large if number <= LARGE_TASKS => {
                let value = "x".repeat(LARGE_LEN);
                task.env.insert("LARGE".to_owned(), value);
            }
            Self::Plain | Self::Large | Self::Output => {}
        }
        task
    }
}

/// A health check that kills the task after one failure outside the grace period, and has no
/// timeout.
fn slow_start_health_check() -> HealthCheck {
    HealthCheck {
        r#type: Some(health_check::Type::Command.into()),
        command: Some(CommandInfo {
            value: Some("is-warm".to_owned()),
            ..CommandInfo::default()
        }),
        delay_seconds: Some(0.0),
        interval_seconds: Some(5.0),
        timeout_seconds: Some(0.0),
        grace_period_seconds: Some(60.0),
        consecutive_failures: Some(1),
        ..HealthCheck::default()
    }
}
