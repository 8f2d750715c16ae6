//! The role tree, with each role's allocations, grant counts and accumulations, and the order among
//! siblings.
//!
//! A node's sums cover its whole subtree. Below a node, its child roles compete with the *virtual
//! leaf*, which represents the role's own clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_types::Role;

use super::order::{
    ChildFilter, ChildPosition, LEAF, LEAF_RANK, RoleChildren, ServiceLevel, SiblingKey,
    SortedKeys, name,
};
use super::quota::NodeQuota;
use super::ranking::Ranker;
use super::ranks::{NameRank, rank_between, spread_ranks};
use super::slab::{Slab, SlabSlot};
use super::sums::{ResourceKind, ScalarSums, Scalars};
use crate::ContenderId;

/// The default weight of a role, in thousandths.
pub(crate) const WEIGHT_DEFAULT: u64 = 1000;

/// The node above all roles.
pub(crate) const ROOT: SlabSlot = 0;

/// A client's minimum request: an offer must contain all amounts of at least one list. With no
/// lists, any offer qualifies.
pub(crate) type MinimumRequest = Arc<Vec<Vec<(ResourceKind, u128)>>>;

/// A role.
#[derive(Debug, Default)]
pub(crate) struct RoleNode {
    /// `None`: the root.
    pub(crate) role: Option<Role>,
    /// The rank of its name among its siblings.
    rank: NameRank,
    pub(crate) parent: SlabSlot,
    pub(super) depth: u32,
    /// References from clients, a weight, a quota and child roles that have any of these. The grant
    /// counts are reset when this reaches zero.
    refs: u32,
    /// References from reservations and child roles, which only keep the node alive.
    structural_refs: u32,
    weight: Option<u64>,
    pub(super) quota: Option<Box<NodeQuota>>,
    /// Held in the subtree.
    pub(crate) held: ScalarSums,
    /// Held by clients of the role itself.
    pub(super) own_held: ScalarSums,
    /// The total size of the subtree's accumulations.
    pub(super) accumulating: ScalarSums,
    /// The total size of the accumulations of the role's own clients.
    pub(super) own_accumulating: ScalarSums,
    /// The amounts that count against quotas.
    pub(crate) consumed: ScalarSums,
    /// The unsatisfied guarantees of this node or its descendants.
    pub(super) unmet: ScalarSums,
    /// The sum of the children's needs.
    pub(super) unmet_below: ScalarSums,
    /// Grants in the subtree.
    n_grants: u64,
    /// Grants to clients of the role itself.
    own_grants: u64,
    /// The role's own active clients.
    clients: SortedKeys,
    /// The number of the role's own active clients.
    n_own_active_clients: u32,
    /// The number of active clients in the subtree.
    n_active_clients: u32,
    /// The minimum requests of the subtree's active clients, each with its number of clients.
    appetites: BTreeMap<MinimumRequest, u32>,
    children: RoleChildren,
    position: Option<ChildPosition>,
    leaf_position: Option<ChildPosition>,
    /// Whether limits reduced or prevented an offer to a client in the subtree.
    pub(super) limit_applied: bool,
}

impl RoleNode {
    /// Its role. The root has none, and never competes.
    pub(super) fn path(&self) -> Role {
        self.role.clone().unwrap_or_else(Role::star)
    }

    pub(crate) fn weight(&self) -> u64 {
        self.weight.unwrap_or(WEIGHT_DEFAULT)
    }

    /// The number of active clients in the subtree.
    pub(crate) const fn n_active_clients(&self) -> u32 {
        self.n_active_clients
    }

    /// The distinct minimum requests of the subtree's active clients.
    pub(crate) fn minimum_requests(&self) -> impl Iterator<Item = &MinimumRequest> {
        self.appetites.keys()
    }

    /// Whether a guarantee in the subtree is unsatisfied, and whether its limits leave too little
    /// for any offer of plain resources.
    fn flags(&self) -> (bool, bool) {
        let has_unmet_guarantee = self.is_unsatisfied() || self.children.any_unmet_guarantee();
        let at_limit = self.is_at_limit() || !self.children.any_below_limit();
        (has_unmet_guarantee, at_limit)
    }

    /// The subtree's current share and grant count.
    fn service_level(&self, ranker: &Ranker<'_>) -> ServiceLevel {
        ServiceLevel {
            rank: ranker.rank(
                &|| ContenderId::Role(self.path()),
                &self.held,
                self.weight(),
            ),
            count: self.n_grants,
        }
    }

