//! Interned resource bundles, with the derived data that the eligibility rules need.
//!
//! Clusters consist mostly of identical machines and tasks. Each distinct bundle is stored once, so
//! an agent costs only pointers and derived data is computed once.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_types::{Lot, ResourceName, ResourceValue, Resources};

use super::sums::{ResourceKinds, Scalars};

/// The minimum table size for a sweep. Sweeping fewer bundles costs more than it saves.
const SWEEP_THRESHOLD_MIN: usize = 1024;

/// An interned bundle.
pub(crate) type InternedBundle = Arc<BundleInfo>;

/// A bundle with its precomputed properties.
#[derive(Debug, Default)]
pub(crate) struct BundleInfo {
    pub(crate) resources: Resources,
    /// All scalars, excluding shared lots.
    scalars: Box<Scalars>,
    /// The unreserved, non-revocable scalars; `None` if that is all of them.
    unreserved: Option<Box<Scalars>>,
    /// Every lot is plain.
    pub(crate) plain: bool,
    /// Some lot is shared.
    pub(crate) shared: bool,
    /// Some lot is revocable.
    pub(crate) revocable: bool,
    /// Some unreserved amount is indivisible.
    pub(crate) indivisible: bool,
    /// There are GPUs.
    pub(crate) gpus: bool,
    /// The number of scalar lots, ranges and set items.
    pieces: u64,
}

/// The number of pieces that cost as much as one evaluation. A typical agent has about four.
const PIECES_PER_EVALUATION: u64 = 16;

impl BundleInfo {
    fn new(resources: Resources, kinds: &mut ResourceKinds) -> Self {
        let mut info = Self {
            plain: true,
            ..Self::default()
        };
        let mut scalars = BTreeMap::new();
        let mut unreserved = BTreeMap::new();
        for (name, lot, value) in resources.iter() {
            info.plain &= lot.is_plain();
            info.shared |= lot.is_shared();
            info.revocable |= lot.is_revocable();
            info.pieces += match value {
                ResourceValue::Scalar(_) => 1,
                ResourceValue::Ranges(ranges) => ranges.iter().count() as u64,
                ResourceValue::Set(set) => set.len() as u64,
            };
            let ResourceValue::Scalar(amount) = value else {
                continue;
            };
            info.gpus |= *name == ResourceName::GPUS;
            let (kind, amount) = (kinds.intern(name), u128::from(amount.thousandths()));
            if !lot.is_shared() {
                *scalars.entry(kind).or_default() += amount;
            }
            if is_unreserved(lot) {
                *unreserved.entry(kind).or_default() += amount;
                info.indivisible |= lot.is_unchoppable();
            }
        }
        info.unreserved = (scalars != unreserved).then(|| unreserved.into_iter().collect());
        info.scalars = scalars.into_iter().collect();
        info.resources = resources;
        info
    }

    /// All scalars, excluding shared lots.
    pub(crate) fn scalars(&self) -> &Scalars {
        &self.scalars
    }

    /// The scalars that count against quotas: those neither reserved, revocable nor shared.
    pub(crate) fn unreserved(&self) -> &Scalars {
        self.unreserved.as_ref().unwrap_or(&self.scalars)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.resources.is_empty()
    }

    /// The extra cost of evaluating this bundle, which grows with its fragmentation.
    pub(crate) const fn extra_evaluations(&self) -> u64 {
        self.pieces / PIECES_PER_EVALUATION
    }

    /// Whether all of `other` is here.
    pub(crate) fn contains(&self, other: &Resources) -> bool {
        self.resources.contains(other)
    }
}

/// Whether amounts of this lot count against quotas when they are held.
pub(crate) fn is_unreserved(lot: &Lot) -> bool {
    lot.is_plain() || (lot.reservations().is_empty() && !lot.is_revocable() && !lot.is_shared())
}

/// The intern table of all bundles in use.
#[derive(Debug)]
pub(crate) struct BundleInterner {
    pub(crate) kinds: ResourceKinds,
    interned: BTreeMap<Resources, InternedBundle>,
    /// The most recently requested bundles. The next request is usually one of them.
    recent: [InternedBundle; 4],
    recent_index: usize,
    sweep_at: usize,
    empty: InternedBundle,
}

impl Default for BundleInterner {
    fn default() -> Self {
        let mut kinds = ResourceKinds::default();
        let empty = Arc::new(BundleInfo::new(Resources::EMPTY, &mut kinds));
        Self {
            kinds,
            interned: BTreeMap::new(),
            recent: std::array::from_fn(|_| Arc::clone(&empty)),
            recent_index: 0,
            sweep_at: SWEEP_THRESHOLD_MIN,
            empty,
        }
    }
}

