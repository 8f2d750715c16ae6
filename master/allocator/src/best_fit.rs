//! A bin-packing module. It serves demands first, oldest first, each on the agent where it leaves
//! the least free. Then it serves the least recently served client.
//!
//! Shares are ignored. Guarantees, limits, reservations, filters and constraints apply as described
//! in `docs/design/allocation.md`. No client starves: a demand only gets older, and a framework
//! without one moves to the front as others are served.

use std::cmp::Ordering;

use crate::AllocatorSettings;
use crate::engine::{
    AllocationPhase, AllocationPolicy, AllocatorEngine, AllocatorState, SlabSlot, TaskSizeInfo,
    WalkControl,
};

/// The module `best-fit`.
pub type BestFit = AllocatorEngine<BestFitPolicy>;

/// The policy that orders clients by oldest demand, then by least recently served.
#[derive(Debug, Default)]
pub struct BestFitPolicy {
    /// The clients that accept offers, in order, valid for the call and grant count in `as_of`.
    queue: Vec<SlabSlot>,
    as_of: Option<(u64, u64)>,
}

/// The former name of [`BestFitPolicy`].
pub use self::BestFitPolicy as Fit;

impl BestFit {
    /// A module with these settings.
    pub fn new(settings: AllocatorSettings) -> Self {
        Self::with_policy(settings, BestFitPolicy::default())
    }
}

impl AllocationPolicy for BestFitPolicy {
    fn order(
        &mut self,
        state: &AllocatorState,
        _: AllocationPhase,
        _: SlabSlot,
        mut visit: impl FnMut(SlabSlot, SlabSlot) -> WalkControl,
    ) {
        self.refresh_queue(state);
        for client in &self.queue {
            if visit(*client, state.role_slot(*client)) == WalkControl::Stop {
                return;
            }
        }
    }

    fn first(
        &self,
        state: &AllocatorState,
        mut eligible: impl FnMut(SlabSlot) -> bool,
    ) -> Option<SlabSlot> {
        let candidates = state
            .all_active_clients()
            .filter(|client| eligible(*client));
        candidates.min_by(|a, b| compare_last_served(state, *a, *b))
    }

    fn deserves_accumulation(
        &self,
        state: &AllocatorState,
        client: SlabSlot,
        other: SlabSlot,
        _: &TaskSizeInfo,
    ) -> bool {
        !state.has_accumulation(client) && seniority(state, client) < seniority(state, other)
    }

    fn compare_beneficiaries(
        &self,
        state: &AllocatorState,
        left: SlabSlot,
        right: SlabSlot,
    ) -> Ordering {
        seniority(state, left).cmp(&seniority(state, right))
    }

    fn priority_demands(&self, state: &AllocatorState) -> Vec<SlabSlot> {
        let mut with_demand: Vec<(u64, SlabSlot)> = state.clients_with_demand().collect();
        with_demand.sort_unstable();
        with_demand.into_iter().map(|(_, client)| client).collect()
    }
}

impl BestFitPolicy {
    /// Updates the cached order. After a single grant only its recipient moves, to the end.
    fn refresh_queue(&mut self, state: &AllocatorState) {
        let version = (state.call_number(), state.n_grants());
        if self.as_of == Some(version) {
            return;
        }
        let is_one_grant_later = self.as_of == Some((version.0, version.1.wrapping_sub(1)));
        self.as_of = Some(version);
        let served = self
            .queue
            .iter()
            .position(|client| state.last_grant(*client) == version.1);
        if is_one_grant_later && let Some(index) = served {
            let client = self.queue.remove(index);
            if state.is_active_client(client) {
                let index = self.queue.partition_point(|other| {
                    compare_last_served(state, *other, client) == Ordering::Less
                });
                self.queue.insert(index, client);
            }
            return;
        }
        self.queue = state.all_active_clients().collect();
        self.queue
            .sort_by(|a, b| compare_last_served(state, *a, *b));
    }
}

/// The sort key: oldest demand first, then least recently served.
fn seniority(state: &AllocatorState, client: SlabSlot) -> (u64, u64) {
    let demand_sequence = state.demand_number(client);
    (
        demand_sequence.unwrap_or(u64::MAX),
        state.last_grant(client),
    )
}

/// Orders the least recently served client first.
fn compare_last_served(state: &AllocatorState, left: SlabSlot, right: SlabSlot) -> Ordering {
    let key = |client| (state.last_grant(client), state.client_names(client));
    key(left).cmp(&key(right))
}
