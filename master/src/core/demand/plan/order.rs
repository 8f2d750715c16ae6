//! The tree of roles and frameworks, with planned units counted as allocated. The allocation module's
//! share policy ranks its nodes.

use std::collections::BTreeMap;

use allotment_allocator::{
    Allocator, Contender, ContenderId, DominantShare, ServiceRank, SharePolicy,
};
use allotment_types::share::ShareRatio;
use allotment_types::{FrameworkId, ResourceName, Resources, Role};

/// Shares are integers in this unit where they enter other arithmetic.
pub(super) const SHARE_SCALE: u128 = 1_000_000_000;
/// The node above all roles.
pub(super) const ROOT: usize = 0;
const WEIGHT_DEFAULT: u64 = 1000;

#[derive(Debug)]
pub(super) struct ShareNode {
    id: ContenderId,
    pub(super) parent: usize,
    pub(super) weight: u64,
    /// The allocation of its subtree.
    pub(super) held: Vec<u128>,
}

/// All lists of amounts are in thousandths, in the order of `names`.
#[derive(Debug)]
pub(in crate::internal::core::demand) struct PlannerShares<'a> {
    allocator: &'a dyn Allocator,
    policy: &'a dyn SharePolicy,
    /// The resources that count in shares.
    names: Vec<ResourceName>,
    pub(super) total: Vec<u128>,
    pub(super) nodes: Vec<ShareNode>,
    inner_nodes: BTreeMap<ContenderId, usize>,
    leaves: BTreeMap<(&'a FrameworkId, &'a Role), usize>,
}

impl<'a> PlannerShares<'a> {
    pub(in crate::internal::core::demand) fn new(
        total: &Resources,
        allocator: &'a dyn Allocator,
    ) -> Self {
        let mut names: Vec<ResourceName> = total.scalars().map(|(name, _)| name.clone()).collect();
        names.dedup();
        let mut shares = Self {
            allocator,
            policy: allocator.share_policy().unwrap_or(&DominantShare),
            names,
            total: Vec::new(),
            nodes: Vec::new(),
            inner_nodes: BTreeMap::new(),
            leaves: BTreeMap::new(),
        };
        shares.total = shares.amounts(total).collect();
        shares.push(ContenderId::Role(Role::star()), ROOT);
        shares
    }

    fn push(&mut self, id: ContenderId, parent: usize) -> usize {
        let weight = match &id {
            ContenderId::Role(role) => self.allocator.weight(role).max(1),
            _ => WEIGHT_DEFAULT,
        };
        let held = vec![0; self.names.len()];
        self.nodes.push(ShareNode {
            id,
            parent,
            weight,
            held,
        });
        self.nodes.len() - 1
    }

    /// Finds or creates the node of a framework in a role.
    pub(super) fn leaf(&mut self, framework: &'a FrameworkId, role: &'a Role) -> usize {
        if let Some(leaf) = self.leaves.get(&(framework, role)) {
            return *leaf;
        }
        let mut parent = ROOT;
        for id in
            (role.path().map(ContenderId::Role)).chain([ContenderId::OwnFrameworks(role.clone())])
        {
            parent = match self.inner_nodes.get(&id) {
                Some(node) => *node,
                None => {
                    self.inner_nodes.insert(id.clone(), self.nodes.len());
                    self.push(id, parent)
                }
            };
        }
        let leaf = self.push(
            ContenderId::Framework(role.clone(), framework.clone()),
            parent,
        );
        self.leaves.insert((framework, role), leaf);
        leaf
    }

    pub(in crate::internal::core::demand) fn add(
        &mut self,
        framework: &'a FrameworkId,
        role: &'a Role,
        resources: &Resources,
    ) {
        let amounts: Vec<u128> = self.amounts(resources).collect();
        let mut next = Some(self.leaf(framework, role));
        while let Some(at) = next {
            let node = &mut self.nodes[at];
            (node.held.iter_mut().zip(&amounts)).for_each(|(held, more)| *held += more);
            next = (at != ROOT).then_some(node.parent);
        }
    }

    pub(super) fn amounts(&self, resources: &Resources) -> impl Iterator<Item = u128> {
        (self.names.iter()).map(|name| resources.scalar(name).thousandths().into())
    }

    pub(super) fn share_of(&self, amounts: impl Iterator<Item = u128>, weight: u64) -> ShareRatio {
        ShareRatio::dominant(amounts.zip(self.total.iter().copied()), weight)
    }

