//! The default module: dominant resource fairness over roles, then over the frameworks of a role.
//!
//! Ghodsi et al., NSDI 2011, made hierarchical and weighted as in Mesos (`sorter/drf`).
//! `docs/design/allocation.md` says what is decided and in which order.

use crate::engine::{
    AllocationPhase, AllocationPolicy, AllocatorEngine, AllocatorState, ChildFilter, SlabSlot,
    WalkControl,
};
use crate::{AllocatorSettings, SharePolicy};

/// The default module.
pub type Drf = AllocatorEngine<DrfPolicy>;

/// The policy that serves the lowest dominant share first.
#[derive(Debug, Default)]
pub struct DrfPolicy;

/// The former name of [`DrfPolicy`].
pub use self::DrfPolicy as Shares;

impl Drf {
    /// A module with these settings.
    pub fn new(settings: AllocatorSettings) -> Self {
        Self::with_policy(settings, DrfPolicy)
    }

    /// The same module with another order. Each round then takes time in proportion to the number
    /// of roles and frameworks, because any of their ranks may have changed.
    pub fn with_share_policy(
        settings: AllocatorSettings,
        policy: impl SharePolicy + 'static,
    ) -> Self {
        let mut module = Self::new(settings);
        module.set_share_policy(Box::new(policy));
        module
    }
}

impl Default for Drf {
    fn default() -> Self {
        Self::new(AllocatorSettings::default())
    }
}

impl AllocationPolicy for DrfPolicy {
    const FOLLOWS_SHARES: bool = true;

    fn order(
        &mut self,
        state: &AllocatorState,
        phase: AllocationPhase,
        agent: SlabSlot,
        mut visit: impl FnMut(SlabSlot, SlabSlot) -> WalkControl,
    ) {
        state.walk_clients(ChildFilter::for_phase(state, phase, agent), &mut visit);
    }

    fn first(
        &self,
        state: &AllocatorState,
        eligible: impl FnMut(SlabSlot) -> bool,
    ) -> Option<SlabSlot> {
        state.first_by_share(eligible)
    }
}
