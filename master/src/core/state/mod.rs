//! The whole state for Mesos' operator API: in pages, and as a stream of changes.
//!
//! The core only copies rows, a page per step, so that a large cluster does not delay frameworks.
//! The edge encodes them. A state that fits into one page is a consistent snapshot.

mod changes;
mod pages;
mod rows;

use allotment_proto::mesos;
use allotment_types::{AgentId, FrameworkId, TaskId, Timestamp};

pub(super) use rows::framework_row;
pub use rows::{
    ExecutorRow, LeaderConnectionState, MasterAgentRow, MasterFrameworkRow, MasterTaskRow,
    OfferRow, TaskList,
};

/// A request for one page of the state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StateQuery {
    /// The kinds of rows to include.
    pub parts: MasterStateParts,
    /// [`MasterStatePage::next`] of the previous page.
    pub cursor: MasterStateCursor,
}

/// Which rows a [`MasterStatePage`] has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MasterStateParts {
    /// Live and retained completed tasks.
    pub tasks: bool,
    /// Agents, with their executors and operations.
    pub agents: bool,
    /// Frameworks, with their offers.
    pub frameworks: bool,
}

impl MasterStateParts {
    /// Only the master's own description.
    pub const NONE: Self = Self::of(false, false, false);
    /// Tasks.
    pub const TASKS: Self = Self::of(true, false, false);
    /// Agents.
    pub const AGENTS: Self = Self::of(false, true, false);
    /// Frameworks.
    pub const FRAMEWORKS: Self = Self::of(false, false, true);
    /// Everything.
    pub const ALL: Self = Self::of(true, true, true);

    const fn of(tasks: bool, agents: bool, frameworks: bool) -> Self {
        Self {
            tasks,
            agents,
            frameworks,
        }
    }
}

/// A position in the state: a list, and the last key that was read from it. Lists that others refer
/// to come last, so that the agent and framework of every task are known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum MasterStateCursor {
    /// Before everything.
    #[default]
    Start,
    /// Retained completed tasks, by framework.
    Ended(FrameworkId),
    /// Live tasks.
    Tasks(Option<(FrameworkId, TaskId)>),
    /// Offers, by number.
    Offers(Option<u64>),
    /// Agents.
    Agents(Option<AgentId>),
    /// Frameworks.
    Frameworks(Option<FrameworkId>),
}

/// One page of the state, or several that were appended.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MasterStatePage {
    /// The leader.
    pub master: mesos::MasterInfo,
    /// When it became the leader.
    pub elected_at: Timestamp,
    /// Retained completed tasks, then live ones.
    pub tasks: Vec<MasterTaskRow>,
    /// Outstanding offers.
    pub offers: Vec<OfferRow>,
    /// Outstanding inverse offers.
    pub inverse_offers: Vec<mesos::InverseOffer>,
    /// Agents in the registry, including unreachable ones.
    pub agents: Vec<MasterAgentRow>,
    /// Custom and default executors.
    pub executors: Vec<ExecutorRow>,
    /// Operations whose status is not acknowledged.
    pub operations: Vec<mesos::Operation>,
    /// Frameworks, including completed ones.
    pub frameworks: Vec<MasterFrameworkRow>,
    /// Where the next page starts; `None` after the last.
    pub next: Option<MasterStateCursor>,
}

impl MasterStatePage {
    /// Adds the next page.
    pub fn append(&mut self, page: Self) {
        self.tasks.extend(page.tasks);
        self.offers.extend(page.offers);
        self.inverse_offers.extend(page.inverse_offers);
        self.agents.extend(page.agents);
        self.executors.extend(page.executors);
        self.operations.extend(page.operations);
        self.frameworks.extend(page.frameworks);
        self.next = page.next;
    }
}

/// A state change, with the updated row.
#[derive(Debug, Clone, PartialEq)]
pub enum MasterStateChange {
    /// A task was launched, or its agent reported it to this leader.
    TaskAdded(MasterTaskRow),
    /// A task has a new state.
    TaskUpdated(MasterTaskRow),
    /// An agent registered with this leader, or is reachable again.
    AgentAdded(Box<MasterAgentRow>),
    /// An agent left, was removed or is unreachable.
    AgentRemoved(AgentId),
    /// A framework is new to this leader.
    FrameworkAdded(Box<MasterFrameworkRow>),
    /// A framework connected, disconnected or changed its description.
    FrameworkUpdated(Box<MasterFrameworkRow>),
    /// A framework was torn down or timed out.
    FrameworkRemoved(Box<MasterFrameworkRow>),
}
