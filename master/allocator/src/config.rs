//! The configuration of the built-in modules.
//!
//! The released field names use older terms:
//!
//! - a *hole* is an accumulation: resources freed on an agent are withheld until a large task fits;
//! - *kept* resources are those withheld for accumulations;
//! - a *look* is an evaluation of one client on one agent;
//! - *aside* means deprioritised, and *patience* is the number of unused offers that leads to it.

use std::time::Duration;

use crate::CommonSettings;

/// The settings of the built-in modules, described in `docs/design/allocation.md`.
#[derive(Debug, Clone, PartialEq)]
pub struct AllocatorSettings {
    /// The settings common to all modules.
    pub common: CommonSettings,
    /// The order in which agents are offered.
    pub placement: Placement,
    /// The seed for all random choices. The same seed and inputs give the same offers on every
    /// machine.
    pub seed: u64,
    /// The number of consecutive unused offers after which a client is deprioritised.
    pub decline_patience: u32,
    /// How long a client stays deprioritised.
    pub aside_for: Duration,
    /// The maximum number of accumulations per role, if lower than `kept_percent` allows. 0
    /// disables them.
    pub holes_per_role: u32,
    /// The maximum percentage of each cluster resource that may be withheld for accumulations.
    pub kept_percent: u32,
    /// The evaluation budget of one `allocate` call, after which it starts no more work. One
    /// evaluation considers one client on one agent.
    pub round_looks: u64,
    /// How long an accumulation lasts if nothing is freed on its agent, and how long its client
    /// must then wait for a new one.
    pub hole_timeout: Duration,
}

/// The former name of [`AllocatorSettings`].
pub use self::AllocatorSettings as Settings;

impl Default for AllocatorSettings {
    fn default() -> Self {
        Self {
            common: CommonSettings::default(),
            placement: Placement::default(),
            seed: 0,
            // One or two declines may be chance; three indicate that the framework does not want
            // the offer.
            decline_patience: 3,
            // Long enough for the other frameworks to be offered everything once, and short enough
            // not to neglect a framework that has work again.
            aside_for: Duration::from_secs(60),
            holes_per_role: u32::MAX,
            // At 6 %, a tenant whose tasks need half a machine is 34 points below its share after
            // ten minutes. At 20 % it reaches its share, and utilization stays at 97 %.
            kept_percent: 20,
            // Offering all of 50,000 agents again takes about three evaluations per agent. A
            // million unsuccessful evaluations took 0.1 s; half of that is an acceptable delay for
            // a framework's call.
            round_looks: 500_000,
            // The typical duration of the tasks that large jobs wait for.
            hole_timeout: Duration::from_secs(600),
        }
    }
}

/// The order in which agents are offered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Placement {
    /// Round-robin in registration order, so that older agents are not preferred.
    #[default]
    Rotate,
    /// The least used agents first: the load is spread.
    Spread,
    /// The most used agents first, so that small tasks do not fragment large agents.
    Pack,
    /// Random order, derived from the seed.
    Random,
}
