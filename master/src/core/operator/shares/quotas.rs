//! Checks that quotas are consistent: pure relations between a role, its ancestors and its
//! descendants.

use std::collections::{BTreeMap, BTreeSet};

use allotment_allocator::{Amounts, Quota};
use allotment_types::{Fixed, ResourceName, Role};

/// Why quotas contradict each other.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum QuotaFault {
    #[error(
        "role {role} would be guaranteed {name} {promised}{unit}, including the guarantees of \
         its child roles, but limited to {limit}{unit}; raise the limit or lower the guarantees",
        unit = name.unit()
    )]
    BeyondOwnLimit {
        role: Role,
        name: ResourceName,
        promised: Fixed,
        limit: Fixed,
    },
    #[error(
        "role {role} would be limited to {name} {limit}{unit}, above the {above}{unit} of its \
         ancestor {ancestor}; limit it to at most that, or raise {ancestor}'s limit first",
        unit = name.unit()
    )]
    AboveAncestor {
        role: Role,
        name: ResourceName,
        limit: Fixed,
        ancestor: Role,
        above: Fixed,
    },
    #[error(
        "the roles below {role} would be guaranteed {name} {promised}{unit} in total, more than \
         the {own}{unit} of {role} itself; lower their guarantees, or raise {role}'s guarantee \
         first",
        unit = name.unit()
    )]
    BelowPromisedMore {
        role: Role,
        name: ResourceName,
        promised: Fixed,
        own: Fixed,
    },
}

/// Each role's effective guarantee of `name`, and the sum of its children's. The effective
/// guarantee is the larger of its own and that sum.
fn effective_guarantees(
    quotas: &BTreeMap<Role, Quota>,
    name: &ResourceName,
) -> BTreeMap<Role, (Fixed, Fixed)> {
    let mut needs: BTreeMap<Role, (Fixed, Fixed)> = BTreeMap::new();
    for role in quotas.keys() {
        for node in role.path() {
            needs.entry(node).or_default();
        }
    }
    // Deepest first, so that children are processed before their parent.
    let mut order: Vec<Role> = needs.keys().cloned().collect();
    order.sort_by_key(|role| std::cmp::Reverse(role.path().count()));
    for role in order {
        let own = quotas.get(&role).and_then(|q| q.guarantees.get(name));
        let below = needs
            .get(&role)
            .map(|(_, below)| *below)
            .unwrap_or_default();
        let need = below.max(own.copied().unwrap_or_default());
        if let Some(entry) = needs.get_mut(&role) {
            entry.0 = need;
        }
        if let Some(parent) = role.parent()
            && let Some((_, sum)) = needs.get_mut(&parent)
        {
            *sum = sum.saturating_add(need);
        }
    }
    needs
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
        let needs = effective_guarantees(quotas, name);
        for (role, quota) in quotas {
            let (need, below) = needs.get(role).copied().unwrap_or_default();
            if let Some(own) = quota.guarantees.get(name)
                && below > *own
            {
                return Err(QuotaFault::BelowPromisedMore {
                    role: role.clone(),
                    name: name.clone(),
                    promised: below,
                    own: *own,
                });
            }
            let Some(limit) = quota.limits.get(name).copied() else {
                continue;
            };
            if need > limit {
                return Err(QuotaFault::BeyondOwnLimit {
                    role: role.clone(),
                    name: name.clone(),
                    promised: need,
                    limit,
                });
            }
            for ancestor in role.path().filter(|node| node != role) {
                let above = quotas.get(&ancestor).and_then(|q| q.limits.get(name));
                if let Some(above) = above.copied().filter(|above| limit > *above) {
                    return Err(QuotaFault::AboveAncestor {
                        role: role.clone(),
                        name: name.clone(),
                        limit,
                        ancestor,
                        above,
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
        let needs = effective_guarantees(quotas, name);
        let top = needs.iter().filter(|(role, _)| role.parent().is_none());
        let sum = top.fold(Fixed::ZERO, |sum, (_, (need, _))| sum.saturating_add(*need));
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
