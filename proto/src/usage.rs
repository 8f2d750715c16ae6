//! Limits and arithmetic of usage reports, shared by agents and masters.

use std::ops::AddAssign;

use crate::allot::{UsageAccount, UsageAmounts};

/// The task label in which a framework names the submitting user.
pub const OWNER_LABEL: &str = "allot.owner";
/// The maximum number of lines in one report.
pub const REPORT_LINES_MAX: usize = 1000;
/// The resolution of accounting, in seconds.
pub const HOUR: u64 = 3600;
/// The longest name in an account, in bytes: three of them fit in a key of the store.
const NAME_LEN_MAX: usize = 255;

impl UsageAccount {
    /// Truncates long names and replaces control characters with spaces.
    pub fn new(role: &str, user: &str, framework: &str) -> Self {
        let clean = |name: &str| -> String {
            name.char_indices()
                .take_while(|(at, c)| at + c.len_utf8() <= NAME_LEN_MAX)
                .map(|(_, c)| if c.is_control() { ' ' } else { c })
                .collect()
        };
        Self {
            role: clean(role),
            user: clean(user),
            framework: clean(framework),
        }
    }
}

impl AddAssign for UsageAmounts {
    fn add_assign(&mut self, other: Self) {
        let measured = |a: Option<f64>, b: Option<f64>| a.into_iter().chain(b).reduce(|a, b| a + b);
        self.allocated_core_seconds += other.allocated_core_seconds;
        self.allocated_mib_seconds += other.allocated_mib_seconds;
        self.allocated_gpu_seconds += other.allocated_gpu_seconds;
        self.used_core_seconds = measured(self.used_core_seconds, other.used_core_seconds);
        self.used_mib_seconds = measured(self.used_mib_seconds, other.used_mib_seconds);
        self.tasks_started = self.tasks_started.saturating_add(other.tasks_started);
    }
}
