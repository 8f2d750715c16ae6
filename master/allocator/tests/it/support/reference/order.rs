//! Shares and the order of clients (contract: "Shares and order").

use std::cmp::Ordering;
use std::collections::BTreeMap;

use allotment_allocator::{Allocator, Amounts};
use allotment_types::{ResourceName, ResourceValue, Resources, Role};

use super::ratio::ReferenceRatio;
use super::sizes::measured;
use super::{ReferenceAllocator, ReferenceClient};

/// The entity that competes for a client at the point where two clients' paths in the tree diverge.
#[derive(Debug, Clone)]
pub(super) enum ReferenceSide {
    /// One of the clients of a role.
    Client(ReferenceClient),
    /// A role, or its own clients.
    Sibling(ReferenceSibling),
}

impl ReferenceSide {
    pub(super) fn covers(&self, client: &ReferenceClient) -> bool {
        match self {
            Self::Client(one) => one == client,
            Self::Sibling(sibling) => sibling.covers(client),
        }
    }
}

/// A competitor below a node of the role tree.
#[derive(Debug, Clone)]
pub(super) enum ReferenceSibling {
    /// A role with everything below it.
    Child(Role),
    /// The clients of the parent itself, `.`.
    Leaf(Role),
}

impl ReferenceSibling {
    fn covers(&self, client: &ReferenceClient) -> bool {
        match self {
            Self::Child(role) => client.1 == *role || role.is_ancestor_of(&client.1),
            Self::Leaf(role) => client.1 == *role,
        }
    }
}

/// The sort key of sibling roles, and of the clients of one role.
#[derive(Debug)]
struct ReferenceSortKey {
    share: ReferenceRatio,
    weight: u64,
    count: u64,
    name: String,
}

impl ReferenceSortKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.share
            .cmp_weighted(self.weight, other.share, other.weight)
            .then_with(|| self.count.cmp(&other.count))
            .then_with(|| self.name.cmp(&other.name))
    }
}

impl ReferenceAllocator {
    /// All clients that take offers, in the order in which an agent is offered to them.
    pub(super) fn clients_in_order(&self) -> Vec<ReferenceClient> {
        let mut order = Vec::new();
        self.walk(None, &mut order);
        order
    }

    fn walk(&self, parent: Option<&Role>, order: &mut Vec<ReferenceClient>) {
        let children = self
            .nodes
            .keys()
            .filter(|role| role.parent().as_ref() == parent);
        let mut siblings: Vec<(ReferenceSortKey, ReferenceSibling)> = children
            .map(|role| ReferenceSibling::Child(role.clone()))
            .chain(parent.map(|role| ReferenceSibling::Leaf(role.clone())))
            .map(|sibling| (self.sibling_sort_key(&sibling), sibling))
            .collect();
        siblings.sort_by(|a, b| a.0.cmp(&b.0));
        for (_, sibling) in siblings {
            match sibling {
                // A role without roles below is its clients.
                ReferenceSibling::Child(role)
                    if !self.nodes.keys().any(|r| role.is_ancestor_of(r)) =>
                {
                    self.clients_of(&role, order);
                }
                ReferenceSibling::Child(role) => self.walk(Some(&role), order),
                ReferenceSibling::Leaf(role) => self.clients_of(&role, order),
            }
        }
    }

    fn clients_of(&self, role: &Role, order: &mut Vec<ReferenceClient>) {
        let mut clients: Vec<(ReferenceSortKey, ReferenceClient)> = self
            .clients()
            .into_iter()
            .filter(|client| client.1 == *role && self.accepts_offers(client))
            .map(|client| (self.client_sort_key(&client), client))
            .collect();
        clients.sort_by(|a, b| a.0.cmp(&b.0));
        order.extend(clients.into_iter().map(|(_, client)| client));
    }

    fn sibling_sort_key(&self, sibling: &ReferenceSibling) -> ReferenceSortKey {
        let (weight, count, name) = match sibling {
            ReferenceSibling::Child(role) => {
                let (_, last) = role
                    .as_str()
                    .rsplit_once('/')
                    .unwrap_or(("", role.as_str()));
                (self.weight(role), self.nodes[role].subtree, last)
            }
            ReferenceSibling::Leaf(role) => (1000, self.nodes[role].itself, "."),
        };
        ReferenceSortKey {
            share: self.share_of(|client| sibling.covers(client)),
            weight,
            count,
            name: name.to_owned(),
        }
    }

    fn client_sort_key(&self, client: &ReferenceClient) -> ReferenceSortKey {
        ReferenceSortKey {
            share: self.share_of(|other| other == client),
            weight: 1000,
            count: self.client(client).map_or(0, |state| state.grants),
            name: client.0.as_str().to_owned(),
        }
    }