impl BundleInterner {
    pub(crate) fn empty(&self) -> InternedBundle {
        Arc::clone(&self.empty)
    }

    /// Returns the interned bundle for these resources.
    pub(crate) fn intern(&mut self, resources: &Resources) -> InternedBundle {
        if resources.is_empty() {
            return self.empty();
        }
        let same = |bundle: &&InternedBundle| bundle.resources.is_same(resources);
        let equal = |bundle: &&InternedBundle| bundle.resources == *resources;
        let recent = self.recent.iter();
        if let Some(bundle) = recent
            .clone()
            .find(same)
            .or_else(|| recent.clone().find(equal))
        {
            return Arc::clone(bundle);
        }
        let bundle = match self.interned.get(resources) {
            Some(bundle) => Arc::clone(bundle),
            None => self.add(resources),
        };
        self.recent_index = (self.recent_index + 1) % self.recent.len();
        self.recent[self.recent_index] = Arc::clone(&bundle);
        bundle
    }

    fn add(&mut self, resources: &Resources) -> InternedBundle {
        if self.interned.len() >= self.sweep_at {
            self.interned
                .retain(|_, bundle| Arc::strong_count(bundle) > 1);
            self.sweep_at = SWEEP_THRESHOLD_MIN.max(2 * self.interned.len());
        }
        let bundle = Arc::new(BundleInfo::new(resources.clone(), &mut self.kinds));
        self.interned.insert(resources.clone(), Arc::clone(&bundle));
        bundle
    }

    /// The sum of two bundles.
    pub(crate) fn plus(&mut self, left: &InternedBundle, right: &InternedBundle) -> InternedBundle {
        if left.is_empty() {
            return Arc::clone(right);
        }
        if right.is_empty() {
            return Arc::clone(left);
        }
        self.intern(&left.resources.plus(&right.resources))
    }

    /// The difference of two bundles.
    pub(crate) fn minus(
        &mut self,
        left: &InternedBundle,
        right: &InternedBundle,
    ) -> InternedBundle {
        if right.is_empty() {
            return Arc::clone(left);
        }
        if Arc::ptr_eq(left, right) {
            return self.empty();
        }
        self.intern(&left.resources.minus(&right.resources))
    }

    /// The intersection of two bundles, lot by lot.
    pub(crate) fn intersection(
        &mut self,
        left: &InternedBundle,
        right: &InternedBundle,
    ) -> InternedBundle {
        if Arc::ptr_eq(left, right) || right.contains(&left.resources) {
            return Arc::clone(left);
        }
        let missing = left.resources.minus(&right.resources);
        self.intern(&left.resources.minus(&missing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_types::Role;

    fn resources(text: &str) -> Resources {
        text.parse().unwrap()
    }

    #[test]
    fn equal_bundles_are_interned_and_dropped_when_unused() {
        let mut bundles = BundleInterner::default();
        let one = bundles.intern(&resources("cpus:1"));
        assert!(Arc::ptr_eq(&one, &bundles.intern(&resources("cpus:1"))));
        for i in 0..5000 {
            bundles.intern(&resources(&format!("mem:{}", i + 1)));
        }
        assert!(bundles.interned.len() <= SWEEP_THRESHOLD_MIN);
        assert!(Arc::ptr_eq(&one, &bundles.intern(&resources("cpus:1"))));
    }

    #[test]
    fn only_plain_and_whole_disks_count_as_unreserved() {
        let mut bundles = BundleInterner::default();
        let web = Lot::reserved_statically(Role::parse("web").unwrap());
        let amount = |n| ResourceValue::Scalar(allotment_types::Fixed::units(n));
        let mixed = resources("cpus:4; mem:64")
            .with(ResourceName::CPUS, web, amount(2))
            .with(
                ResourceName::CPUS,
                Lot::PLAIN.with(|info| info.revocable = true),
                amount(8),
            );
        let bundle = bundles.intern(&mixed);
        let cpus = bundles.kinds.intern(&ResourceName::CPUS);
        assert_eq!(super::super::sums::amount(bundle.unreserved(), cpus), 4000);
        assert_eq!(super::super::sums::amount(bundle.scalars(), cpus), 14_000);
        assert!(!bundle.plain && bundle.revocable);
    }

    #[test]
    fn intersection_is_computed_per_lot() {
        let mut bundles = BundleInterner::default();
        let left = bundles.intern(&resources("cpus:4; ports:[1-10]"));
        let right = bundles.intern(&resources("cpus:6; ports:[8-20]; mem:5"));
        let common = bundles.intersection(&left, &right);
        assert_eq!(common.resources, resources("cpus:4; ports:[8-10]"));
    }
}
