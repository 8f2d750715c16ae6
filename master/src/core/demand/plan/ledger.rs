//! Quota arithmetic on a hypothetical state of the cluster.

use std::collections::BTreeMap;

use allotment_allocator::Quota;
use allotment_types::{Fixed, ResourceName, Resources, Role};

use crate::internal::core::demand::is_within;

/// Why a quota keeps a unit from starting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::internal::core::demand) enum QuotaBlock {
    /// With the unit, `role` would consume `needed`, which exceeds its limit.
    Limit { role: Role, needed: Resources },
    /// The cluster is `short` of `name` after the unused guarantees, such as that of `role`.
    Guarantees {
        role: Role,
        name: ResourceName,
        short: Fixed,
    },
}

/// Consumption of unreserved resources.
#[derive(Debug, Clone)]
pub(in crate::internal::core::demand) struct QuotaLedger<'a> {
    pub(in crate::internal::core::demand) quotas: &'a BTreeMap<Role, Quota>,
    /// The consumption of each role with a quota, including its descendants.
    used: BTreeMap<Role, Resources>,
    /// The quota and consumption of each role that is below its guarantee of some resource.
    unmet: BTreeMap<&'a Role, (&'a Quota, Resources)>,
    /// `free` less `promised` is available. Promises may exceed what is free.
    pub(in crate::internal::core::demand) free: Resources,
    promised: Resources,
    /// The sum of all guarantees. No headroom is larger.
    guaranteed: Resources,
}

impl<'a> QuotaLedger<'a> {
    /// A ledger with nothing free.
    pub(in crate::internal::core::demand) fn new(
        quotas: &'a BTreeMap<Role, Quota>,
        consumed: impl Fn(&Role) -> Resources,
    ) -> Self {
        let used: BTreeMap<Role, Resources> = quotas
            .keys()
            .map(|role| (role.clone(), consumed(role)))
            .collect();
        let unmet = quotas.iter().zip(used.values());
        let unmet = unmet
            .filter(|((_, quota), used)| is_unmet(quota, used))
            .map(|((role, quota), used)| (role, (quota, used.clone())));
        let mut guaranteed = Resources::EMPTY;
        for (name, amount) in quotas.values().flat_map(|quota| &quota.guarantees) {
            guaranteed.add(&Resources::EMPTY.with_scalar(name.clone(), *amount));
        }
        Self {
            quotas,
            unmet: unmet.collect(),
            used,
            free: Resources::EMPTY,
            promised: Resources::EMPTY,
            guaranteed,
        }
    }

    pub(super) fn n_unmet(&self) -> usize {
        self.unmet.len()
    }

    pub(in crate::internal::core::demand) fn charge(&mut self, role: &Role, amounts: &Resources) {
        self.promised.add(amounts);
        self.change_used(role, amounts, Resources::add);
    }

    pub(super) fn release(&mut self, role: &Role, amounts: &Resources) {
        self.free.add(amounts);
        self.change_used(role, amounts, Resources::subtract);
    }

    pub(in crate::internal::core::demand) fn change_used(
        &mut self,
        role: &Role,
        amounts: &Resources,
        change: fn(&mut Resources, &Resources),
    ) {
        if self.used.is_empty() {
            return;
        }
        for node in role.path() {
            if let Some(used) = self.used.get_mut(&node)
                && let Some((node, quota)) = self.quotas.get_key_value(&node)
            {
                change(used, amounts);
                if is_unmet(quota, used) {
                    self.unmet.insert(node, (quota, used.clone()));
                } else {
                    self.unmet.remove(node);
                }
            }
        }
    }

    /// The roles with a quota from the top down to `role`.
    pub(in crate::internal::core::demand) fn path(
        &self,
        role: &Role,
    ) -> impl Iterator<Item = (Role, &Quota, &Resources)> {
        role.path()
            .filter_map(|node| Some((node.clone(), self.quotas.get(&node)?, self.used.get(&node)?)))
    }

    /// Whether the role, or one above it, has an unused guarantee.
    pub(super) fn is_below_guarantee(&self, role: &Role) -> bool {
        self.path(role).any(|(_, quota, used)| {
            !quota.guarantees.is_empty()
                && quota
                    .guarantees
                    .iter()
                    .all(|(name, amount)| used.scalar(name) < *amount)
        })
    }