    /// The current share and grant count of the role's own clients.
    pub(crate) fn leaf_service_level(&self, ranker: &Ranker<'_>) -> ServiceLevel {
        ServiceLevel {
            rank: ranker.rank(
                &|| ContenderId::OwnFrameworks(self.path()),
                &self.own_held,
                WEIGHT_DEFAULT,
            ),
            count: self.own_grants,
        }
    }

    /// The node's current sort key among its siblings.
    pub(crate) fn sort_key(&self, ranker: &Ranker<'_>) -> (ServiceLevel, &str) {
        (
            self.service_level(ranker),
            self.role.as_ref().map_or("", name),
        )
    }
}

/// The rank bit that places a role before or after the virtual leaf.
fn leaf_side_bit(role: &Role) -> NameRank {
    if name(role) < LEAF { 0 } else { LEAF_RANK }
}

/// A competitor below a role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RoleBranch {
    /// The clients of the role itself.
    Leaf,
    Role(SlabSlot),
}

/// Whether a walk continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WalkControl {
    Next,
    Stop,
}

/// The tree of all roles in use.
#[derive(Debug)]
pub(crate) struct RoleTree {
    pub(super) nodes: Slab<RoleNode>,
    by_role: BTreeMap<Role, SlabSlot>,
    /// Whether a role got no distinct rank because there was no gap between its neighbours.
    pub(crate) needs_reranking: bool,
    /// How many roles have a guarantee, or a limit.
    pub(super) n_guaranteed: usize,
    pub(super) n_limited: usize,
    /// The roles whose limits have more room than when they last reduced an offer.
    pub(super) relaxed_limits: Vec<SlabSlot>,
    /// Whether the unsatisfied part of some guarantee has grown.
    pub(super) unmet_guarantee_grew: bool,
    /// A counter of the changes that affect quotas.
    pub(super) quota_changes: u64,
}

impl Default for RoleTree {
    fn default() -> Self {
        let mut nodes = Slab::default();
        nodes.insert(RoleNode::default());
        Self {
            nodes,
            by_role: BTreeMap::new(),
            needs_reranking: false,
            n_guaranteed: 0,
            n_limited: 0,
            relaxed_limits: Vec::new(),
            unmet_guarantee_grew: false,
            quota_changes: 0,
        }
    }
}

/// Adding and removing nodes.
impl RoleTree {
    pub(crate) fn find(&self, role: &Role) -> Option<SlabSlot> {
        self.by_role.get(role).copied()
    }

    pub(crate) fn node(&self, slot: SlabSlot) -> &RoleNode {
        &self.nodes[slot]
    }

    /// Finds or creates the node of a role and its ancestors. The caller must add a reference or
    /// remove it again.
    pub(crate) fn ensure(&mut self, role: &Role) -> SlabSlot {
        if let Some(slot) = self.find(role) {
            return slot;
        }
        let parent = role.parent().map_or(ROOT, |parent| self.ensure(&parent));
        let rank = self.rank(role);
        let slot = self.nodes.insert(RoleNode {
            role: Some(role.clone()),
            rank,
            parent,
            depth: self.nodes[parent].depth + 1,
            ..RoleNode::default()
        });
        self.nodes[parent].structural_refs += 1;
        self.by_role.insert(role.clone(), slot);
        slot
    }

    /// Chooses a rank for a new role. Siblings are ordered by path.
    fn rank(&mut self, role: &Role) -> NameRank {
        let path = |slot: &SlabSlot| self.nodes[*slot].rank & !LEAF_RANK;
        let below = self.by_role.range(..role).next_back();
        let above = self.by_role.range(role..).next();
        let (below, above) = (below.map(|(_, at)| path(at)), above.map(|(_, at)| path(at)));
        let rank = rank_between(below, above);
        self.needs_reranking |= rank.is_none();
        rank.unwrap_or_default() | leaf_side_bit(role)
    }

    /// Reassigns all ranks if they ran out of gaps. The order is then invalid until the next
    /// [`Self::rebuild`].
    pub(crate) fn rerank_if_needed(&mut self) {
        if !std::mem::take(&mut self.needs_reranking) {
            return;
        }
        for ((role, slot), rank) in self.by_role.iter().zip(spread_ranks(self.by_role.len())) {
            self.nodes[*slot].rank = rank | leaf_side_bit(role);
        }
    }

