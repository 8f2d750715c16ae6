//! The fair share of each role and framework, assuming that all with allocations or waiting work
//! want more.
//!
//! The cluster is divided down the role tree by weight, with no role below its guarantee or above
//! its limit. Frameworks in one role get equal parts.

use std::collections::{BTreeMap, BTreeSet};

use allotment_master::internal::core::rows::{ClusterSummary, UiFrameworkRow};
use allotment_proto::allot::{RoleView, ScalarView};
use allotment_types::{ResourceName, Resources};

/// Dominant shares, 0 to 1.
#[derive(Debug, Default)]
pub(super) struct FairShares<'a> {
    /// The share of each role, including its descendants.
    roles: BTreeMap<&'a str, f64>,
    /// The share of each framework directly in the role.
    members: BTreeMap<&'a str, f64>,
}

#[derive(Debug, Clone, Copy)]
struct ShareClaim {
    weight: f64,
    min: f64,
    max: f64,
}

impl ShareClaim {
    const PLAIN: Self = Self {
        weight: 1.0,
        min: 0.0,
        max: 1.0,
    };

    fn of(role: &RoleView, total: &Resources) -> Self {
        let dominant = |amounts: &[ScalarView]| {
            let parts = amounts.iter().filter_map(|amount| {
                let all = total.scalar(&ResourceName::from(amount.name.as_str()));
                (!all.is_zero()).then(|| amount.value / all.as_f64())
            });
            parts.reduce(f64::max)
        };
        Self {
            weight: role.weight,
            min: dominant(&role.guarantees).unwrap_or(0.0).min(1.0),
            max: dominant(&role.limits).unwrap_or(1.0),
        }
    }

    fn at(self, level: f64) -> f64 {
        (level * self.weight).min(self.max).max(self.min)
    }
}

/// The share for a weight of 1 at which the claims use up `capacity`.
fn level(claims: &[ShareClaim], capacity: f64) -> f64 {
    // No weight is below a thousandth.
    let (mut low, mut high) = (0.0, 1000.0);
    for _ in 0..60 {
        let middle = f64::midpoint(low, high);
        if claims.iter().map(|claim| claim.at(middle)).sum::<f64>() < capacity {
            low = middle;
        } else {
            high = middle;
        }
    }
    high
}

impl<'a> FairShares<'a> {
    pub(super) fn of(summary: &'a ClusterSummary) -> Self {
        let set = summary.roles.iter();
        let set: BTreeMap<&str, ShareClaim> = set
            .map(|role| (role.name.as_str(), ShareClaim::of(role, &summary.total)))
            .collect();
        let mut n_members: BTreeMap<&str, f64> = BTreeMap::new();
        let mut below: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for role in summary.frameworks.iter().flat_map(|f| &f.competes_in) {
            let mut role = role.as_str();
            *n_members.entry(role).or_default() += 1.0;
            below.entry(role).or_default();
            while !role.is_empty() {
                let above = role.rsplit_once('/').map_or("", |(above, _)| above);
                below.entry(above).or_default().insert(role);
                role = above;
            }
        }
        let claim = |role: &str| set.get(role).copied().unwrap_or(ShareClaim::PLAIN);
        let mut shares = Self::default();
        // A role sorts before its descendants.
        for (role, children) in below {
            let own_claim = ShareClaim {
                weight: claim(role).weight,
                ..ShareClaim::PLAIN
            };
            let mut claims: Vec<ShareClaim> = children.iter().map(|child| claim(child)).collect();
            claims.extend(n_members.contains_key(role).then_some(own_claim));
            let level = level(&claims, shares.roles.get(role).copied().unwrap_or(1.0));
            for child in children {
                shares.roles.insert(child, claim(child).at(level));
            }
            if let Some(n) = n_members.get(role) {
                shares.members.insert(role, own_claim.at(level) / n);
            }
        }
        shares
    }

    /// Returns `None` if the role has neither allocations nor waiting work.
    pub(super) fn of_role(&self, role: &str) -> Option<f64> {
        self.roles.get(role).copied()
    }

    pub(super) fn of_framework(&self, framework: &UiFrameworkRow) -> Option<f64> {
        let roles = framework.competes_in.iter();
        let parts = roles.filter_map(|role| self.members.get(role.as_str()).copied());
        parts.reduce(|sum, part| sum + part)
    }
}
