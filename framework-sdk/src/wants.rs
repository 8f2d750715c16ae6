//! What a framework wants to be offered: where, how much at least, and how much in all.

use std::collections::BTreeMap;

use allotment_types::{Fixed, Name, Resources, Role};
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
    pub min_allocatable: BTreeMap<Role, Vec<BTreeMap<Name, Fixed>>>,
}

/// Which agents: those that meet every constraint of at least one group. There must be a group,
/// and none may be empty.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Constraints {
    /// The alternatives, such as one for each kind of task.
    pub groups: Vec<Vec<Constraint>>,
}

/// One condition on an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constraint {
    /// What to look at.
    pub selector: Selector,
    /// What must hold of it.
    pub predicate: Predicate,
}

/// What a constraint looks at.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selector {
    /// The attribute of this name.
    Attribute(String),
    /// The host name.
    Hostname,
    /// The region the agent says it is in.
    Region,
    /// The zone the agent says it is in.
    Zone,
}

/// What must hold. An attribute that is no text meets all but the first two, so that the
/// framework looks for itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Predicate {
    /// It is there.
    Exists,
    /// It is not there.
    NotExists,
    /// It is there and this text.
    Equals(String),
    /// It is absent, or another text.
    NotEquals(String),
    /// It is there and the whole of it matches this regular expression.
    Matches(String),
    /// It is absent, or the whole of it does not match.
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

/// What a framework would use at once in one role; see [`crate::Call::Demand`].
///
/// It is offered agents where a bundle fits, as many bundles of each as fit, until `count` were
/// offered, and nothing else. Bundles that it declines do not come back by themselves: whoever
/// still wants them says so again. A demand ends with the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Demand {
    /// The smallest useful bundle: plain amounts; of `ports` only how many there are counts.
    pub bundle: Resources,
    /// How many bundles; 0: no offers until another demand is stated.
    pub count: u32,
    /// When no agent has room for one, and others have more than this framework, keep what comes
    /// free on agents until one fits. Bounded in time and by what the operator allows.
    pub hole: bool,
}

/// Tasks of one size that a framework would start now, if it could; see [`crate::Call::Pending`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pending {
    /// What one of them needs: plain amounts; of `ports` only how many there are counts.
    pub task: Resources,
    /// How many.
    pub count: u32,
}

/// What a framework can deal with beside the usual; without it, such resources are left out of
/// its offers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Capability {
    /// Resources that may be taken away at any time.
    Revocable,
    /// Volumes that several tasks use at once.
    Shared,
    /// Agents with GPUs.
    Gpus,
    /// Agents in other regions than the master's.
    RegionAware,
}