    /// The node and its ancestors, up to the root.
    pub(crate) fn path(&self, slot: SlabSlot) -> impl Iterator<Item = SlabSlot> + '_ {
        std::iter::successors(Some(slot), |slot| {
            (*slot != ROOT).then(|| self.nodes[*slot].parent)
        })
    }

    /// Adds a reference from a client, weight or quota.
    pub(crate) fn add_ref(&mut self, slot: SlabSlot) {
        let mut slot = slot;
        loop {
            let node = &mut self.nodes[slot];
            node.refs += 1;
            if node.refs > 1 || slot == ROOT {
                return;
            }
            slot = node.parent;
        }
    }

    /// Drops a reference from a client, weight or quota. The caller must reposition the node and
    /// remove it if unused.
    pub(crate) fn drop_ref(&mut self, slot: SlabSlot) {
        let mut at = slot;
        loop {
            let node = &mut self.nodes[at];
            node.refs -= 1;
            if node.refs > 0 || at == ROOT {
                return;
            }
            node.n_grants = 0;
            node.own_grants = 0;
            at = node.parent;
        }
    }

    /// Adds or removes a reservation for the role.
    pub(crate) fn update_reservation(&mut self, role: &Role, amounts: &Scalars, add: bool) {
        let slot = self.ensure(role);
        if add {
            self.nodes[slot].structural_refs += 1;
        } else {
            self.nodes[slot].structural_refs -= 1;
        }
        self.update_consumption(slot, amounts, add);
        self.remove_if_unused(slot);
    }

    /// Removes the node and then its ancestors, as long as they are unreferenced.
    pub(crate) fn remove_if_unused(&mut self, slot: SlabSlot) {
        let mut slot = slot;
        while slot != ROOT && self.nodes[slot].refs == 0 && self.nodes[slot].structural_refs == 0 {
            let Some(node) = self.nodes.remove(slot) else {
                return;
            };
            if let Some(role) = &node.role {
                self.by_role.remove(role);
            }
            slot = node.parent;
            self.nodes[slot].structural_refs -= 1;
        }
    }

    /// Sets the weight; the default value removes it. The caller must reposition the node and
    /// remove it if unused.
    pub(crate) fn set_weight(&mut self, role: &Role, weight: u64) -> SlabSlot {
        let slot = self.ensure(role);
        let weight = (weight != WEIGHT_DEFAULT).then_some(weight.max(1));
        let old = std::mem::replace(&mut self.nodes[slot].weight, weight);
        match (old.is_some(), weight.is_some()) {
            (false, true) => self.add_ref(slot),
            (true, false) => self.drop_ref(slot),
            _ => {}
        }
        slot
    }
}

/// Allocation sums, and the order derived from them.
impl RoleTree {
    /// Adds to or subtracts from the allocations of a client of the role.
    pub(crate) fn update_held(&mut self, slot: SlabSlot, scalars: &Scalars, add: bool) {
        let change = if add {
            ScalarSums::add
        } else {
            ScalarSums::subtract
        };
        change(&mut self.nodes[slot].own_held, scalars);
        let mut at = slot;
        while at != ROOT {
            let node = &mut self.nodes[at];
            change(&mut node.held, scalars);
            at = node.parent;
        }
    }

    /// Adds to or subtracts from the accumulations of a client of the role.
    pub(crate) fn update_accumulating(&mut self, slot: SlabSlot, scalars: &Scalars, add: bool) {
        let change = if add {
            ScalarSums::add
        } else {
            ScalarSums::subtract
        };
        change(&mut self.nodes[slot].own_accumulating, scalars);
        change(&mut self.nodes[ROOT].accumulating, scalars);
        let mut at = slot;
        while at != ROOT {
            let node = &mut self.nodes[at];
            change(&mut node.accumulating, scalars);
            at = node.parent;
        }
    }

    /// Counts a grant to a client of the role.
    pub(crate) fn count_grant(&mut self, slot: SlabSlot) {
        self.nodes[slot].own_grants += 1;
        let mut at = slot;
        while at != ROOT {
            let node = &mut self.nodes[at];
            node.n_grants += 1;
            at = node.parent;
        }
    }

    /// Inserts, removes or moves a client among the role's active clients.
    pub(crate) fn replace_client(
        &mut self,
        slot: SlabSlot,
        old: Option<&SiblingKey>,
        new: Option<&SiblingKey>,
        sorted: bool,
    ) {
        let (was_active, is_active) = (old.is_some(), new.is_some());
        if sorted {
            let clients = &mut self.nodes[slot].clients;
            if let Some(old) = old {
                clients.remove(old);
            }
            if let Some(new) = new {
                clients.insert(*new);
            }
        }
        if was_active != is_active {
            let count = |n: &mut u32| if is_active { *n += 1 } else { *n -= 1 };
            count(&mut self.nodes[slot].n_own_active_clients);
            let mut at = slot;
            loop {
                let node = &mut self.nodes[at];
                count(&mut node.n_active_clients);
                if at == ROOT {
                    return;
                }
                at = node.parent;
            }
        }
    }

