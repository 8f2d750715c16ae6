//! Quota accounting: consumption, room under limits, and unsatisfied guarantees.
//!
//! A role's consumption is everything reserved for it or its descendants, plus the unreserved
//! resources allocated to their clients (Mesos: `quota.md`).

use super::roles::{ROOT, RoleNode, RoleTree};
use super::slab::SlabSlot;
use super::sums::{ResourceKind, ResourceKinds, ScalarSums, Scalars, amount};
use crate::Quota;

/// The quota of a role.
#[derive(Debug)]
pub(crate) struct NodeQuota {
    pub(crate) quota: Quota,
    limits: Vec<(ResourceKind, u128)>,
    guarantees: Vec<(ResourceKind, u128)>,
}

impl RoleNode {
    pub(crate) fn limits(&self) -> &Scalars {
        self.quota.as_ref().map_or(&[], |quota| &quota.limits)
    }

    pub(crate) fn guarantees(&self) -> &Scalars {
        self.quota.as_ref().map_or(&[], |quota| &quota.guarantees)
    }

    /// The unsatisfied part of the role's own guarantee.
    pub(crate) fn unsatisfied(&self, kind: ResourceKind) -> u128 {
        amount(self.guarantees(), kind).saturating_sub(self.consumed.get(kind))
    }

    /// Whether anything of its own guarantee is not satisfied yet.
    pub(crate) fn is_unsatisfied(&self) -> bool {
        let mut guarantees = self.guarantees().iter();
        guarantees.any(|(kind, guarantee)| *guarantee > self.consumed.get(*kind))
    }

    /// The room under the role's own limit; `None` if there is no limit.
    pub(crate) fn own_room(&self, kind: ResourceKind) -> Option<u128> {
        let (_, limit) = self.limits().iter().find(|(limited, _)| *limited == kind)?;
        Some(limit.saturating_sub(self.consumed.get(kind)))
    }

    /// Whether the role's own limits are exhausted for some resource that each active client in the
    /// subtree requires.
    pub(crate) fn is_at_limit(&self) -> bool {
        if self.limits().is_empty() {
            return false;
        }
        let used_up = |(kind, _): &(ResourceKind, u128)| self.own_room(*kind) == Some(0);
        self.minimum_requests().all(|minimum| {
            !minimum.is_empty() && minimum.iter().all(|kinds| kinds.iter().any(used_up))
        })
    }
}

impl RoleTree {
    /// The room under the limits of the role and its ancestors; `None` if there is no limit.
    pub(crate) fn amount_below_limits(&self, slot: SlabSlot, kind: ResourceKind) -> Option<u128> {
        if self.n_limited == 0 {
            return None;
        }
        self.path(slot)
            .filter_map(|at| self.nodes[at].own_room(kind))
            .min()
    }

    /// The largest unsatisfied guarantee of the role and its ancestors.
    pub(crate) fn unmet_guarantee(&self, slot: SlabSlot, kind: ResourceKind) -> u128 {
        if self.n_guaranteed == 0 {
            return 0;
        }
        let path = self.path(slot);
        path.map(|at| self.nodes[at].unsatisfied(kind))
            .max()
            .unwrap_or(0)
    }

    /// The amounts that must stay available for unsatisfied guarantees.
    pub(crate) fn required_headroom(&self) -> &ScalarSums {
        &self.nodes[ROOT].unmet_below
    }

    /// Whether there are quotas at all.
    pub(crate) const fn any_quota(&self) -> bool {
        self.n_guaranteed > 0 || self.n_limited > 0
    }

    /// Increases or decreases the role's consumption.
    pub(crate) fn update_consumption(&mut self, slot: SlabSlot, amounts: &Scalars, add: bool) {
        if amounts.is_empty() {
            return;
        }
        self.quota_changes += 1;
        let change = if add {
            ScalarSums::add
        } else {
            ScalarSums::subtract
        };
        let mut at = slot;
        while at != ROOT {
            if !add {
                self.on_consumption_decrease(at);
            }
            let node = &mut self.nodes[at];
            change(&mut node.consumed, amounts);
            at = node.parent;
        }
        self.refresh_unmet_guarantees(slot);
    }

    /// Records that a limit which restricted offers has more room, so that the clients below it are
    /// examined again.
    fn on_consumption_decrease(&mut self, slot: SlabSlot) {
        let restricted_offers = self.nodes[slot].limit_applied || self.was_at_limit(slot);
        let node = &mut self.nodes[slot];
        self.unmet_guarantee_grew |= !node.guarantees().is_empty();
        if restricted_offers && !node.limits().is_empty() {
            node.limit_applied = false;
            self.relaxed_limits.push(slot);
        }
    }

    /// Records that the limits of the role or its ancestors reduced an offer.
    pub(crate) fn mark_limit_applied(&mut self, slot: SlabSlot) {
        let mut at = slot;
        while at != ROOT {
            let node = &mut self.nodes[at];
            node.limit_applied = !node.limits().is_empty();
            at = node.parent;
        }
    }

    /// Recomputes the unsatisfied guarantees of the role and its ancestors.
    fn refresh_unmet_guarantees(&mut self, slot: SlabSlot) {
        if self.n_guaranteed == 0 && self.nodes[ROOT].unmet_below.is_zero() {
            return;
        }
        let mut at = slot;
        while at != ROOT {
            let node = &mut self.nodes[at];
            let kinds: Vec<ResourceKind> = node
                .guarantees()
                .iter()
                .chain(node.unmet_below.as_scalars())
                .chain(node.unmet.as_scalars())
                .map(|(kind, _)| *kind)
                .collect();
            let parent = node.parent;
            for kind in kinds {
                let node = &mut self.nodes[at];
                let need = node.unsatisfied(kind).max(node.unmet_below.get(kind));
                let old = node.unmet.get(kind);
                node.unmet.set(kind, need);
                let above = &mut self.nodes[parent].unmet_below;
                above.add(&[(kind, need)]);
                above.subtract(&[(kind, old)]);
            }
            at = parent;
        }
    }

    /// Sets the quota; the default value removes it. The caller must reposition the node and remove
    /// it if unused.
    pub(crate) fn set_quota(&mut self, slot: SlabSlot, quota: Quota, kinds: &mut ResourceKinds) {
        self.quota_changes += 1;
        let new = (quota != Quota::default()).then(|| {
            Box::new(NodeQuota {
                limits: kinds.index_amounts(&quota.limits),
                guarantees: kinds.index_amounts(&quota.guarantees),
                quota,
            })
        });
        let is_set = new.is_some();
        let old = std::mem::replace(&mut self.nodes[slot].quota, new);
        if let Some(old) = &old {
            self.n_limited -= usize::from(!old.limits.is_empty());
            self.n_guaranteed -= usize::from(!old.guarantees.is_empty());
        }
        let node = &self.nodes[slot];
        let (limited, guaranteed) = (!node.limits().is_empty(), !node.guarantees().is_empty());
        self.n_limited += usize::from(limited);
        self.n_guaranteed += usize::from(guaranteed);
        self.refresh_unmet_guarantees(slot);
        match (old.is_some(), is_set) {
            (false, true) => self.add_ref(slot),
            (true, false) => self.drop_ref(slot),
            _ => {}
        }
    }
}
