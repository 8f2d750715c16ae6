//! Agents: their resources, allocations and attributes.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_types::{AgentId, Attribute, FaultDomain, FrameworkId, Resources, Timestamp};

use super::bundle::Bundle;
use super::filters::AgentFilters;
use super::sizes::Size;
use super::slab::Slot;
use super::sums::{Kinds, Scalars, Sums};
use crate::Unavailability;
use crate::constraint::Described;

/// A registered agent.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) id: AgentId,
    /// The registration sequence number, from 0. Never reused.
    pub(crate) registration: u64,
    pub(crate) active: bool,
    pub(crate) total: Bundle,
    /// The unallocated resources, excluding shared lots, which are always free.
    pub(crate) free: Bundle,
    pub(crate) held: Vec<(Slot, Bundle)>,
    pub(crate) about: Box<About>,
    pub(crate) filters: AgentFilters,
    /// The client that has an accumulation on this agent.
    pub(crate) accumulation: Option<Slot>,
    /// The earliest time for a new accumulation, and the number of consecutive ones that timed out
    /// here.
    pub(crate) paused: (Timestamp, u32),
    /// The client and size of the last granted accumulation, until that client responds.
    pub(crate) granted_kept: Option<(Slot, Size)>,
    pub(crate) leaving: Option<Box<Leaving>>,
    /// A round number, and the shared lots offered in that round.
    pub(crate) shared_given: Option<Box<(u64, Resources)>>,
}

/// The agent properties that constraints test.
#[derive(Debug)]
pub(crate) struct About {
    pub(crate) hostname: String,
    pub(crate) attributes: Vec<Attribute>,
    pub(crate) domain: Option<FaultDomain>,
}

/// An agent's scheduled maintenance.
#[derive(Debug)]
pub(crate) struct Leaving {
    pub(crate) unavailability: Unavailability,
    /// The frameworks that were sent an inverse offer. For those that answered, the earliest time
    /// for the next one.
    pub(crate) asked: BTreeMap<FrameworkId, Option<Timestamp>>,
}

impl Agent {
    pub(crate) fn described(&self) -> Described<'_> {
        Described {
            hostname: &self.about.hostname,
            attributes: &self.about.attributes,
            domain: self.about.domain.as_ref(),
        }
    }

    /// Whether a round can offer something here.
    pub(crate) fn is_open(&self) -> bool {
        self.active && !self.free.is_empty()
    }

    pub(crate) fn held_by(&self, client: Slot) -> Option<&Bundle> {
        let found = self.held.iter().find(|(holder, _)| *holder == client);
        found.map(|(_, bundle)| bundle)
    }

    /// The shared lots of the agent.
    pub(crate) fn shared(&self) -> Resources {
        if self.total.shared {
            self.total.resources.filter(|_, lot| lot.is_shared())
        } else {
            Resources::EMPTY
        }
    }

    /// The amounts that an allocation contributes to shares. Copies of a shared volume count once.
    pub(crate) fn counted(&self, held: &Bundle, kinds: &Kinds) -> Counted {
        if !held.shared {
            return Counted::Plain(Arc::clone(held));
        }
        let mut sums = Sums::default();
        sums.add(held.scalars());
        let shared = held.resources.iter().filter(|(_, lot, _)| lot.is_shared());
        for (name, lot, _) in shared {
            if let Some(kind) = kinds.find(name)
                && let Some(allotment_types::Value::Scalar(once)) =
                    self.total.resources.get(name, lot)
            {
                sums.add(&[(kind, u128::from(once.thousandths()))]);
            }
        }
        Counted::Shared(sums)
    }
}

/// The scalars of a bundle, shared volumes counted once.
#[derive(Debug)]
pub(crate) enum Counted {
    Plain(Bundle),
    Shared(Sums),
}

impl Counted {
    pub(crate) fn scalars(&self) -> &Scalars {
        match self {
            Self::Plain(bundle) => bundle.scalars(),
            Self::Shared(sums) => sums.as_scalars(),
        }
    }
}
