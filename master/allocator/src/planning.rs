//! The interface between a module and the master's planner (`docs/design/demand.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_types::{AgentId, FrameworkId, ResourceName, Resources, Role};

/// The settings of a module that the planner follows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PlanSettings {
    /// The part of the cluster that may be reserved for waiting tasks, in percent; 0: none.
    pub reserved_percent: u32,
    /// The most reservations of one framework in one role; 0: none.
    pub holds_per_role: u32,
    /// How long a reservation waits for tasks that may never end.
    pub hold_timeout: Duration,
    /// Resource names that do not count in shares.
    pub share_excluded: BTreeSet<ResourceName>,
}

/// The resources that a module must withhold from its offers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Restrictions {
    /// Resources that are not offered when they are free.
    pub agents: BTreeMap<AgentId, Resources>,
    /// Amounts that count against the limit of a role in addition to what it consumes.
    pub limits: BTreeMap<Role, Resources>,
    /// Amounts that stay free in addition to the headroom for unmet guarantees.
    pub headroom: Resources,
    /// Unused guarantees may be offered to other roles.
    pub lend: bool,
    /// The roles whose guarantees are never lent.
    pub unlent: BTreeSet<Role>,
    /// The frameworks and roles that may not borrow, because their tasks cannot be preempted.
    pub non_borrowers: BTreeSet<(FrameworkId, Role)>,
}
