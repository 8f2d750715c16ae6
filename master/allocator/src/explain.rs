//! Why resources were not offered, as data with numbers.

use std::fmt;

use allotment_types::{AgentId, Fixed, FrameworkId, ResourceName, Resources, Role, Timestamp};

use crate::{Amounts, Grant, Hole, Quota, Share, Unavailability};

/// The reason why a framework was offered nothing. With several roles, it is the reason of the role
/// that passed the most checks.
#[derive(Debug, Clone, PartialEq)]
pub enum Unoffered {
    /// The framework is not connected.
    Inactive,
    /// The framework suppressed offers in this role.
    Suppressed {
        /// The role.
        role: Role,
    },
    /// The framework's whole demand in this role has been offered.
    DemandMet {
        /// The role.
        role: Role,
    },
    /// No agent is registered.
    NoAgents,
    /// Allocation is paused until enough agents have re-registered.
    Paused,
    /// The agent is disconnected, deactivated or drained.
    AgentInactive {
        /// The agent.
        agent: AgentId,
    },
    /// Everything is in use or offered to others.
    NothingFree {
        /// The agent.
        agent: AgentId,
    },
    /// The framework's offer constraints exclude this agent.
    Constraint {
        /// The agent.
        agent: AgentId,
        /// The role.
        role: Role,
        /// The constraint that failed.
        failing: String,
    },
    /// Agents with GPUs are offered only to frameworks with the GPU capability.
    Gpus {
        /// The agent.
        agent: AgentId,
    },
    /// The agent is in a different region from the master.
    Region {
        /// The agent.
        agent: AgentId,
        /// Its region.
        region: String,
    },
    /// The free resources are reserved for other roles.
    Reserved {
        /// The agent.
        agent: AgentId,
        /// The framework's role.
        role: Role,
        /// The role with the largest reservation.
        owner: Role,
        /// The agent's free resources.
        free: Resources,
    },
    /// The free resources require a capability that the framework does not have.
    Capability {
        /// The agent.
        agent: AgentId,
        /// The capability, as Mesos names it.
        capability: &'static str,
        /// The agent's free resources.
        free: Resources,
    },
    /// The role or one of its ancestors has reached its limit.
    Limit {
        /// The agent.
        agent: AgentId,
        /// The framework's role.
        role: Role,
        /// The role that has the limit.
        limited: Role,
        /// The resource name.
        name: ResourceName,
        /// The limit.
        limit: Fixed,
        /// The amount charged to the limit.
        consumed: Fixed,
    },
    /// The free resources are held back for the guarantees of other roles.
    Headroom {
        /// The agent.
        agent: AgentId,
        /// The framework's role.
        role: Role,
        /// The resource name.
        name: ResourceName,
        /// The free amount in the cluster.
        available: Fixed,
        /// The part of that amount that is held back.
        required: Fixed,
        /// The role for which the most is held back.
        guaranteed: Role,
    },
    /// Resources freed on the agent are being accumulated for a large task.
    HoleKept {
        /// The agent.
        agent: AgentId,
        /// The framework that the accumulation is for.
        framework: FrameworkId,
        /// When the accumulation expires.
        until: Timestamp,
    },
    /// No bundle of the framework's demand fits. Agents with the smallest shortfall are listed
    /// first.
    Demand {
        /// The agent.
        agent: AgentId,
        /// The role.
        role: Role,
        /// The shortfall for one bundle.
        missing: Amounts,
    },
    /// The remaining resources are below the minimum offer size (Mesos:
    /// `min_allocatable_resources`).
    TooSmall {
        /// The agent.
        agent: AgentId,
        /// The agent's free resources.
        free: Resources,
    },
    /// The framework recently declined at least these resources, and its filter is still active.
    Filtered {
        /// The agent.
        agent: AgentId,
        /// The role.
        role: Role,
        /// The agent's free resources.
        free: Resources,
        /// When the filter ends.
        until: Timestamp,
    },
    /// The framework repeatedly declined offers of this size and is temporarily deprioritised for
    /// them.
    Aside {
        /// The agent.
        agent: AgentId,
        /// The role.
        role: Role,
        /// When the deprioritisation ends.
        until: Timestamp,
        /// The framework that is served first.
        against: FrameworkId,
    },
    /// A framework with a lower share is served first.
    Behind {
        /// The agent.
        agent: AgentId,
        /// The role.
        role: Role,
        /// This framework's share.
        share: Share,
        /// The framework that is served first.
        against: FrameworkId,
        /// That framework's share.
        their_share: Share,
    },
    /// The next round decides.
    Next {
        /// The agent.
        agent: AgentId,
        /// The role.
        role: Role,
    },
}

