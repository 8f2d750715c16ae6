//! The operator's usage limits that apply to one user or role.

use std::time::Duration;

use allotment_types::Role;

pub use crate::allot::{UsageLimits, UserLimit};

/// The key of the default in [`UsageLimits::users`].
pub const DEFAULT_USER: &str = "*";

/// The longest run time in a role.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MaxRunTime {
    /// The role on which the limit is set, which may be an ancestor.
    pub role: Role,
    /// The limit.
    pub time: Duration,
}

/// Work declares a longer run time than its role allows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}; {}", self.cause(), self.advice())]
pub struct RunTimeExceeded {
    declared: Duration,
    limit: MaxRunTime,
}

impl UsageLimits {
    /// The shortest limit of a role and its ancestors.
    pub fn max_run_time(&self, role: &Role) -> Option<MaxRunTime> {
        if self.max_run_seconds.is_empty() {
            return None;
        }
        let limits = role.path().filter_map(|role| {
            let time = Duration::from_secs((*self.max_run_seconds.get(role.as_str())?).into());
            Some(MaxRunTime { role, time })
        });
        limits.min_by_key(|limit| limit.time)
    }

    /// A user's own amounts, and the default for the others.
    pub fn of_user(&self, user: &str) -> UserLimit {
        let [own, default] =
            [user, DEFAULT_USER].map(|name| self.users.get(name).copied().unwrap_or_default());
        own.or(default)
    }
}

impl UserLimit {
    /// Takes the absent amounts from `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            cpus_milli: self.cpus_milli.or(other.cpus_milli),
            gpus_milli: self.gpus_milli.or(other.gpus_milli),
        }
    }
}

impl MaxRunTime {
    /// Compares a declared run time or time limit with the limit.
    ///
    /// # Errors
    /// It is longer.
    pub fn check(&self, declared: Duration) -> Result<(), RunTimeExceeded> {
        if declared <= self.time {
            return Ok(());
        }
        let limit = self.clone();
        Err(RunTimeExceeded { declared, limit })
    }
}

impl std::fmt::Display for MaxRunTime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "the longest run time of role {} ({})",
            self.role,
            time_text(self.time)
        )
    }
}

impl RunTimeExceeded {
    /// Names both times.
    pub fn cause(&self) -> String {
        format!(
            "a run time of {} exceeds {}",
            time_text(self.declared),
            self.limit
        )
    }

    /// Names the command that raises the limit.
    pub fn advice(&self) -> String {
        format!(
            "request at most {}, or ask an operator to run `allot role max-time set '{}' {}`",
            time_text(self.limit.time),
            self.limit.role,
            time_text(self.declared)
        )
    }
}

/// A time as commands accept it, rounded up to seconds: `2h`, `90m` or `45s`.
pub fn time_text(time: Duration) -> String {
    match time.as_nanos().div_ceil(1_000_000_000) {
        seconds if seconds.is_multiple_of(3600) => format!("{}h", seconds / 3600),
        seconds if seconds.is_multiple_of(60) => format!("{}m", seconds / 60),
        seconds => format!("{seconds}s"),
    }
}
