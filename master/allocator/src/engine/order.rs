//! The order among siblings: roles below a role, and frameworks in a role.

use std::collections::BTreeSet;
use std::iter::Peekable;

use allotment_types::Role;

use super::ranks::NameRank;
use super::slab::SlabSlot;
use crate::ServiceRank;

/// The name of the virtual leaf, which represents a role's own clients among its child roles.
pub(crate) const LEAF: &str = ".";

/// The rank of the virtual leaf. Roles whose names sort after it also have this bit set.
pub(crate) const LEAF_RANK: NameRank = 1 << 63;

/// The name of a role among its siblings.
pub(crate) fn name(role: &Role) -> &str {
    let path = role.as_str();
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// How much a client or role has received. The share policy's lowest rank is served first, then
/// the lowest grant count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServiceLevel {
    pub(crate) rank: ServiceRank,
    pub(crate) count: u64,
}

/// The sort key among siblings. Ties in service level are broken by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SiblingKey {
    pub(crate) service_level: ServiceLevel,
    /// The rank of the name.
    pub(crate) rank: NameRank,
    /// The slot of the role or client.
    pub(crate) slot: SlabSlot,
}

impl SiblingKey {
    pub(crate) const fn is_leaf(&self) -> bool {
        self.rank == LEAF_RANK
    }
}

/// A child's sort key, with flags that summarize its subtree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChildPosition {
    pub(crate) key: SiblingKey,
    /// Whether a guarantee in the subtree is unsatisfied.
    pub(crate) has_unmet_guarantee: bool,
    /// Whether its limits leave too little for any offer of plain resources.
    pub(crate) at_limit: bool,
}

/// A sorted set of keys. Most roles have one child or one client, so small sets use a vector.
#[derive(Debug)]
pub(crate) enum SortedKeys {
    Few(Vec<SiblingKey>),
    Many(BTreeSet<SiblingKey>),
}

/// Beyond this many keys a tree is faster than moving them.
const SMALL_SET_MAX: usize = 8;

impl Default for SortedKeys {
    fn default() -> Self {
        Self::Few(Vec::new())
    }
}

impl SortedKeys {
    pub(crate) fn insert(&mut self, key: SiblingKey) {
        match self {
            Self::Few(keys) => {
                let at = keys.partition_point(|other| *other < key);
                keys.insert(at, key);
                if keys.len() > SMALL_SET_MAX {
                    *self = Self::Many(std::mem::take(keys).into_iter().collect());
                }
            }
            Self::Many(keys) => {
                keys.insert(key);
            }
        }
    }

    pub(crate) fn remove(&mut self, key: &SiblingKey) {
        match self {
            Self::Few(keys) => {
                if let Ok(at) = keys.binary_search(key) {
                    keys.remove(at);
                }
            }
            Self::Many(keys) => {
                // The recipient of a grant is usually the first key.
                if keys.first() == Some(key) {
                    keys.pop_first();
                } else {
                    keys.remove(key);
                }
                if keys.is_empty() {
                    *self = Self::default();
                }
            }
        }
    }

    /// Replaces the contents with these keys, given in any order.
    pub(crate) fn fill(&mut self, keys: Vec<SiblingKey>) {
        *self = if keys.len() > SMALL_SET_MAX {
            Self::Many(keys.into_iter().collect())
        } else {
            let mut keys = keys;
            keys.sort();
            Self::Few(keys)
        };
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Few(keys) => keys.len(),
            Self::Many(keys) => keys.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The only key.
    pub(crate) fn only(&self) -> Option<&SiblingKey> {
        let mut keys = self.iter();
        keys.next().filter(|_| keys.next().is_none())
    }

    pub(crate) fn iter(&self) -> SortedKeysIter<'_> {
        match self {
            Self::Few(keys) => SortedKeysIter::Few(keys.iter()),
            Self::Many(keys) => SortedKeysIter::Many(keys.iter()),
        }
    }
}

/// Keys of one [`SortedKeys`], in order.
#[derive(Debug)]
pub(crate) enum SortedKeysIter<'a> {
    Few(std::slice::Iter<'a, SiblingKey>),
    Many(std::collections::btree_set::Iter<'a, SiblingKey>),
}

impl<'a> Iterator for SortedKeysIter<'a> {
    type Item = &'a SiblingKey;

    fn next(&mut self) -> Option<&'a SiblingKey> {
        match self {
            Self::Few(keys) => keys.next(),
            Self::Many(keys) => keys.next(),
        }
    }
}

/// Selects the children that a walk visits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChildFilter {
    All,
    /// Skips children whose limits leave too little of the plain resources.
    BelowLimit,
    /// Only children with an unsatisfied guarantee of their own, or of a descendant or ancestor.
    UnmetGuarantee,
}

/// The children of a role that have active clients.
///
/// They are partitioned so that a walk skips, at no cost, the thousands of roles that may be at
/// their limit or have their guarantee met.
#[derive(Debug, Default)]
pub(crate) struct RoleChildren {
    below_limit: SortedKeys,
    at_limit: SortedKeys,
    with_unmet_guarantee: SortedKeys,
}

