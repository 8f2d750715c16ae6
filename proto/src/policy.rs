//! The policy that a running task declares to the master for reservation and preemption.
//!
//! The policy is carried in task labels, so that any framework can set it and agents report it to a
//! new leader.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::mesos;

/// The label with [`TaskPolicy::priority`].
pub const PRIORITY: &str = "allot.priority";
/// The label with [`TaskPolicy::run_time`].
pub const RUN_TIME: &str = "allot.run_time";
/// The label with [`TaskPolicy::demand`].
pub const DEMAND: &str = "allot.demand";
/// The label with [`TaskPolicy::budget`].
pub const BUDGET: &str = "allot.budget";
/// The label, with the value `true`, of a task that its framework ends soon when the master asks.
pub const MOVABLE: &str = "allot.movable";
/// The label, with the value `true`, of a task that may end within milliseconds. Its agent then
/// reports only the end, because it delays `TASK_RUNNING` by [`SHORT_TASK_DELAY`].
pub const SHORT: &str = "allot.short";
/// See [`SHORT`].
pub const SHORT_TASK_DELAY: Duration = Duration::from_millis(25);
/// The label, with the value `true`, of a task that is sent ahead. It uses none of its offer, and
/// waits in the master for the resources of a task of its framework that ends on that agent.
pub const AHEAD: &str = "allot.ahead";
/// The `WaitReason.kind` with which the master asks that. The key is the task's id.
pub const YIELD_KIND: &str = "yield";
/// Followed by an entry's index, the name in `DemandStatement.budgets` of the milliseconds until that
/// entry can start.
pub const DELAY_PREFIX: &str = "allot.delay/";
/// The label in which the master records the launch, in milliseconds since the Unix epoch.
pub const LAUNCHED: &str = "allot.launched";
/// The longest demand key or budget name, in bytes.
pub const KEY_LEN_MAX: usize = 1024;

/// How long a task is expected to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RunTime {
    /// The task may or may not terminate.
    #[default]
    Unknown,
    /// The task terminates by itself, like a batch job.
    Finite,
    /// The task terminates within this time.
    AtMost(Duration),
    /// The task runs until it is stopped, like a service. No reservation waits for it.
    Unlimited,
}

impl RunTime {
    /// Reads `unknown`, `finite`, `unlimited` or whole seconds.
    ///
    /// # Errors
    /// The text is none of these.
    pub fn parse(text: &str) -> Result<Self, String> {
        match (text, text.parse::<u32>()) {
            ("unknown", _) => Ok(Self::Unknown),
            ("finite", _) => Ok(Self::Finite),
            ("unlimited", _) => Ok(Self::Unlimited),
            (_, Ok(secs)) => Ok(Self::AtMost(Duration::from_secs(secs.into()))),
            _ => Err(invalid(
                RUN_TIME,
                text,
                "whole seconds, finite, unlimited or unknown",
            )),
        }
    }

    /// The text that [`Self::parse`] reads.
    pub fn text(self) -> String {
        match self {
            Self::Unknown => "unknown".to_owned(),
            Self::Finite => "finite".to_owned(),
            Self::Unlimited => "unlimited".to_owned(),
            Self::AtMost(time) => time
                .as_millis()
                .div_ceil(1000)
                .min(u32::MAX.into())
                .to_string(),
        }
    }
}

/// The policy of one task.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TaskPolicy {
    /// Tasks with a lower priority are preempted first.
    pub priority: i32,
    /// How long the task is expected to run.
    pub run_time: RunTime,
    /// The key of the demand that the task's launch satisfies.
    pub demand: Option<String>,
    /// The disruption budget that the task belongs to.
    pub budget: Option<String>,
}

impl TaskPolicy {
    /// Writes the policy into a task's labels.
    pub fn write(self, labels: &mut BTreeMap<String, String>) {
        let values = [
            (
                PRIORITY,
                (self.priority != 0).then(|| self.priority.to_string()),
            ),
            (RUN_TIME, Some(self.run_time.text())),
            (DEMAND, self.demand),
            (BUDGET, self.budget),
        ];
        for (key, value) in values {
            match value {
                Some(value) => labels.insert(key.to_owned(), value),
                None => labels.remove(key),
            };
        }
    }

    /// Reads a task's policy; `None` when it has no policy label.
    ///
    /// # Errors
    /// A label has an invalid value.
    pub fn read(task: &mesos::TaskInfo) -> Result<Option<Self>, String> {
        let mut policy: Option<Self> = None;
        for label in task.labels.iter().flat_map(|all| &all.labels) {
            let value = label.value();
            match label.key.as_str() {
                PRIORITY => {
                    let priority = value
                        .parse()
                        .map_err(|_| invalid(PRIORITY, value, "an integer"))?;
                    policy.get_or_insert_default().priority = priority;
                }
                RUN_TIME => policy.get_or_insert_default().run_time = RunTime::parse(value)?,
                key @ (DEMAND | BUDGET) if value.len() > KEY_LEN_MAX => {
                    return Err(invalid(key, value, &format!("at most {KEY_LEN_MAX} bytes")));
                }
                MOVABLE if !matches!(value, "true" | "false") => {
                    return Err(invalid(MOVABLE, value, "true or false"));
                }
                DEMAND => policy.get_or_insert_default().demand = Some(value.to_owned()),
                BUDGET => policy.get_or_insert_default().budget = Some(value.to_owned()),
                _ => {}
            }
        }
        Ok(policy)
    }
}

fn invalid(key: &str, value: &str, expected: &str) -> String {
    let truncated: String = value.chars().take(100).collect();
    format!("{key} is {truncated:?}; use {expected}")
}

/// Whether an agent reports this label when it registers.
pub fn is_policy_label(label: &mesos::Label) -> bool {
    let (owner, device) = (crate::usage::OWNER_LABEL, crate::gpus::DEVICE_LABEL);
    [
        PRIORITY, RUN_TIME, DEMAND, BUDGET, MOVABLE, LAUNCHED, owner, device,
    ]
    .contains(&label.key.as_str())
        && label.value().len() <= KEY_LEN_MAX
}

/// Whether a task has the label [`MOVABLE`].
pub fn is_movable(task: &mesos::TaskInfo) -> bool {
    has_flag(task, MOVABLE)
}

/// Whether a task has this label with the value `true`.
pub fn has_flag(task: &mesos::TaskInfo, key: &str) -> bool {
    let mut labels = task.labels.iter().flat_map(|all| &all.labels);
    labels.any(|label| label.key == key && label.value() == "true")
}

/// The user who submitted a task, according to its framework.
pub fn owner(task: &mesos::TaskInfo) -> Option<&str> {
    let mut labels = task.labels.as_ref()?.labels.iter();
    let label = labels.find(|label| label.key == crate::usage::OWNER_LABEL)?;
    is_policy_label(label).then(|| label.value())
}

/// The value of [`LAUNCHED`]. The master appends it, so the last one counts.
pub fn launched_millis(task: &mesos::TaskInfo) -> Option<u64> {
    let mut labels = task.labels.as_ref()?.labels.iter();
    labels
        .rfind(|label| label.key == LAUNCHED)?
        .value()
        .parse()
        .ok()
}
