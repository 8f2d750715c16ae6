//! Histories of a small cluster: sequences of steps generated from a seed.
//!
//! The numbers in a step select among whatever exists when it is replayed, so a history stays
//! meaningful when some of its steps are removed.

use fastrand::Rng;

/// The number of agents that steps refer to.
pub const AGENTS: u8 = 6;
/// The number of frameworks that steps refer to. See also [`AGENTS`].
pub const FRAMEWORKS: u8 = 4;
/// The roles that steps refer to, some of them nested. See also [`AGENTS`].
pub const ROLES: [&str; 6] = ["*", "eng", "eng/web", "eng/web/api", "ops", "ops/ci"];

/// One step of a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// A framework subscribes or updates its subscription. Roles are bit sets; the other numbers
    /// select capabilities, constraints and the minimum offer size.
    Subscribe {
        /// The framework.
        framework: u8,
        /// Its roles.
        roles: u8,
        /// Those of them that are suppressed.
        suppressed: u8,
        /// Bits of its capabilities.
        can: u8,
        /// Selects the constraints and the minimum offer size.
        wants: u8,
    },
    /// A framework disconnects.
    Deactivate(u8),
    /// A framework is removed.
    RemoveFramework(u8),
    /// An agent registers.
    AddAgent {
        /// The agent.
        agent: u8,
        /// Selects its resources.
        shape: u8,
        /// Selects the resources already in use.
        used: u8,
    },
    /// An agent is activated or deactivated.
    SetActive(u8, bool),
    /// An agent is removed.
    RemoveAgent(u8),
    /// An agent's maintenance window is set or cleared.
    Unavailability(u8, u8),
    /// One of the outstanding inverse offers is answered.
    AnswerInverse {
        /// Picks the inverse offer.
        which: u8,
        /// The seconds until another one may be sent; 0 means immediately.
        secs: u8,
    },
    /// Allocated resources are recovered.
    GiveBack {
        /// Selects the allocation.
        which: u8,
        /// Selects the part of it.
        part: u8,
        /// Selects the kind of recovery.
        how: u8,
    },
    /// All grants of the last round are recovered.
    GiveAllBack {
        /// Selects the kind of recovery.
        how: u8,
    },
    /// Resources are converted.
    Convert {
        /// The agent.
        agent: u8,
        /// Selects a holder on the agent, or its free resources.
        holder: u8,
        /// Selects the conversion.
        into: u8,
    },
    /// Suppresses offers in these roles (a bit set).
    Suppress(u8, u8),
    /// Revives offers in these roles (a bit set).
    Revive(u8, u8),
    /// A demand is stated or withdrawn.
    Demand {
        /// The framework.
        framework: u8,
        /// The role.
        role: u8,
        /// Selects the bundle; a value with no bundle withdraws the demand.
        bundle: u8,
        /// The number of bundles.
        count: u8,
    },
    /// A framework reports its pending tasks, or withdraws the report.
    Pending {
        /// The framework.
        framework: u8,
        /// The role.
        role: u8,
        /// Selects the task sizes; 0 withdraws the report.
        sizes: u8,
        /// The number of tasks of each size.
        count: u8,
    },
    /// A role's weight.
    Weight(u8, u8),
    /// A role's quota.
    Quota {
        /// The role.
        role: u8,
        /// Picks guarantees.
        guarantee: u8,
        /// Picks limits.
        limit: u8,
    },
    /// Pauses allocation.
    Pause,
    /// Resumes allocation.
    Resume,
    /// Advances time and runs a round. With `twice`, runs a second round at the same time.
    Round {
        /// Selects how far time advances.
        after: u8,
        /// Whether it is repeated.
        twice: bool,
    },
}

impl Step {
    /// Generates the history for this seed. Every third history consists mostly of long declines,
    /// so that some agents end up filtered by every framework.
    pub fn history(seed: u64, steps: usize) -> Vec<Self> {
        let mut rng = Rng::with_seed(seed);
        let declining = seed.is_multiple_of(3);
        (0..steps)
            .map(|n| match (declining, n) {
                // The first steps create something to decline.
                (true, 40..) => Self::draw_decline(&mut rng),
                _ => Self::draw(&mut rng),
            })
            .collect()
    }

    /// Generates a step that is most likely a round or a decline of the last round's grants.
    fn draw_decline(rng: &mut Rng) -> Self {
        match rng.u8(0..100) {
            0..44 => Self::Round {
                after: rng.u8(0..6),
                twice: false,
            },
            44..84 => Self::GiveAllBack {
                // An unused offer, filtered for 5 s, a minute or indefinitely.
                how: 8 * rng.u8(4..8) + rng.u8(4..8),
            },
            84..90 => Self::GiveBack {
                which: rng.u8(..),
                part: rng.u8(0..4),
                how: rng.u8(..),
            },
            90 => Self::Resume,
            _ => Self::draw(rng),
        }
    }

    /// Generates a random step.
    pub fn draw(rng: &mut Rng) -> Self {
        let framework = rng.u8(0..FRAMEWORKS);
        let agent = rng.u8(0..AGENTS);
        let role = rng.u8(0..6);
        match rng.u8(0..100) {
            0..5 => Self::Subscribe {
                framework,
                roles: rng.u8(1..64),
                suppressed: if rng.u8(0..3) == 0 { rng.u8(..) } else { 0 },
                can: rng.u8(..),
                wants: rng.u8(..),
            },
            5 => Self::Deactivate(framework),
            6 => Self::RemoveFramework(framework),
            7..12 => Self::AddAgent {
                agent,
                shape: rng.u8(..),
                used: rng.u8(..),
            },
            12..15 => Self::SetActive(agent, rng.u8(0..4) > 0),
            15 => Self::RemoveAgent(agent),
            16 => Self::Unavailability(agent, rng.u8(0..4)),
            17 => Self::AnswerInverse {
                which: rng.u8(..),
                secs: rng.u8(0..4),
            },
            18..43 => Self::GiveBack {
                which: rng.u8(..),
                part: rng.u8(0..6),
                how: rng.u8(..),
            },
            43..53 => Self::GiveAllBack { how: rng.u8(..) },
            53..58 => Self::Convert {
                agent,
                holder: rng.u8(..),
                into: rng.u8(0..8),
            },
            58 => Self::Suppress(framework, rng.u8(0..64)),
            59..62 => Self::Revive(framework, rng.u8(0..64)),
            62..67 => Self::Demand {
                framework,
                role,
                bundle: rng.u8(0..8),
                count: rng.u8(0..5),
            },
            67..70 => Self::Pending {
                framework,
                role,
                sizes: rng.u8(0..8),
                count: rng.u8(0..5),
            },
            70 => Self::Weight(role, rng.u8(..)),
            71..74 => Self::Quota {
                role,
                guarantee: rng.u8(0..6),
                limit: rng.u8(0..6),
            },
            74 if rng.u8(0..3) == 0 => Self::Pause,
            74 | 75 => Self::Resume,
            _ => Self::Round {
                after: rng.u8(..),
                twice: rng.u8(0..4) == 0,
            },
        }
    }
}
