//! For Allotment's own crates. It is not offered, and may change in any release.
//!
//! A task's id says whether it belongs to a user or to a team. Any framework can choose such an id,
//! but that only opens or closes its own task.

/// Starts the id of each worker of *functions*.
pub const WORKER_PREFIX: &str = "function.";
/// Ends the id of a worker of a map or an executor.
pub const PRIVATE_SUFFIX: &str = ".private";

/// Whether a task belongs to its team, although it names the user who is charged for it.
pub fn is_of_named_function(id: &str) -> bool {
    id.starts_with(WORKER_PREFIX) && !id.ends_with(PRIVATE_SUFFIX)
}

/// Whether this is the id of a job's run, an `allot run` or a map's worker. It keeps their sandboxes
/// closed after the master has forgotten their owners.
pub fn is_of_a_user(id: &str) -> bool {
    let is_number = |it: &str| it.parse::<u32>().is_ok();
    let is_job = id
        .split_once('-')
        .is_some_and(|(run, _)| run.split('.').count() == 3 && run.split('.').all(is_number));
    let is_run = id.starts_with("run-") && id.rsplit('.').next().is_some_and(is_number);
    is_job || is_run || id.ends_with(PRIVATE_SUFFIX)
}