impl RoleChildren {
    /// Replaces a child's old position with its new one.
    pub(crate) fn replace(&mut self, old: Option<&ChildPosition>, new: Option<&ChildPosition>) {
        if let Some(old) = old {
            self.partition_mut(old.at_limit).remove(&old.key);
            if old.has_unmet_guarantee {
                self.with_unmet_guarantee.remove(&old.key);
            }
        }
        if let Some(new) = new {
            if new.has_unmet_guarantee {
                self.with_unmet_guarantee.insert(new.key);
            }
            self.partition_mut(new.at_limit).insert(new.key);
        }
    }

    /// Replaces all children, given in any order.
    pub(crate) fn fill(&mut self, positions: &[ChildPosition]) {
        let keys = |pick: &dyn Fn(&ChildPosition) -> bool| -> Vec<SiblingKey> {
            let picked = positions.iter().filter(|position| pick(position));
            picked.map(|position| position.key).collect()
        };
        self.below_limit.fill(keys(&|position| !position.at_limit));
        self.at_limit.fill(keys(&|position| position.at_limit));
        self.with_unmet_guarantee
            .fill(keys(&|position| position.has_unmet_guarantee));
    }

    const fn partition_mut(&mut self, at_limit: bool) -> &mut SortedKeys {
        if at_limit {
            &mut self.at_limit
        } else {
            &mut self.below_limit
        }
    }

    /// The only child, if there is exactly one. Its key is irrelevant until it has a sibling.
    pub(crate) fn only_child(&self) -> Option<&SiblingKey> {
        match (self.below_limit.len(), self.at_limit.len()) {
            (1, 0) => self.below_limit.only(),
            (0, 1) => self.at_limit.only(),
            _ => None,
        }
    }

    pub(crate) fn any_below_limit(&self) -> bool {
        !self.below_limit.is_empty()
    }

    pub(crate) fn any_unmet_guarantee(&self) -> bool {
        !self.with_unmet_guarantee.is_empty()
    }

    /// The children of a view, in order.
    pub(crate) fn filtered(&self, filter: ChildFilter) -> SiblingIter<'_> {
        match filter {
            ChildFilter::All if !self.at_limit.is_empty() => SiblingIter::Merged {
                left: self.below_limit.iter().peekable(),
                right: self.at_limit.iter().peekable(),
            },
            ChildFilter::All | ChildFilter::BelowLimit => {
                SiblingIter::Plain(self.below_limit.iter())
            }
            ChildFilter::UnmetGuarantee => SiblingIter::Plain(self.with_unmet_guarantee.iter()),
        }
    }
}

/// An ordered iterator over children, from one sorted list or two merged ones.
#[derive(Debug)]
pub(crate) enum SiblingIter<'a> {
    Plain(SortedKeysIter<'a>),
    Merged {
        left: Peekable<SortedKeysIter<'a>>,
        right: Peekable<SortedKeysIter<'a>>,
    },
}

impl<'a> Iterator for SiblingIter<'a> {
    type Item = &'a SiblingKey;

    fn next(&mut self) -> Option<&'a SiblingKey> {
        match self {
            Self::Plain(keys) => keys.next(),
            Self::Merged { left, right } => match (left.peek(), right.peek()) {
                (Some(first), Some(second)) if second < first => right.next(),
                (Some(_), _) => left.next(),
                (None, _) => right.next(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::sums::ShareRatio;

    fn place(rank: NameRank, share: u128, count: u64) -> ChildPosition {
        let share = ShareRatio::new(share, 10, 1);
        ChildPosition {
            key: SiblingKey {
                service_level: ServiceLevel {
                    rank: ServiceRank { score: 0.0, share },
                    count,
                },
                rank,
                slot: 0,
            },
            has_unmet_guarantee: false,
            at_limit: false,
        }
    }

    #[test]
    fn a_role_is_named_by_the_last_part_of_its_path() {
        let name = |path| name(&Role::parse(path).unwrap()).to_owned();
        assert_eq!([name("eng"), name("eng/web")], ["eng", "web"]);
    }

    #[test]
    fn siblings_come_by_share_then_count_then_rank() {
        let mut children = RoleChildren::default();
        let mut at_limit = place(2, 1, 0);
        at_limit.at_limit = true;
        let places = [
            place(3, 1, 1),
            place(1, 2, 0),
            place(LEAF_RANK, 1, 0),
            place(LEAF_RANK | 1, 1, 0),
            at_limit,
        ];
        for place in &places {
            children.replace(None, Some(place));
        }
        let ranks = |keys: &mut dyn Iterator<Item = &SiblingKey>| -> Vec<NameRank> {
            keys.map(|key| key.rank).collect()
        };
        let behind = LEAF_RANK | 1;
        let all = ranks(&mut children.filtered(ChildFilter::All));
        assert_eq!(all, [2, LEAF_RANK, behind, 3, 1]);
        let fed = ranks(&mut children.filtered(ChildFilter::BelowLimit));
        assert_eq!(fed, [LEAF_RANK, behind, 3, 1]);
        children.replace(Some(&places[2]), None);
        let all = ranks(&mut children.filtered(ChildFilter::All));
        assert_eq!(all, [2, behind, 3, 1]);
    }
}
