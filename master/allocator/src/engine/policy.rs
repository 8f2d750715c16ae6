//! The policy trait. Modules differ only in how they order clients.

use std::cmp::Ordering;
use std::fmt;

use allotment_types::{FrameworkId, Role};

use super::eligibility::AllocationPhase;
use super::order::ChildFilter;
use super::roles::{RoleBranch, WalkControl};
use super::sizes::TaskSizeInfo;
use super::slab::SlabSlot;
use super::state::AllocatorState;

/// Decides the order of clients. The shared eligibility rules decide what each may be granted.
pub(crate) trait AllocationPolicy: fmt::Debug + Send + Sized {
    /// Whether the order is that of the share policy.
    const FOLLOWS_SHARES: bool = false;

    /// Visits the active clients in the order in which they may be offered the agent, until `visit`
    /// returns a stop. `visit` receives the client and its role.
    fn order(
        &mut self,
        state: &AllocatorState,
        phase: AllocationPhase,
        agent: SlabSlot,
        visit: impl FnMut(SlabSlot, SlabSlot) -> WalkControl,
    );

    /// The first client for which `eligible` is true. `None` if the order is random.
    fn first(
        &self,
        state: &AllocatorState,
        eligible: impl FnMut(SlabSlot) -> bool,
    ) -> Option<SlabSlot>;

    /// Whether freed resources should be accumulated for a task of `client` with this size before
    /// `other` gets more.
    fn deserves_accumulation(
        &self,
        state: &AllocatorState,
        client: SlabSlot,
        other: SlabSlot,
        size: &TaskSizeInfo,
    ) -> bool {
        state.is_underserved(client, other, size)
    }

    /// Orders two clients that both qualify for an accumulation.
    fn compare_beneficiaries(
        &self,
        state: &AllocatorState,
        left: SlabSlot,
        right: SlabSlot,
    ) -> Ordering {
        state.compare_with_accumulating(left, right)
    }

    /// The clients whose demands are placed between the guarantee and fair-share phases, in order,
    /// each on the agent where it leaves the least free.
    fn priority_demands(&self, _state: &AllocatorState) -> Vec<SlabSlot> {
        Vec::new()
    }
}

/// Queries for policies.
impl AllocatorState {
    /// Visits the active clients, lowest share first.
    pub(crate) fn walk_clients(
        &self,
        filter: ChildFilter,
        visit: &mut impl FnMut(SlabSlot, SlabSlot) -> WalkControl,
    ) {
        self.roles.walk(filter, visit);
    }

    /// The weighted competitors below a role, and the filter to apply further down.
    pub(crate) fn branches(
        &self,
        role: SlabSlot,
        filter: ChildFilter,
    ) -> (ChildFilter, Vec<(RoleBranch, u64)>) {
        self.roles.branches(role, filter)
    }

    /// The role's own active clients.
    pub(crate) fn clients_in(&self, role: SlabSlot) -> impl Iterator<Item = SlabSlot> + '_ {
        self.roles.clients_in(role)
    }

    pub(crate) fn all_active_clients(&self) -> impl Iterator<Item = SlabSlot> + '_ {
        self.active_clients
            .ones()
            .map(super::changes::slot_from_index)
    }

    pub(crate) fn is_active_client(&self, client: SlabSlot) -> bool {
        self.active_clients.contains(client as usize)
    }

    /// The active clients that have a demand, with its sequence number.
    pub(crate) fn clients_with_demand(&self) -> impl Iterator<Item = (u64, SlabSlot)> + '_ {
        self.all_active_clients().filter_map(|client| {
            let demand = self.clients[client]
                .subscription
                .as_ref()?
                .demand
                .as_ref()?;
            Some((demand.sequence, client))
        })
    }

    /// The sequence number of the client's demand, if it has one.
    pub(crate) fn demand_number(&self, client: SlabSlot) -> Option<u64> {
        let subscription = self.clients[client].subscription.as_ref()?;
        subscription.demand.as_ref().map(|demand| demand.sequence)
    }

    /// Whether the client has any accumulation.
    pub(crate) fn has_accumulation(&self, client: SlabSlot) -> bool {
        !self.clients[client].accumulating.is_zero()
    }

    /// The sequence number of the client's latest grant; 0 if it has none.
    pub(crate) fn last_grant(&self, client: SlabSlot) -> u64 {
        let client = self.clients.get(client);
        let subscription = client.and_then(|client| client.subscription.as_ref());
        subscription.map_or(0, |subscription| subscription.last_grant)
    }

    /// The client's framework id and role.
    pub(crate) fn client_names(&self, client: SlabSlot) -> (&FrameworkId, Option<&Role>) {
        let framework = &self.frameworks[self.clients[client].framework];
        (&framework.id, self.role_of(client))
    }

    pub(crate) fn role_slot(&self, client: SlabSlot) -> SlabSlot {
        self.clients[client].role
    }

    pub(crate) const fn seed(&self) -> u64 {
        self.settings.seed
    }

    pub(crate) const fn round_number(&self) -> u64 {
        self.rounds
    }

    /// The sequence number of the current `allocate` call. Anything may change between two calls.
    pub(crate) const fn call_number(&self) -> u64 {
        self.calls
    }

    pub(crate) const fn n_grants(&self) -> u64 {
        self.grants
    }

    pub(crate) fn registration(&self, agent: SlabSlot) -> u64 {
        self.agents[agent].registration
    }
}

impl ChildFilter {
    /// The filter that skips the clients irrelevant to this phase on this agent.
    pub(crate) fn for_phase(
        state: &AllocatorState,
        phase: AllocationPhase,
        agent: SlabSlot,
    ) -> Self {
        match phase {
            AllocationPhase::Guarantees => Self::UnmetGuarantee,
            AllocationPhase::FairShare if state.agents[agent].free.plain => Self::BelowLimit,
            AllocationPhase::FairShare => Self::All,
        }
    }
}
