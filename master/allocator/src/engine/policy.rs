//! The policy trait. Modules differ only in how they order clients.

use std::cmp::Ordering;
use std::fmt;

use allotment_types::{FrameworkId, Role};

use super::books::Books;
use super::eligible::Phase;
use super::order::View;
use super::roles::{Branch, Flow};
use super::sizes::SizeInfo;
use super::slab::Slot;

/// Decides the order of clients. The shared eligibility rules decide what each may be granted.
pub(crate) trait Policy: fmt::Debug + Send + Sized {
    /// Visits the active clients in the order in which they may be offered the agent, until `visit`
    /// returns a stop. `visit` receives the client and its role.
    fn order(
        &mut self,
        books: &Books,
        phase: Phase,
        agent: Slot,
        visit: impl FnMut(Slot, Slot) -> Flow,
    );

    /// The first client for which `eligible` is true. `None` if the order is random.
    fn first(&self, books: &Books, eligible: impl FnMut(Slot) -> bool) -> Option<Slot>;

    /// Whether freed resources should be accumulated for a task of `client` with this size before
    /// `other` gets more.
    fn is_owed(&self, books: &Books, client: Slot, other: Slot, size: &SizeInfo) -> bool {
        books.has_less(client, other, size)
    }

    /// Orders two clients that both qualify for an accumulation.
    fn compare_owed(&self, books: &Books, left: Slot, right: Slot) -> Ordering {
        books.compare_with_promised(left, right)
    }

    /// The clients whose demands are placed between the guarantee and fair-share phases, in order,
    /// each on the agent where it leaves the least free.
    fn asked_first(&self, _books: &Books) -> Vec<Slot> {
        Vec::new()
    }
}

/// Queries for policies.
impl Books {
    /// Visits the active clients, lowest share first.
    pub(crate) fn walk(&self, view: View, visit: &mut impl FnMut(Slot, Slot) -> Flow) {
        self.roles.walk(view, visit);
    }

    /// The weighted competitors below a role, and the filter to apply further down.
    pub(crate) fn branches(&self, role: Slot, view: View) -> (View, Vec<(Branch, u64)>) {
        self.roles.branches(role, view)
    }

    /// The role's own active clients.
    pub(crate) fn clients_in(&self, role: Slot) -> impl Iterator<Item = Slot> + '_ {
        self.roles.clients_in(role)
    }

    pub(crate) fn all_takers(&self) -> impl Iterator<Item = Slot> + '_ {
        self.takers.ones().map(super::news::slot)
    }

    pub(crate) fn is_taker(&self, client: Slot) -> bool {
        self.takers.contains(client as usize)
    }

    /// The active clients that have a demand, with its sequence number.
    pub(crate) fn asking(&self) -> impl Iterator<Item = (u64, Slot)> + '_ {
        self.all_takers().filter_map(|client| {
            let asked = self.clients[client].wants.as_ref()?.demand.as_ref()?;
            Some((asked.number, client))
        })
    }

    /// The sequence number of the client's demand, if it has one.
    pub(crate) fn demand_number(&self, client: Slot) -> Option<u64> {
        let wants = self.clients[client].wants.as_ref()?;
        wants.demand.as_ref().map(|asked| asked.number)
    }

    /// Whether the client has any accumulation.
    pub(crate) fn is_kept_something(&self, client: Slot) -> bool {
        !self.clients[client].promised.is_zero()
    }

    /// The sequence number of the client's latest grant; 0 if it has none.
    pub(crate) fn served(&self, client: Slot) -> u64 {
        let client = self.clients.get(client);
        let wants = client.and_then(|client| client.wants.as_ref());
        wants.map_or(0, |wants| wants.served)
    }

    /// The client's framework id and role.
    pub(crate) fn names(&self, client: Slot) -> (&FrameworkId, Option<&Role>) {
        let framework = &self.frameworks[self.clients[client].framework];
        (&framework.id, self.role_of(client))
    }

    pub(crate) fn role_slot(&self, client: Slot) -> Slot {
        self.clients[client].role
    }

    pub(crate) const fn seed(&self) -> u64 {
        self.settings.seed
    }

    pub(crate) const fn round(&self) -> u64 {
        self.rounds
    }

    /// The sequence number of the current `allocate` call. Anything may change between two calls.
    pub(crate) const fn call(&self) -> u64 {
        self.calls
    }

    pub(crate) const fn n_grants(&self) -> u64 {
        self.grants
    }

    pub(crate) fn registration(&self, agent: Slot) -> u64 {
        self.agents[agent].registration
    }
}

impl View {
    /// The filter that skips the clients irrelevant to this phase on this agent.
    pub(crate) fn of(books: &Books, phase: Phase, agent: Slot) -> Self {
        match phase {
            Phase::Guarantees => Self::Guaranteed,
            Phase::FairShare if books.agents[agent].free.plain => Self::Fed,
            Phase::FairShare => Self::All,
        }
    }
}
