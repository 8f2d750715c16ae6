//! Hierarchical weighted dominant shares, with planned units counted as allocated.

use std::collections::BTreeMap;

use allotment_types::{FrameworkId, Resources, Role};

/// Shares are integers in this unit, so that they sort.
pub(super) const SHARE_SCALE: u128 = 1_000_000_000;

#[derive(Debug, Clone)]
pub(in crate::core::demand) struct PlannerShares<'a> {
    /// The resources that count in shares.
    total: Resources,
    weights: &'a BTreeMap<Role, u64>,
    subtrees: BTreeMap<Role, Resources>,
    /// The combined allocations of each role's own frameworks.
    leaves: BTreeMap<&'a Role, Resources>,
    /// The allocations of each framework in each role.
    clients: BTreeMap<(&'a FrameworkId, &'a Role), Resources>,
}

impl<'a> PlannerShares<'a> {
    pub(in crate::core::demand) fn new(total: Resources, weights: &'a BTreeMap<Role, u64>) -> Self {
        Self {
            total,
            weights,
            subtrees: BTreeMap::new(),
            leaves: BTreeMap::new(),
            clients: BTreeMap::new(),
        }
    }

    pub(in crate::core::demand) fn add(
        &mut self,
        framework: &'a FrameworkId,
        role: &'a Role,
        amounts: &Resources,
    ) {
        for node in role.path() {
            self.subtrees.entry(node).or_default().add(amounts);
        }
        self.leaves.entry(role).or_default().add(amounts);
        self.clients
            .entry((framework, role))
            .or_default()
            .add(amounts);
    }

    /// The dominant share of these amounts.
    pub(super) fn dominant(&self, amounts: &Resources) -> u128 {
        let shares = self.total.scalars().filter_map(|(name, all)| {
            (u128::from(amounts.scalar(name).thousandths()) * SHARE_SCALE)
                .checked_div(all.thousandths().into())
        });
        shares.max().unwrap_or(0)
    }

    fn share(&self, held: Option<&Resources>) -> u128 {
        held.map_or(0, |held| self.dominant(held))
    }

    fn weight(&self, role: &Role) -> u128 {
        self.weights
            .get(role)
            .map_or(1000, |weight| (*weight).max(1).into())
    }

    /// The position of a framework in a role; lower positions are served first.
    pub(super) fn position(&self, framework: &'a FrameworkId, role: &'a Role) -> Vec<u128> {
        self.position_with(framework, role, &Resources::EMPTY)
    }

    /// The position that it would have with `more`.
    pub(super) fn position_with(
        &self,
        framework: &'a FrameworkId,
        role: &'a Role,
        more: &Resources,
    ) -> Vec<u128> {
        let share =
            |held: Option<&Resources>| self.dominant(&held.unwrap_or(&Resources::EMPTY).plus(more));
        let nodes = role
            .path()
            .map(|node| share(self.subtrees.get(&node)) * 1000 / self.weight(&node));
        nodes
            .chain([
                share(self.leaves.get(role)),
                share(self.clients.get(&(framework, role))),
            ])
            .collect()
    }

    /// The shares and weights on the path of a role.
    pub(super) fn standing(&self, role: &Role) -> RoleStanding {
        let levels = role.path().map(|node| RoleLevel {
            share: self.share(self.subtrees.get(&node)),
            weight: self.weight(&node),
            role: node,
        });
        RoleStanding(levels.collect())
    }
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