    /// The deepest role whose guarantee covers `charge`, once `credit` has been released.
    pub(super) fn covering(
        &self,
        role: &Role,
        charge: &Resources,
        credit: &Resources,
    ) -> Option<Role> {
        let covering = self
            .path(role)
            .filter(|(_, quota, used)| covers(quota, &used.minus(credit).plus(charge), charge));
        covering.map(|(node, ..)| node).max()
    }

    pub(super) fn check_limits(&self, role: &Role, charge: &Resources) -> Result<(), QuotaBlock> {
        for (role, quota, used) in self.path(role) {
            let needed = used.plus(charge);
            if charge.scalars().any(|(name, _)| {
                quota
                    .limits
                    .get(name)
                    .is_some_and(|limit| needed.scalar(name) > *limit)
            }) {
                return Err(QuotaBlock::Limit { role, needed });
            }
        }
        Ok(())
    }

    /// Checks that the unit leaves enough for the guarantees that `counts` selects.
    pub(in crate::internal::core::demand) fn check_headroom(
        &self,
        role: &Role,
        charge: &Resources,
        credit: &Resources,
        counts: impl Fn(&Role) -> bool,
    ) -> Result<(), QuotaBlock> {
        for (name, more) in charge.minus(credit).scalars() {
            let available = self
                .free
                .scalar(name)
                .saturating_sub(self.promised.scalar(name));
            if available.saturating_sub(more) >= self.guaranteed.scalar(name) {
                continue;
            }
            let before = || self.required(name, role, Fixed::ZERO, &counts).0;
            let (after, guaranteed) = self.required(name, role, more, &counts);
            let needed = after.saturating_add(more);
            let short = needed
                .saturating_add(self.promised.scalar(name))
                .saturating_sub(self.free.scalar(name));
            if let Some(guaranteed) = guaranteed.filter(|_| !short.is_zero() && needed > before()) {
                return Err(QuotaBlock::Guarantees {
                    role: guaranteed.clone(),
                    name: name.clone(),
                    short,
                });
            }
        }
        Ok(())
    }

    /// The headroom that guarantees need when `role` uses `more`, and the role with the largest
    /// shortfall.
    fn required(
        &self,
        name: &ResourceName,
        role: &Role,
        more: Fixed,
        counts: impl Fn(&Role) -> bool,
    ) -> (Fixed, Option<&Role>) {
        let mut below: BTreeMap<Option<Role>, Fixed> = BTreeMap::new();
        let mut neediest = (Fixed::ZERO, None);
        // In reverse order a role comes before its ancestors.
        for (&node, (quota, used)) in self.unmet.iter().rev() {
            let used = used.scalar(name).saturating_add(if is_within(role, node) {
                more
            } else {
                Fixed::ZERO
            });
            let shortfall = quota
                .guarantees
                .get(name)
                .filter(|_| counts(node))
                .map_or(Fixed::ZERO, |all| all.saturating_sub(used));
            if shortfall > neediest.0 {
                neediest = (shortfall, Some(node));
            }
            let need = shortfall.max(below.remove(&Some(node.clone())).unwrap_or_default());
            if !need.is_zero() {
                let parent = node
                    .path()
                    .filter(|above| above != node && self.unmet.contains_key(above))
                    .max();
                let sum = below.entry(parent).or_default();
                *sum = sum.saturating_add(need);
            }
        }
        (below.remove(&None).unwrap_or_default(), neediest.1)
    }
}

fn is_unmet(quota: &Quota, used: &Resources) -> bool {
    (quota.guarantees.iter()).any(|(name, amount)| used.scalar(name) < *amount)
}

/// Whether a task is within a guarantee, given the role's consumption with the task.
pub(super) fn covers(quota: &Quota, used: &Resources, task: &Resources) -> bool {
    let mut named = quota
        .guarantees
        .iter()
        .filter(|(name, _)| !task.scalar(name).is_zero())
        .peekable();
    named.peek().is_some() && named.all(|(name, amount)| used.scalar(name) <= *amount)
}
