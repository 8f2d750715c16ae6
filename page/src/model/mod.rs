//! What is made of the master's rows; no socket and no clock.
//!
//! - `listing`: search and pages. `agents`, `tasks`: their lists. `overview`: the cluster in sums.
//! - `attention`: what waits or fails. `fair`: what each role is due. `history`: allocation over time.
//! - `replay`: the last hours under other rules. `terminal`: a shell's screen. `words`: amounts in
//!   sentences. `csv`: usage for spreadsheets.

pub(crate) mod agents;
pub(crate) mod attention;
pub(crate) mod csv;
mod fair;
pub(crate) mod history;
pub(crate) mod listing;
pub(crate) mod overview;
pub(crate) mod replay;
pub(crate) mod tasks;
pub(crate) mod terminal;
#[cfg(test)]
mod tests;
pub(crate) mod words;

use allotment_master::core::rows::TaskRow;
use allotment_proto::allot::ScalarView;
use allotment_security::{Caller, Object, Right};

/// Whether somebody may see what is of this role.
pub(crate) fn sees(caller: &Caller, role: &str) -> bool {
    caller.can(Right::View, Object::Role(role))
}

/// Whether the caller may see a task.
pub(crate) fn sees_task(caller: &Caller, task: &TaskRow) -> bool {
    let (id, role) = (task.id.as_str(), task.run.role.as_str());
    caller.can_access_task(Right::View, id, role, task.owner.as_deref())
}

/// How much there is of a resource, however it is reserved.
fn amount(scalars: &[ScalarView], resource: &str) -> f64 {
    let named = scalars.iter().filter(|scalar| scalar.name == resource);
    named.fold(0.0, |sum, scalar| sum + scalar.value)
}
