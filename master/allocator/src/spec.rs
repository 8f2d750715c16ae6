//! The inputs and outputs of an allocation module.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use allotment_types::{
    AgentId, Attribute, FaultDomain, Fixed, FrameworkId, ResourceName, Resources, Role, Timestamp,
};

use crate::constraint::Constraints;

/// Scalar amounts by resource name, summed over all lots.
pub type Amounts = BTreeMap<ResourceName, Fixed>;

/// The minimum offer size: an offer must contain all amounts of at least one entry.
///
/// An empty list allows any offer (Mesos: `min_allocatable_resources`,
/// `OfferFilters.MinAllocatableResources`).
pub type MinAllocatable = Vec<Amounts>;

/// The description of a framework that a module needs.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct FrameworkSpec {
    /// The roles it is subscribed to; at least one.
    pub roles: BTreeMap<Role, RoleSpec>,
    /// Its capabilities.
    pub capabilities: Capabilities,
}

/// A framework's offer settings in one role.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct RoleSpec {
    /// Whether offers are suppressed.
    pub suppressed: bool,
    /// The minimum offer size; `None` uses the module's setting.
    pub min_allocatable: Option<MinAllocatable>,
    /// The offer constraints; `None` allows all agents (Mesos 1.11: `OfferConstraints`).
    pub constraints: Option<Constraints>,
}

/// A framework's capabilities (Mesos: `FrameworkInfo.Capability`). Resources that need a missing
/// capability are left out of its offers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Capabilities {
    /// Revocable resources.
    pub revocable: bool,
    /// Volumes that several tasks use at once.
    pub shared: bool,
    /// Agents with GPUs.
    pub gpu: bool,
    /// Agents of a region other than the master's.
    pub region_aware: bool,
    /// Resources with more than one reservation.
    pub reservation_refinement: bool,
}

/// The resources that a framework would use immediately in one role, so that it is offered whole
/// bundles and no fragments.
///
/// The framework is offered as many bundles as fit on each agent where `bundle` fits, until `count`
/// have been offered. It then gets nothing until it states a new demand. Declined or rescinded
/// offers do not restore the count; a framework that still wants them must state the demand again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Demand {
    /// The smallest useful bundle: amounts, and how many ports (as the amount of `ports`).
    pub bundle: Amounts,
    /// The number of bundles.
    pub count: u32,
    /// Whether resources freed on an agent may be accumulated until a bundle fits, when this
    /// framework has less than others.
    ///
    /// "Hole" is the released name for an accumulation. The module's configuration bounds
    /// accumulations.
    pub hole: bool,
}

/// Tasks of one size that a framework is waiting to launch.
///
/// This does not change offers. It sets how much to accumulate on an agent when the framework has
/// less than others and its tasks are larger than what is freed at one time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingTasks {
    /// The needs of one task: amounts, and the number of ports (as the amount of `ports`).
    pub bundle: Amounts,
    /// The number of tasks.
    pub count: u32,
}

/// The former name of [`PendingTasks`].
pub use self::PendingTasks as Pending;

/// The description of an agent that a module needs.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct AgentSpec {
    /// Its total resources.
    pub total: Resources,
    /// The resources already in use, as reported by a re-registering agent.
    pub used: Vec<Grant>,
    /// For constraints on `HOSTNAME`.
    pub hostname: String,
    /// For constraints on attributes.
    pub attributes: Vec<Attribute>,
    /// Its fault domain, if it reports one.
    pub domain: Option<FaultDomain>,
}

/// An agent's maintenance window (Mesos: `Unavailability`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unavailability {
    /// The start of the window.
    pub start: Timestamp,
    /// The length of the window; `None` means indefinitely.
    pub duration: Option<Duration>,
}

/// The guarantees and limits of a role together with its descendants. A missing resource name has
/// no limit or no guarantee (Mesos: `quota.md`).
///
/// The caller must have validated the quotas: no guarantee exceeds its limit, the children's
/// guarantees do not exceed their parent's, and no child's limit exceeds its parent's.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Quota {
    /// Kept available for the role.
    pub guarantees: Amounts,
    /// Never exceeded.
    pub limits: Amounts,
}

/// Resources that one framework holds in one role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The framework.
    pub framework: FrameworkId,
    /// The role that the resources are allocated in.
    pub role: Role,
    /// The allocated resources.
    pub resources: Resources,
}

/// The reason why resources were recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// The framework declined them, or left them unused when it accepted. For `refuse_for` it is
    /// not offered any subset of them (zero: no filter).
    Declined {
        /// The duration of the filter.
        refuse_for: Duration,
        /// The framework used part of the offer.
        used_some: bool,
    },
    /// The offer was rescinded or expired.
    Rescinded,
    /// The task or executor that used them ended.
    Ended,
}

/// A decision: offer these resources of this agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Allocation {
    /// The framework that receives the offer.
    pub framework: FrameworkId,
    /// The role that the offer is made in.
    pub role: Role,
    /// The agent.
    pub agent: AgentId,
    /// The offered resources.
    pub resources: Resources,
}

/// A decision: send this framework an inverse offer for this agent ahead of maintenance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InverseAllocation {
    /// The framework that receives the inverse offer.
    pub framework: FrameworkId,
    /// The agent.
    pub agent: AgentId,
    /// The maintenance window.
    pub unavailability: Unavailability,
}