    /// Adds or removes the minimum request of an active client in the role.
    pub(crate) fn update_minimum_request(
        &mut self,
        slot: SlabSlot,
        minimum: &MinimumRequest,
        add: bool,
    ) {
        let mut at = slot;
        loop {
            let node = &mut self.nodes[at];
            if add {
                *node.appetites.entry(Arc::clone(minimum)).or_default() += 1;
            } else if let Some(n) = node.appetites.get_mut(minimum) {
                *n -= 1;
                if *n == 0 {
                    node.appetites.remove(minimum);
                }
            }
            if at == ROOT {
                return;
            }
            at = node.parent;
        }
    }

    /// Updates the position of the role and its ancestors.
    pub(crate) fn reposition_path(&mut self, slot: SlabSlot, ranker: &Ranker<'_>) {
        if slot == ROOT {
            return;
        }
        self.reposition_leaf(slot, ranker);
        let mut at = slot;
        while at != ROOT {
            self.reposition_node(at, ranker);
            at = self.nodes[at].parent;
        }
    }

    fn reposition_leaf(&mut self, slot: SlabSlot, ranker: &Ranker<'_>) {
        let node = &self.nodes[slot];
        let (was_active, is_active) = (node.leaf_position.is_some(), node.n_own_active_clients > 0);
        if was_active == is_active && (!is_active || node.children.only_child().is_some()) {
            return;
        }
        if is_active && !was_active {
            self.refresh_only_child(slot, ranker);
        }
        self.replace_leaf(slot, ranker);
    }

    fn replace_leaf(&mut self, slot: SlabSlot, ranker: &Ranker<'_>) {
        let leaf = self.compute_leaf_position(slot, ranker);
        let node = &mut self.nodes[slot];
        node.children
            .replace(node.leaf_position.as_ref(), leaf.as_ref());
        node.leaf_position = leaf;
    }

    fn reposition_node(&mut self, slot: SlabSlot, ranker: &Ranker<'_>) {
        let node = &self.nodes[slot];
        let parent = node.parent;
        let is_active = node.n_active_clients > 0;
        match &node.position {
            None if !is_active => return,
            None => self.refresh_only_child(parent, ranker),
            Some(position) => {
                let alone = self.nodes[parent].children.only_child().is_some();
                if is_active
                    && alone
                    && (position.has_unmet_guarantee, position.at_limit) == node.flags()
                {
                    return;
                }
            }
        }
        self.replace_node(slot, ranker);
    }

    fn replace_node(&mut self, slot: SlabSlot, ranker: &Ranker<'_>) {
        let new = self.compute_position(slot, ranker);
        let old = std::mem::replace(&mut self.nodes[slot].position, new);
        let parent = self.nodes[slot].parent;
        let siblings = &mut self.nodes[parent].children;
        siblings.replace(old.as_ref(), new.as_ref());
    }

    /// Updates an only child's position before it gets a sibling. The position is not maintained
    /// while it is alone.
    fn refresh_only_child(&mut self, parent: SlabSlot, ranker: &Ranker<'_>) {
        let only_child = self.nodes[parent].children.only_child();
        match only_child.map(|key| (key.is_leaf(), key.slot)) {
            Some((true, _)) => self.replace_leaf(parent, ranker),
            Some((false, slot)) => self.replace_node(slot, ranker),
            None => {}
        }
    }

    /// The role's own active client, if there is exactly one.
    pub(crate) fn only_client(&self, slot: SlabSlot) -> Option<SlabSlot> {
        self.nodes[slot].clients.only().map(|key| key.slot)
    }

    fn compute_leaf_position(&self, slot: SlabSlot, ranker: &Ranker<'_>) -> Option<ChildPosition> {
        let node = &self.nodes[slot];
        (node.n_own_active_clients > 0).then(|| ChildPosition {
            key: SiblingKey {
                service_level: node.leaf_service_level(ranker),
                rank: LEAF_RANK,
                slot,
            },
            // If the role's own guarantee is unsatisfied, its whole subtree is walked anyway.
            has_unmet_guarantee: false,
            at_limit: false,
        })
    }