impl Unoffered {
    /// The agent that the reason concerns; `None` if it concerns the whole framework.
    pub const fn agent(&self) -> Option<&AgentId> {
        match self {
            Self::Inactive
            | Self::Suppressed { .. }
            | Self::DemandMet { .. }
            | Self::NoAgents
            | Self::Paused => None,
            Self::AgentInactive { agent }
            | Self::NothingFree { agent }
            | Self::Constraint { agent, .. }
            | Self::Gpus { agent }
            | Self::Region { agent, .. }
            | Self::Reserved { agent, .. }
            | Self::Capability { agent, .. }
            | Self::Limit { agent, .. }
            | Self::Headroom { agent, .. }
            | Self::HoleKept { agent, .. }
            | Self::Demand { agent, .. }
            | Self::TooSmall { agent, .. }
            | Self::Filtered { agent, .. }
            | Self::Aside { agent, .. }
            | Self::Behind { agent, .. }
            | Self::Next { agent, .. } => Some(agent),
        }
    }

    /// The reason as text, without the agent. Agents with the same reason give the same text, so
    /// thousands of them can be shown as one line.
    pub fn sentence(&self) -> String {
        let percent = |share: &Share| share.as_f64() * 100.0;
        match self {
            Self::Inactive => "the framework is not connected".to_owned(),
            Self::Suppressed { role } => {
                format!(
                    "the framework suppressed offers for role {role}; it must send REVIVE to get \
                     offers again"
                )
            }
            Self::DemandMet { role } => format!(
                "the framework's demand in role {role} has been met; it must send a new demand"
            ),
            Self::NoAgents => "no agent is registered".to_owned(),
            Self::Paused => "offers are paused until enough agents have re-registered".to_owned(),
            Self::AgentInactive { .. } => "not active".to_owned(),
            Self::NothingFree { .. } => "nothing free".to_owned(),
            Self::Constraint { role, failing, .. } => {
                format!("excluded by an offer constraint in role {role}: {failing}")
            }
            Self::Gpus { .. } => "has GPUs, and the framework lacks GPU_RESOURCES".to_owned(),
            Self::Region { region, .. } => {
                format!("in region {region}, and the framework lacks REGION_AWARE")
            }
            Self::Reserved { role, owner, .. } => {
                format!("the free resources are reserved for role {owner}, not {role}")
            }
            Self::Capability { capability, .. } => {
                format!("the free resources require the capability {capability}")
            }
            Self::Limit {
                role,
                limited,
                name,
                limit,
                consumed,
                ..
            } => format!(
                "the quota of role {limited} limits {role}: {consumed}{unit} of {limit}{unit} \
                 {name} consumed",
                unit = name.unit()
            ),
            Self::Headroom {
                role,
                name,
                available,
                required,
                guaranteed,
                ..
            } => format!(
                "{required}{unit} of the {available}{unit} free {name} are set aside for \
                 guarantees, mostly for role {guaranteed}; too little is left for {role}",
                unit = name.unit()
            ),
            Self::HoleKept {
                framework, until, ..
            } => format!(
                "free resources are held for framework {framework} until {}",
                until.utc()
            ),
            Self::Demand { role, missing, .. } => {
                let missing: Vec<String> = missing
                    .iter()
                    .map(|(name, amount)| format!("{amount}{} {name}", name.unit()))
                    .collect();
                format!(
                    "one bundle of the demand in role {role} lacks {}",
                    missing.join(", ")
                )
            }
            Self::TooSmall { free, .. } => {
                format!("only {free} free, below the minimum offer size")
            }
            Self::Filtered {
                role, free, until, ..
            } => format!(
                "{free} free, but the framework declined it in role {role}; the filter expires \
                 at {}",
                until.utc()
            ),
            Self::Aside {
                role,
                until,
                against,
                ..
            } => format!(
                "the framework repeatedly declined offers of this size in role {role} and is \
                 deprioritized until {}; {against} comes first",
                until.utc()
            ),
            Self::Behind {
                role,
                share,
                against,
                their_share,
                ..
            } => format!(
                "offered to framework {against} first: its dominant share is {:.1} %, compared \
                 with {:.1} % in role {role}",
                percent(their_share),
                percent(share)
            ),
            Self::Next { role, .. } => {
                format!("waiting for the next allocation round, for role {role}")
            }
        }
    }
}