/// The result of one call of `allocate`: a whole allocation round, or a part of one if `unfinished`
/// is set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Round {
    /// In the order of the decisions. All of it counts as allocated from here on.
    pub allocations: Vec<Allocation>,
    /// The inverse offers: at most one per framework and agent until it is answered.
    pub inverse: Vec<InverseAllocation>,
    /// Whether the call returned before the round was complete. The next call continues it and is
    /// due immediately. The decisions so far remain valid.
    pub unfinished: bool,
    /// The number of evaluations ("looks"), each of which considers one client on one agent.
    pub looks: u64,
}

impl Round {
    /// Whether nothing was decided.
    pub const fn is_empty(&self) -> bool {
        self.allocations.is_empty() && self.inverse.is_empty()
    }
}

/// The progress of a round that needs more than one call of `allocate`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoundProgress {
    /// Calls so far.
    pub calls: u64,
    /// The number of evaluations ("looks") after which a call starts no more work.
    pub looks_per_call: u64,
    /// The current phase.
    pub part: RoundPhase,
    /// The number of agents that this phase has processed, or of clients if the phase iterates over
    /// clients.
    pub done: usize,
    /// The total number to process.
    pub of: usize,
}

/// The former name of [`RoundProgress`].
pub use self::RoundProgress as UnderWay;

/// The phases of a round, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoundPhase {
    /// Satisfies role guarantees, agent by agent.
    Guarantees,
    /// Places demands ahead of fair share, client by client.
    Demands,
    /// Allocates by share, agent by agent.
    FairShare,
    /// The round has nothing to do: no agent that it would examine has free resources. Despite the
    /// released name, accumulations ("holes") are not decided in this phase.
    Holes,
}

/// The former name of [`RoundPhase`].
pub use self::RoundPhase as Part;

impl fmt::Display for RoundProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (phase, noun) = match self.part {
            RoundPhase::Guarantees => ("guarantees", "agents"),
            RoundPhase::Demands => ("demands", "frameworks"),
            RoundPhase::FairShare => ("fair share", "agents"),
            RoundPhase::Holes => ("holes", "frameworks"),
        };
        let calls = if self.calls == 1 { "call" } else { "calls" };
        write!(
            f,
            "an allocation round is in progress (phase: {phase}): {} of {} {noun} processed in {} \
             {calls} limited to {} evaluations each; the rest is not decided yet",
            self.done, self.of, self.calls, self.looks_per_call
        )
    }
}

/// Resources freed on one agent that are set aside until a large task fits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accumulation {
    /// The agent.
    pub agent: AgentId,
    /// The framework that the resources are set aside for.
    pub framework: FrameworkId,
    /// The framework's role.
    pub role: Role,
    /// The task size that must fit.
    pub bundle: Amounts,
    /// When the accumulation expires.
    pub until: Timestamp,
}

/// The earlier name of [`Accumulation`].
pub type Hole = Accumulation;

/// An accumulation and its progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccumulationProgress {
    /// The accumulation.
    pub accumulation: Accumulation,
    /// The part of the bundle accumulated so far.
    pub gathered: Amounts,
    /// When the accumulation started.
    pub since: Timestamp,
}

/// The former name of [`AccumulationProgress`].
pub use self::AccumulationProgress as Kept;

/// Why resources could not be converted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConvertError {
    /// No such agent.
    #[error("agent {agent} not found")]
    UnknownAgent {
        /// The agent.
        agent: AgentId,
    },
    /// The resources to convert are not available.
    #[error(
        "cannot convert {asked}: agent {agent} has only {held} available for the conversion; \
         wait until the resources are free, or request less"
    )]
    NotThere {
        /// The agent.
        agent: AgentId,
        /// The requested resources.
        asked: Resources,
        /// The available resources.
        held: Resources,
    },
}

/// A share of the cluster as an exact ratio: `numerator / denominator`, before weights.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    /// Thousandths of the dominant resource held.
    pub numerator: u64,
    /// Thousandths of it in the whole cluster; 0 when the cluster has none.
    pub denominator: u64,
}

impl Share {
    /// The share as a number between 0 and 1, for display.
    #[expect(clippy::cast_precision_loss, reason = "printed, never compared")]
    pub fn as_f64(self) -> f64 {
        if self.denominator == 0 {
            0.0
        } else {
            self.numerator as f64 / self.denominator as f64
        }
    }
}

/// Settings that every module shares.
#[derive(Debug, Clone, PartialEq)]
pub struct CommonSettings {
    /// The smallest bundle worth an offer (Mesos: cpus 0.01 or 32 MB of mem).
    pub min_allocatable: MinAllocatable,
    /// Names that do not count in shares (Mesos: `fair_sharing_excluded_resource_names`).
    pub share_excluded: BTreeSet<ResourceName>,
    /// Whether agents with GPUs are withheld from frameworks without the capability (Mesos:
    /// `filter_gpu_resources`).
    pub filter_gpus: bool,
    /// The master's fault domain. Agents in other regions are offered only to region-aware
    /// frameworks.
    pub domain: Option<FaultDomain>,
}

/// The former name of [`CommonSettings`].
pub use self::CommonSettings as Common;

impl Default for CommonSettings {
    fn default() -> Self {
        Self {
            min_allocatable: vec![
                Amounts::from([(ResourceName::CPUS, Fixed::from_thousandths(10))]),
                Amounts::from([(ResourceName::MEM, Fixed::units(32))]),
            ],
            share_excluded: BTreeSet::new(),
            filter_gpus: true,
            domain: None,
        }
    }
}