    fn compute_position(&self, slot: SlabSlot, ranker: &Ranker<'_>) -> Option<ChildPosition> {
        let node = &self.nodes[slot];
        if node.n_active_clients == 0 {
            return None;
        }
        let (has_unmet_guarantee, at_limit) = node.flags();
        Some(ChildPosition {
            key: SiblingKey {
                service_level: node.service_level(ranker),
                rank: node.rank,
                slot,
            },
            has_unmet_guarantee,
            at_limit,
        })
    }

    /// Whether limits kept plain resources from every active client in the subtree when its
    /// position was last updated.
    pub(super) fn was_at_limit(&self, slot: SlabSlot) -> bool {
        let position = self.nodes[slot].position.as_ref();
        position.is_some_and(|position| position.at_limit)
    }

    /// Rebuilds the whole order. `clients` holds the keys of all active clients, by role.
    pub(crate) fn rebuild(
        &mut self,
        mut clients: BTreeMap<SlabSlot, Vec<SiblingKey>>,
        ranker: &Ranker<'_>,
    ) {
        let mut by_depth: Vec<(u32, SlabSlot)> = self
            .nodes
            .iter()
            .map(|(slot, node)| (node.depth, slot))
            .collect();
        by_depth.sort_unstable();
        let mut positions: BTreeMap<SlabSlot, Vec<ChildPosition>> = BTreeMap::new();
        for (_, slot) in by_depth.into_iter().rev() {
            let mut below = positions.remove(&slot).unwrap_or_default();
            let leaf = if slot == ROOT {
                None
            } else {
                self.compute_leaf_position(slot, ranker)
            };
            below.extend(leaf);
            let node = &mut self.nodes[slot];
            node.clients.fill(clients.remove(&slot).unwrap_or_default());
            node.leaf_position = leaf;
            node.children.fill(&below);
            if slot == ROOT {
                continue;
            }
            let position = self.compute_position(slot, ranker);
            let node = &mut self.nodes[slot];
            node.position = position;
            if let Some(position) = position {
                positions.entry(node.parent).or_default().push(position);
            }
        }
    }

    /// Visits the active clients in order.
    pub(crate) fn walk(
        &self,
        filter: ChildFilter,
        visit: &mut impl FnMut(SlabSlot, SlabSlot) -> WalkControl,
    ) {
        self.walk_below(ROOT, filter, visit);
    }

    fn walk_below(
        &self,
        slot: SlabSlot,
        filter: ChildFilter,
        visit: &mut impl FnMut(SlabSlot, SlabSlot) -> WalkControl,
    ) -> bool {
        let node = &self.nodes[slot];
        let filter = if filter == ChildFilter::UnmetGuarantee && node.is_unsatisfied() {
            ChildFilter::All
        } else {
            filter
        };
        for key in node.children.filtered(filter) {
            if !key.is_leaf() {
                if self.walk_below(key.slot, filter, visit) {
                    return true;
                }
                continue;
            }
            for client in node.clients.iter() {
                if visit(client.slot, slot) == WalkControl::Stop {
                    return true;
                }
            }
        }
        false
    }

    /// The weighted competitors below a role, and the filter to apply further down.
    pub(crate) fn branches(
        &self,
        slot: SlabSlot,
        filter: ChildFilter,
    ) -> (ChildFilter, Vec<(RoleBranch, u64)>) {
        let node = &self.nodes[slot];
        let filter = if filter == ChildFilter::UnmetGuarantee && node.is_unsatisfied() {
            ChildFilter::All
        } else {
            filter
        };
        let branches = node.children.filtered(filter).map(|key| {
            if key.is_leaf() {
                (RoleBranch::Leaf, WEIGHT_DEFAULT)
            } else {
                (RoleBranch::Role(key.slot), self.nodes[key.slot].weight())
            }
        });
        (filter, branches.collect())
    }

    /// The role's own active clients, in order.
    pub(crate) fn clients_in(&self, slot: SlabSlot) -> impl Iterator<Item = SlabSlot> + '_ {
        self.nodes[slot].clients.iter().map(|key| key.slot)
    }

    /// The active clients of a subtree, in order.
    pub(crate) fn active_clients_below(&self, slot: SlabSlot) -> Vec<SlabSlot> {
        let mut clients = Vec::new();
        self.walk_below(slot, ChildFilter::All, &mut |client, _| {
            clients.push(client);
            WalkControl::Next
        });
        clients
    }
}
