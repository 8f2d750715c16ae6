//! A framework's requirements for offers: the agents, the minimum size and the total amount.
//!
//! `wants`, here and in other released names, means `OfferRequirements`.

use std::collections::BTreeMap;

use allotment_types::{Fixed, ResourceName, Resources, Role};
use serde::{Deserialize, Serialize};

/// The former name of [`OfferRequirements`].
pub use self::OfferRequirements as Wants;

/// The conditions that offers must meet, for each role. The default adds none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OfferRequirements {
    /// The offer constraints of each role. A role without an entry gets offers from all agents.
    pub constraints: BTreeMap<Role, Constraints>,
    /// The minimum offer sizes of each role. An offer must contain all amounts of at least one
    /// entry. A missing role uses the cluster's setting, and an empty list allows any size.
    pub min_allocatable: BTreeMap<Role, Vec<BTreeMap<ResourceName, Fixed>>>,
}

/// Selects the agents that meet every constraint of at least one group. There must be a group, and
/// no group may be empty.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Constraints {
    /// The alternatives, such as one for each kind of task.
    pub groups: Vec<Vec<Constraint>>,
}

/// One condition on an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constraint {
    /// The property of the agent to test.
    pub selector: Selector,
    /// The condition that the property must meet.
    pub predicate: Predicate,
}

/// The property of an agent that a constraint tests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selector {
    /// The attribute of this name.
    Attribute(String),
    /// The host name.
    Hostname,
    /// The region that the agent declares.
    Region,
    /// The zone that the agent declares.
    Zone,
}

/// The condition of a constraint. An attribute that is not text meets all but the first two, so
/// that the framework can evaluate it itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Predicate {
    /// The property exists.
    Exists,
    /// The property does not exist.
    NotExists,
    /// The property exists and equals this text.
    Equals(String),
    /// The property is absent, or is a different text.
    NotEquals(String),
    /// The property exists, and its whole value matches this regular expression.
    Matches(String),
    /// The property is absent, or its whole value does not match.
    NotMatches(String),
}

impl Constraint {
    /// The attribute `name` must be `text`.
    pub fn attribute_is(name: &str, text: &str) -> Self {
        Self {
            selector: Selector::Attribute(name.to_owned()),
            predicate: Predicate::Equals(text.to_owned()),
        }
    }
}

/// The resources that a framework would use immediately in one role. See [`crate::Call::Demand`].
///
/// The framework is offered only agents where a bundle fits, with as many bundles as fit on each,
/// until `count` bundles were offered. Declined bundles are not offered again automatically: state
/// the demand again if you still need them. A demand ends with the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Demand {
    /// The smallest useful bundle, in plain amounts. For `ports`, only the number of ports matters.
    pub bundle: Resources,
    /// The number of bundles. 0 means no offers until another demand is stated.
    pub count: u32,
    /// If no agent has room for a bundle and other frameworks have a larger share, holds resources
    /// that become free on agents until one fits. Limited in time and by the operator's settings.
    ///
    /// "Hole" is the released name for this accumulation of resources.
    pub hole: bool,
}

/// Tasks of one size that a framework would start now, if it could; see [`crate::Call::Pending`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pending {
    /// The resources of one task, in plain amounts. For `ports`, only the number of ports matters.
    pub task: Resources,
    /// The number of tasks.
    pub count: u32,
}

/// An optional capability of a framework. Without it, the corresponding resources are left out of
/// its offers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Capability {
    /// Resources that may be revoked at any time.
    Revocable,
    /// Volumes that several tasks use at once.
    Shared,
    /// Agents with GPUs.
    Gpus,
    /// Agents in other regions than the master's.
    RegionAware,
}