impl fmt::Display for Unoffered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.agent() {
            Some(agent) => write!(f, "agent {agent}: {}", self.sentence()),
            None => f.write_str(&self.sentence()),
        }
    }
}

/// The allocation state of a role.
#[derive(Debug, Clone, PartialEq)]
pub struct RoleReport {
    /// The role.
    pub role: Role,
    /// Its weight, in thousandths.
    pub weight: u64,
    /// Its unweighted share, including descendants.
    pub share: Share,
    /// The number of grants it received, including descendants.
    pub count: u64,
    /// Its quota.
    pub quota: Quota,
    /// The amounts charged to its quota.
    pub consumed: Amounts,
    /// The unsatisfied part of its guarantee.
    pub unsatisfied: Amounts,
    /// The usage of its own limits and of its ancestors' limits.
    pub rooms: Vec<LimitUsage>,
    /// Up to ten sibling roles that are served before it, the nearest one last.
    pub before: Vec<(Role, Share)>,
    /// The total number of siblings served before it.
    pub n_before: usize,
    /// The frameworks in the role itself.
    pub clients: Vec<ClientReport>,
    /// The accumulations for this role.
    pub holes: Vec<Hole>,
}

/// A quota limit and its current usage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitUsage {
    /// The role that has the limit.
    pub role: Role,
    /// The resource name.
    pub name: ResourceName,
    /// The limit.
    pub limit: Fixed,
    /// The amount charged to the limit.
    pub consumed: Fixed,
}

/// The former name of [`LimitUsage`].
pub use self::LimitUsage as Room;

/// The allocation state of a framework in one role.
#[derive(Debug, Clone, PartialEq)]
pub struct ClientReport {
    /// The framework.
    pub framework: FrameworkId,
    /// Its share in this role.
    pub share: Share,
    /// How many grants it received in this role.
    pub count: u64,
    /// Whether it is eligible for offers.
    pub standing: OfferEligibility,
    /// Bundles of its demand that were not granted yet; `None` without a demand.
    pub bundles_left: Option<u32>,
}

/// The former name of [`OfferEligibility`].
pub use self::OfferEligibility as Standing;

/// Whether a framework can get offers in a role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferEligibility {
    /// The framework is eligible.
    Takes,
    /// The framework is eligible, but is served last for offers no larger than one that it
    /// declined.
    Aside {
        /// When the deprioritisation ends.
        until: Timestamp,
    },
    /// It is not connected.
    Inactive,
    /// It suppressed offers.
    Suppressed,
    /// Everything it asked for was granted.
    DemandMet,
    /// It is not subscribed to the role, but still holds resources in it.
    Left,
}

/// The allocation state of an agent.
#[derive(Debug, Clone, PartialEq)]
pub struct AgentReport {
    /// The agent.
    pub agent: AgentId,
    /// Whether it is offered.
    pub active: bool,
    /// The unallocated resources.
    pub free: Resources,
    /// The allocations.
    pub held: Vec<Grant>,
    /// The accumulation on this agent.
    pub hole: Option<Hole>,
    /// Its maintenance window.
    pub unavailability: Option<Unavailability>,
    /// The frameworks with an unanswered inverse offer.
    pub asked: Vec<FrameworkId>,
    /// For up to a hundred eligible frameworks, in framework order, the reason why each was not
    /// offered the free resources.
    pub unoffered: Vec<(FrameworkId, Role, Unoffered)>,
    /// The total number of clients that accept offers.
    pub n_takers: usize,
}