    /// The index of the dominant resource of these amounts, and their share of it.
    pub(super) fn dominant_resource(
        &self,
        amounts: impl Iterator<Item = u128>,
    ) -> (usize, ShareRatio) {
        let parts = amounts.zip(self.total.iter().copied());
        let shares = parts
            .map(|part| ShareRatio::dominant([part], 1))
            .enumerate();
        (shares.min_by_key(|(_, share)| std::cmp::Reverse(*share))).unwrap_or((0, ShareRatio::ZERO))
    }

    /// The dominant share of these resources, in units of [`SHARE_SCALE`].
    pub(super) fn dominant(&self, resources: &Resources) -> u128 {
        scaled(self.share_of(self.amounts(resources), 1))
    }

    /// The rank of a node if it had these amounts and this weighted share.
    pub(super) fn rank(&self, at: usize, amounts: &[u128], share: ShareRatio) -> ServiceRank {
        let node = &self.nodes[at];
        let fraction_of = |name: &ResourceName| {
            let index = self.names.iter().position(|known| known == name);
            ShareRatio::dominant(index.map(|at| (amounts[at], self.total[at])), 1).as_f64()
        };
        (self.policy).rank(&Contender::new(
            &|| node.id.clone(),
            node.weight,
            share,
            &fraction_of,
        ))
    }

    /// The nodes of a framework in a role, from the top down.
    fn path(&self, framework: &'a FrameworkId, role: &'a Role) -> Vec<usize> {
        let leaf = self.leaves.get(&(framework, role)).copied();
        let upwards = std::iter::successors(leaf, |at| Some(self.nodes[*at].parent));
        let mut path: Vec<usize> = upwards.take_while(|at| *at != ROOT).collect();
        path.reverse();
        path
    }

    /// The position of a framework in a role in the allocation module's order, which sums the
    /// allocations below a role. Lower positions come first.
    pub(super) fn position(&self, framework: &'a FrameworkId, role: &'a Role) -> Vec<ServiceRank> {
        self.position_with(framework, role, &Resources::EMPTY)
    }

    /// The position that it would have with `more`.
    pub(super) fn position_with(
        &self,
        framework: &'a FrameworkId,
        role: &'a Role,
        more: &Resources,
    ) -> Vec<ServiceRank> {
        let ranks = self.path(framework, role).into_iter().map(|at| {
            let node = &self.nodes[at];
            let sums = self
                .amounts(more)
                .zip(&node.held)
                .map(|(more, held)| more + held);
            let sums: Vec<u128> = sums.collect();
            self.rank(at, &sums, self.share_of(sums.iter().copied(), node.weight))
        });
        ranks.collect()
    }

    /// The shares and weights on the path of a role.
    pub(super) fn standing(&self, framework: &'a FrameworkId, role: &'a Role) -> RoleStanding {
        let levels = self.path(framework, role).into_iter().filter_map(|at| {
            let node = &self.nodes[at];
            let ContenderId::Role(role) = &node.id else {
                return None;
            };
            Some(RoleLevel {
                share: scaled(self.share_of(node.held.iter().copied(), 1)),
                weight: node.weight.into(),
                role: role.clone(),
            })
        });
        RoleStanding(levels.collect())
    }
}

const fn scaled(share: ShareRatio) -> u128 {
    let (amount, total) = share.unweighted();
    amount * SHARE_SCALE / total
}

/// A role's ancestors and the role itself, from the top down.
#[derive(Debug)]
pub(super) struct RoleStanding(Vec<RoleLevel>);

#[derive(Debug)]
struct RoleLevel {
    role: Role,
    share: u128,
    weight: u128,
}

impl RoleStanding {
    /// The role on this path, and the weight it needs, to stay ahead of `rival` while a unit with
    /// the dominant share `moved` moves between them.
    ///
    /// `None` if it already does, or if no weight would be enough.
    pub(super) fn weight_to_pass(&self, rival: &Self, moved: u128) -> Option<(&Role, u128)> {
        let mut levels = self.0.iter().zip(&rival.0);
        let (own, other) = levels.find(|(own, other)| own.role != other.role)?;
        let needed = (own.share * other.weight).checked_div(other.share.saturating_sub(moved))?;
        (needed >= own.weight && own.role.as_str() != "*").then_some((&own.role, needed / 1000 + 1))
    }
}
