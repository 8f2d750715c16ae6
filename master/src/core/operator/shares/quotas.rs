//! Checks that quotas are consistent: pure relations between a role, its ancestors and its
//! descendants.

use std::collections::{BTreeMap, BTreeSet};

use allotment_allocator::{Amounts, Quota};
use allotment_types::{Fixed, ResourceName, Role};

/// Why quotas contradict each other.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum QuotaFault {
    #[error(
        "role {role} would be guaranteed {name} {guaranteed}{unit}, including the guarantees of \
         its child roles, but limited to {limit}{unit}; raise the limit or lower the guarantees",
        unit = name.unit()
    )]
    BeyondOwnLimit {
        role: Role,
        name: ResourceName,
        guaranteed: Fixed,
        limit: Fixed,
    },
    #[error(
        "role {role} would be limited to {name} {limit}{unit}, above the {ancestor_limit}{unit} of its \
         ancestor {ancestor}; limit it to at most that, or raise {ancestor}'s limit first",
        unit = name.unit()
    )]
    AboveAncestor {
        role: Role,
        name: ResourceName,
        limit: Fixed,
        ancestor: Role,
        ancestor_limit: Fixed,
    },
    #[error(
        "the roles below {role} would be guaranteed {name} {guaranteed}{unit} in total, more than \
         the {guarantee}{unit} of {role} itself; lower their guarantees, or raise {role}'s guarantee \
         first",
        unit = name.unit()
    )]
    ChildrenExceedGuarantee {
        role: Role,
        name: ResourceName,
        guaranteed: Fixed,
        guarantee: Fixed,
    },
}

/// Each role's effective guarantee of `name`, and the sum of its children's. The effective
/// guarantee is the larger of its own and that sum.
fn effective_guarantees(
    quotas: &BTreeMap<Role, Quota>,
    name: &ResourceName,
) -> BTreeMap<Role, (Fixed, Fixed)> {
    let mut guarantees: BTreeMap<Role, (Fixed, Fixed)> = BTreeMap::new();
    for role in quotas.keys() {
        for node in role.path() {
            guarantees.entry(node).or_default();
        }
    }
    // Deepest first, so that children are processed before their parent.
    let mut order: Vec<Role> = guarantees.keys().cloned().collect();
    order.sort_by_key(|role| std::cmp::Reverse(role.path().count()));
    for role in order {
        let own_guarantee = quotas.get(&role).and_then(|q| q.guarantees.get(name));
        let children_sum = guarantees
            .get(&role)
            .map(|(_, children_sum)| *children_sum)
            .unwrap_or_default();
        let effective = children_sum.max(own_guarantee.copied().unwrap_or_default());
        if let Some(entry) = guarantees.get_mut(&role) {
            entry.0 = effective;
        }
        if let Some(parent) = role.parent()
            && let Some((_, sum)) = guarantees.get_mut(&parent)
        {
            *sum = sum.saturating_add(effective);
        }
    }
    guarantees
}

fn names(quotas: &BTreeMap<Role, Quota>) -> BTreeSet<&ResourceName> {
    let named = quotas.values();
    named
        .flat_map(|quota| quota.guarantees.keys().chain(quota.limits.keys()))
        .collect()
}

/// Checks that all quotas are consistent.
pub(super) fn check(quotas: &BTreeMap<Role, Quota>) -> Result<(), QuotaFault> {
    for name in names(quotas) {
        let guarantees = effective_guarantees(quotas, name);
        for (role, quota) in quotas {
            let (effective, children_sum) = guarantees.get(role).copied().unwrap_or_default();
            if let Some(own_guarantee) = quota.guarantees.get(name)
                && children_sum > *own_guarantee
            {
                return Err(QuotaFault::ChildrenExceedGuarantee {
                    role: role.clone(),
                    name: name.clone(),
                    guaranteed: children_sum,
                    guarantee: *own_guarantee,
                });
            }
            let Some(limit) = quota.limits.get(name).copied() else {
                continue;
            };
            if effective > limit {
                return Err(QuotaFault::BeyondOwnLimit {
                    role: role.clone(),
                    name: name.clone(),
                    guaranteed: effective,
                    limit,
                });
            }
            for ancestor in role.path().filter(|node| node != role) {
                let ancestor_limit = quotas.get(&ancestor).and_then(|q| q.limits.get(name));
                if let Some(ancestor_limit) = ancestor_limit
                    .copied()
                    .filter(|ancestor_limit| limit > *ancestor_limit)
                {
                    return Err(QuotaFault::AboveAncestor {
                        role: role.clone(),
                        name: name.clone(),
                        limit,
                        ancestor,
                        ancestor_limit,
                    });
                }
            }
        }
    }
    Ok(())
}

/// The total of all guarantees: the sum over the top-level roles.
pub(super) fn total_guarantees(quotas: &BTreeMap<Role, Quota>) -> Amounts {
    let mut sums = Amounts::new();
    for name in names(quotas) {
        let guarantees = effective_guarantees(quotas, name);
        let top = guarantees
            .iter()
            .filter(|(role, _)| role.parent().is_none());
        let sum = top.fold(Fixed::ZERO, |sum, (_, (effective, _))| {
            sum.saturating_add(*effective)
        });
        sums.insert(name.clone(), sum);
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quotas(set: &[(&str, u64, u64)]) -> BTreeMap<Role, Quota> {
        let amounts = |cpus: u64| match cpus {
            0 => Amounts::new(),
            cpus => Amounts::from([(ResourceName::CPUS, Fixed::units(cpus))]),
        };
        let quota = |(role, guarantee, limit): &(&str, u64, u64)| {
            let quota = Quota {
                guarantees: amounts(*guarantee),
                limits: amounts(*limit),
            };
            (Role::parse(role).unwrap(), quota)
        };
        set.iter().map(quota).collect()
    }

    fn refused(set: &[(&str, u64, u64)]) -> String {
        check(&quotas(set)).unwrap_err().to_string()
    }

    #[test]
    fn guarantee_cannot_exceed_limit() {
        assert_eq!(
            refused(&[("eng", 4, 2)]),
            "role eng would be guaranteed cpus 4, including the guarantees of its child roles, \
             but limited to 2; raise the limit or lower the guarantees"
        );
        assert!(refused(&[("eng", 0, 2), ("eng/web/api", 3, 0)]).contains("role eng would be"));
        assert_eq!(check(&quotas(&[("eng", 2, 2), ("eng/web", 2, 0)])), Ok(()));
    }

    #[test]
    fn child_guarantees_cannot_exceed_the_parents() {
        let told = refused(&[("eng", 4, 0), ("eng/a", 3, 0), ("eng/b", 2, 0)]);
        assert!(
            told.contains("guaranteed cpus 5 in total, more than the 4 of eng itself"),
            "{told}"
        );
        // A parent without a guarantee of its own is guaranteed the sum of its children's.
        assert_eq!(check(&quotas(&[("eng/a", 3, 0), ("eng/b", 2, 0)])), Ok(()));
    }

    #[test]
    fn limit_cannot_exceed_an_ancestors_limit() {
        let told = refused(&[("eng", 0, 4), ("eng/web/api", 0, 5)]);
        assert!(told.contains("above the 4 of its ancestor eng"), "{told}");
    }

    #[test]
    fn guarantees_of_children_count_once() {
        let set = quotas(&[("eng", 4, 0), ("eng/a", 3, 0), ("ops/x", 2, 0)]);
        let sum = total_guarantees(&set).get(&ResourceName::CPUS).copied();
        assert_eq!(sum, Some(Fixed::units(6)));
    }
}
