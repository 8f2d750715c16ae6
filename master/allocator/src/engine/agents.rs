//! Agents: their resources, allocations and attributes.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_types::{AgentId, Attribute, FaultDomain, FrameworkId, Resources, Timestamp};

use super::bundle::InternedBundle;
use super::filters::AgentFilters;
use super::sizes::SharedTaskSize;
use super::slab::SlabSlot;
use super::sums::{ResourceKinds, ScalarSums, Scalars};
use crate::Unavailability;
use crate::constraint::AgentProperties;

/// A registered agent.
#[derive(Debug)]
pub(crate) struct AllocatorAgent {
    pub(crate) id: AgentId,
    /// The registration sequence number, from 0. Never reused.
    pub(crate) registration: u64,
    pub(crate) active: bool,
    pub(crate) total: InternedBundle,
    /// The unallocated resources, excluding shared lots, which are always free.
    pub(crate) free: InternedBundle,
    pub(crate) held: Vec<(SlabSlot, InternedBundle)>,
    pub(crate) metadata: Box<AgentMetadata>,
    pub(crate) filters: AgentFilters,
    /// The client that has an accumulation on this agent.
    pub(crate) accumulation: Option<SlabSlot>,
    pub(crate) accumulation_backoff: AccumulationBackoff,
    /// The client and size of the last granted accumulation, until that client responds.
    pub(crate) granted_accumulation: Option<(SlabSlot, SharedTaskSize)>,
    pub(crate) maintenance: Option<Box<AgentMaintenance>>,
    pub(crate) shared_offered: Option<Box<OfferedSharedLots>>,
}

/// The pause in accumulations on an agent after one timed out there.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AccumulationBackoff {
    /// The earliest time for a new accumulation.
    pub(crate) retry_at: Timestamp,
    /// The number of consecutive accumulations that timed out.
    pub(crate) n_failures: u32,
}

/// The shared lots of an agent that one round has offered. Each is offered once per round.
#[derive(Debug)]
pub(crate) struct OfferedSharedLots {
    pub(crate) round: u64,
    pub(crate) lots: Resources,
}

/// The agent properties that constraints test.
#[derive(Debug)]
pub(crate) struct AgentMetadata {
    pub(crate) hostname: String,
    pub(crate) attributes: Vec<Attribute>,
    pub(crate) domain: Option<FaultDomain>,
}

/// An agent's scheduled maintenance.
#[derive(Debug)]
pub(crate) struct AgentMaintenance {
    pub(crate) unavailability: Unavailability,
    /// The frameworks that were sent an inverse offer. For those that answered, the earliest time
    /// for the next one.
    pub(crate) inverse_offers: BTreeMap<FrameworkId, Option<Timestamp>>,
}

impl AllocatorAgent {
    pub(crate) fn properties(&self) -> AgentProperties<'_> {
        AgentProperties {
            hostname: &self.metadata.hostname,
            attributes: &self.metadata.attributes,
            domain: self.metadata.domain.as_ref(),
        }
    }

    /// Whether a round can offer something here.
    pub(crate) fn is_offerable(&self) -> bool {
        self.active && !self.free.is_empty()
    }

    pub(crate) fn held_by(&self, client: SlabSlot) -> Option<&InternedBundle> {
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
    pub(crate) fn share_amounts(
        &self,
        held: &InternedBundle,
        kinds: &ResourceKinds,
    ) -> ShareAmounts {
        if !held.shared {
            return ShareAmounts::Plain(Arc::clone(held));
        }
        let mut sums = ScalarSums::default();
        sums.add(held.scalars());
        let shared = held.resources.iter().filter(|(_, lot, _)| lot.is_shared());
        for (name, lot, _) in shared {
            if let Some(kind) = kinds.find(name)
                && let Some(allotment_types::ResourceValue::Scalar(once)) =
                    self.total.resources.get(name, lot)
            {
                sums.add(&[(kind, u128::from(once.thousandths()))]);
            }
        }
        ShareAmounts::Shared(sums)
    }
}

/// The scalars of a bundle, shared volumes counted once.
#[derive(Debug)]
pub(crate) enum ShareAmounts {
    Plain(InternedBundle),
    Shared(ScalarSums),
}

impl ShareAmounts {
    pub(crate) fn scalars(&self) -> &Scalars {
        match self {
            Self::Plain(bundle) => bundle.scalars(),
            Self::Shared(sums) => sums.as_scalars(),
        }
    }
}
