//! Pure functions of the master's rows, with no sockets and no clock.
//!
//! - `listing`: search and pagination. `agents`, `tasks`: their lists. `overview`: the cluster's
//!   totals. `occupancy`: the map of agents by team. `groups`: the tree of apps.
//! - `attention`: waiting or failing work. `fair`: each role's fair share. `history`: allocation
//!   over time.
//! - `replay`: the last hours under different rules. `terminal`: a shell's screen. `format`:
//!   formatting of amounts. `csv`: usage for spreadsheets.

pub(crate) mod agents;
pub(crate) mod attention;
pub(crate) mod csv;
mod fair;
pub(crate) mod format;
pub(crate) mod groups;
pub(crate) mod history;
pub(crate) mod listing;
pub(crate) mod occupancy;
pub(crate) mod overview;
pub(crate) mod replay;
pub(crate) mod tasks;
pub(crate) mod terminal;
#[cfg(test)]
mod tests;

use allotment_master::internal::core::rows::UiTaskRow;
use allotment_proto::allot::ScalarView;
use allotment_security::{Caller, Object, Right};

/// Whether the caller may view this role.
pub(crate) fn can_view_role(caller: &Caller, role: &str) -> bool {
    caller.can(Right::View, Object::Role(role))
}

/// Whether the caller may see a task.
pub(crate) fn can_view_task(caller: &Caller, task: &UiTaskRow) -> bool {
    let (id, role) = (task.id.as_str(), task.run.role.as_str());
    caller.can_access_task(Right::View, id, role, task.owner.as_deref())
}

/// The total of a resource across all reservations.
fn amount(scalars: &[ScalarView], resource: &str) -> f64 {
    let named = scalars.iter().filter(|scalar| scalar.name == resource);
    named.fold(0.0, |sum, scalar| sum + scalar.value)
}