    /// The two competitors at the point where the clients' paths diverge.
    pub(super) fn sides(
        &self,
        a: &ReferenceClient,
        b: &ReferenceClient,
    ) -> (ReferenceSide, ReferenceSide) {
        if a.1 == b.1 {
            return (
                ReferenceSide::Client(a.clone()),
                ReferenceSide::Client(b.clone()),
            );
        }
        let (left, right): (Vec<Role>, Vec<Role>) = (downwards(&a.1), downwards(&b.1));
        let common = left.iter().zip(&right).take_while(|(a, b)| a == b).count();
        let side = |path: &[Role]| {
            ReferenceSide::Sibling(match path.get(common) {
                Some(role) => ReferenceSibling::Child(role.clone()),
                None => ReferenceSibling::Leaf(path[common - 1].clone()),
            })
        };
        (side(&left), side(&right))
    }

    pub(super) fn weight_of(&self, side: &ReferenceSide) -> u64 {
        match side {
            ReferenceSide::Sibling(ReferenceSibling::Child(role)) => self.weight(role),
            ReferenceSide::Client(_) | ReferenceSide::Sibling(ReferenceSibling::Leaf(_)) => 1000,
        }
    }

    pub(super) fn compare_sides(&self, a: &ReferenceSide, b: &ReferenceSide) -> Ordering {
        let standing = |side: &ReferenceSide| match side {
            ReferenceSide::Client(client) => self.client_sort_key(client),
            ReferenceSide::Sibling(sibling) => self.sibling_sort_key(sibling),
        };
        standing(a).cmp(&standing(b))
    }

    /// The share that the client's side would have with its accumulations and `more` added. The
    /// client's accumulations that are newer than the one under review are excluded.
    pub(super) fn share_with_accumulating(
        &self,
        client: &ReferenceClient,
        side: &ReferenceSide,
        more: &Amounts,
    ) -> ReferenceRatio {
        let mut held: BTreeMap<&ResourceName, u128> = BTreeMap::new();
        for agent in &self.agents {
            for (_, resources) in agent.held.iter().filter(|(client, _)| side.covers(client)) {
                add_scalars(&mut held, resources, &agent.spec.total);
            }
        }
        let reviewed = self
            .under_review
            .as_ref()
            .filter(|(_, kept)| kept.client == *client);
        let later = |at: usize, kept: &super::ReferenceAccumulation| {
            kept.client == *client && reviewed.is_some_and(|(place, _)| at >= *place)
        };
        let promised = self.accumulations.iter().enumerate();
        let promised = promised
            .filter(|(at, kept)| side.covers(&kept.client) && !later(*at, kept))
            .map(|(_, kept)| kept);
        let promised: Vec<BTreeMap<ResourceName, u128>> = promised
            .map(|kept| &kept.bundle)
            .chain([more])
            .map(measured)
            .collect();
        for (name, amount) in promised.iter().flatten() {
            *held.entry(name).or_default() += amount;
        }
        self.dominant(&held)
    }

    /// The dominant share of the allocations of the clients that `counts` selects.
    pub(super) fn share_of(&self, counts: impl Fn(&ReferenceClient) -> bool) -> ReferenceRatio {
        let mut held: BTreeMap<&ResourceName, u128> = BTreeMap::new();
        for agent in &self.agents {
            for (_, resources) in agent.held.iter().filter(|(client, _)| counts(client)) {
                add_scalars(&mut held, resources, &agent.spec.total);
            }
        }
        self.dominant(&held)
    }

    /// The largest fraction of the cluster's total, over the resources that count in shares.
    pub(super) fn dominant<N: std::borrow::Borrow<ResourceName>>(
        &self,
        held: &BTreeMap<N, u128>,
    ) -> ReferenceRatio {
        let excluded = &self.settings.common.share_excluded;
        let mut cluster: BTreeMap<&ResourceName, u128> = BTreeMap::new();
        for agent in self.agents.iter().filter(|_| !held.is_empty()) {
            add_scalars(&mut cluster, &agent.spec.total, &agent.spec.total);
        }
        let counted = held.iter().map(|(name, n)| (name.borrow(), *n));
        let counted = counted.filter(|(name, n)| *n > 0 && !excluded.contains(*name));
        let shares = counted.filter_map(|(name, numerator)| {
            let denominator = *cluster.get(name)?;
            Some(ReferenceRatio {
                numerator,
                denominator,
            })
        });
        shares.fold(ReferenceRatio::ZERO, |largest, share| {
            if share.cmp(largest).is_gt() {
                share
            } else {
                largest
            }
        })
    }
}

/// The role's path, from the top-level ancestor down to the role.
fn downwards(role: &Role) -> Vec<Role> {
    let mut path: Vec<Role> = role.path().collect();
    path.sort_by_key(|role| role.as_str().len());
    path
}

/// Adds scalars by name; copies of a shared volume count once.
fn add_scalars<'a>(
    sum: &mut BTreeMap<&'a ResourceName, u128>,
    what: &'a Resources,
    total: &Resources,
) {
    for (name, lot, value) in what.iter() {
        let ResourceValue::Scalar(amount) = value else {
            continue;
        };
        let mut amount = *amount;
        if lot.is_shared()
            && let Some(ResourceValue::Scalar(once)) = total.get(name, lot)
        {
            amount = amount.min(*once);
        }
        *sum.entry(name).or_default() += u128::from(amount.thousandths());
    }
}
