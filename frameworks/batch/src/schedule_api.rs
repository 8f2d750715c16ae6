//! The JSON of `/v1/schedules`. Times are seconds since the Unix epoch.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::internal::client::failover::describe_machine;
use crate::internal::command_job::CommandJob;

const NAME_LEN_MAX: usize = 200;

/// The body of `PUT /v1/schedules/NAME`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ScheduleDefinition {
    /// When the job runs.
    pub expression: String,
    /// `None` means UTC.
    pub time_zone: Option<String>,
    /// The policy for overlapping runs.
    pub overlap: Option<String>,
    /// The policy for missed runs.
    pub missed: Option<String>,
    /// What runs.
    pub job: CommandJob,
    /// The machine with the job's files; see [`Self::with_origin`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
}

impl ScheduleDefinition {
    /// Says that the job's files are on this machine, which matters to a queue with replicas.
    #[must_use]
    pub fn with_origin(self) -> Self {
        let cluster = crate::internal::command_job::submission(self.job.clone(), String::new());
        let machine = describe_machine(cluster.ok().as_slice());
        let origin = Some(BASE64_STANDARD.encode(machine.encode_to_vec()));
        Self { origin, ..self }
    }
}

/// The body of `PATCH /v1/schedules/NAME`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SchedulePatch {
    /// Whether no run starts by itself.
    pub paused: bool,
}

/// A schedule with its latest runs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScheduleView {
    /// Its name.
    pub name: String,
    /// The user whose jobs it submits.
    pub owner: String,
    /// `active`, `running`, `paused` or `finished`.
    pub state: String,
    /// When the job runs.
    pub expression: String,
    /// `None` means UTC.
    pub time_zone: Option<String>,
    /// The policy for overlapping runs.
    pub overlap: String,
    /// The policy for missed runs.
    pub missed: String,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// When the next run is due.
    pub next_run: Option<f64>,
    /// Newest first. A list of schedules has only the latest.
    pub runs: Vec<ScheduleRunView>,
}

/// One run, or consecutive ones that were skipped.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScheduleRunView {
    /// When it was due.
    pub due: f64,
    /// Its job cluster.
    pub cluster: Option<u32>,
    /// `unfinished`, `succeeded`, `failed`, `removed` or `skipped`.
    pub state: String,
    /// The number of runs.
    pub count: u32,
    /// Why it was skipped, or that a user started it.
    pub note: Option<String>,
}

/// An invalid name of a schedule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "\"{0:.100}\" is not a valid name for a schedule; use at most {NAME_LEN_MAX} letters, digits, \
     `-`, `_`, `.` and `/`, with at least one letter"
)]
pub struct ScheduleNameError(String);

/// Checks that a name is safe in a URL, and cannot be taken for a job's id or an app's.
///
/// # Errors
/// It is not.
pub fn check_name(name: &str) -> Result<(), ScheduleNameError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    let is_valid = name.len() <= NAME_LEN_MAX
        && name.chars().all(is_allowed)
        && name.contains(|c: char| c.is_ascii_alphabetic())
        && !name.split('/').any(|part| matches!(part, "" | "." | ".."));
    is_valid
        .then_some(())
        .ok_or_else(|| ScheduleNameError(name.to_owned()))
}

/// The request target of a schedule, with the Unix user who asks.
///
/// # Errors
/// The name is invalid.
pub fn target(name: &str) -> Result<String, ScheduleNameError> {
    check_name(name)?;
    let user = crate::internal::client::user();
    let user: String = user.bytes().map(|byte| format!("%{byte:02X}")).collect();
    Ok(format!("/v1/schedules/{name}?user={user}"))
}
