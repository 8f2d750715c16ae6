//! What a world is made of.

use std::time::Duration;

use allotment_types::{Resources, Role};

use crate::actors::framework::FrameworkActor;
use crate::error::SimulationError;
use crate::faults::injected_bug::InjectedBug;
use crate::module::Module;
use crate::trace::TraceDepth;

/// A framework and how it subscribes.
pub(crate) struct Seat {
    pub(crate) name: String,
    pub(crate) role: Role,
    /// It wants no offers yet.
    pub(crate) suppressed: bool,
    /// How long its tasks live without it.
    pub(crate) failover_timeout: Duration,
    /// It never comes: left out to see whether it matters.
    pub(crate) absent: bool,
    pub(crate) actor: FrameworkActor,
}

/// How long the tasks of a framework live without it, unless it says otherwise.
pub(crate) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

impl Seat {
    /// A framework in a role of its own name that wants no offers yet.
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
pub(crate) struct Setup {
    pub(crate) seed: u64,
    pub(crate) masters: usize,
    /// How long a master must be silent before another is elected.
    pub(crate) election_timeout: Duration,
    pub(crate) machines: Vec<Resources>,
    pub(crate) frameworks: Vec<Seat>,
    pub(crate) module: Module,
    /// How long an offer stands; `None`: as long as the master's default.
    pub(crate) offer_timeout: Option<Duration>,
    pub(crate) delay: (Duration, Duration),
    pub(crate) trace: TraceDepth,
    pub(crate) bug: InjectedBug,
    /// Compare every book after every step.
    pub(crate) checked: bool,
    /// The agent's core rather than the model.
    pub(crate) real_agents: bool,
}
