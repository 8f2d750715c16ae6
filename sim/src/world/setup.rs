//! The configuration of a world.

use std::time::Duration;

use allotment_types::{Resources, Role};

use crate::actors::framework::FrameworkActor;
use crate::error::SimulationError;
use crate::faults::injected_bug::InjectedBug;
use crate::module::AllocatorSetup;
use crate::trace::TraceDepth;

/// A framework and how it subscribes.
pub(crate) struct FrameworkSlot {
    pub(crate) name: String,
    pub(crate) role: Role,
    /// Whether it subscribes with offers suppressed.
    pub(crate) suppressed: bool,
    /// How long its tasks survive while it is disconnected.
    pub(crate) failover_timeout: Duration,
    /// Whether it never subscribes. Shrinking omits a framework to see whether it matters.
    pub(crate) absent: bool,
    pub(crate) actor: FrameworkActor,
}

/// The default failover timeout of simulated frameworks.
pub(crate) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

impl FrameworkSlot {
    /// A framework in a role of its own name, with offers suppressed.
    pub(crate) fn own_role(name: &str, actor: FrameworkActor) -> Result<Self, SimulationError> {
        Ok(Self {
            name: name.to_owned(),
            role: Role::parse(name)?,
            suppressed: true,
            failover_timeout: FAILOVER_TIMEOUT,
            absent: false,
            actor,
        })
    }
}

/// How a world is set up.
pub(crate) struct WorldSetup {
    pub(crate) seed: u64,
    pub(crate) masters: usize,
    /// How long a master must be silent before another is elected.
    pub(crate) election_timeout: Duration,
    pub(crate) machines: Vec<Resources>,
    pub(crate) frameworks: Vec<FrameworkSlot>,
    pub(crate) module: AllocatorSetup,
    /// The offer timeout, or `None` for the master's default.
    pub(crate) offer_timeout: Option<Duration>,
    pub(crate) delay: (Duration, Duration),
    pub(crate) trace: TraceDepth,
    pub(crate) bug: InjectedBug,
    /// Whether to check the invariants after every step.
    pub(crate) checked: bool,
    /// Whether to use the agent's real core instead of the model.
    pub(crate) real_agents: bool,
}
