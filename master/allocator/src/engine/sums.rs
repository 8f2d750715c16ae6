//! Sums of scalars, and their shares of the cluster.

use std::collections::BTreeMap;

pub(crate) use allotment_types::share::ShareRatio;
use allotment_types::{Fixed, ResourceName};

use crate::{Amounts, Share};

/// A dense, stable index for the name of a scalar resource.
pub(crate) type ResourceKind = u32;

/// The amounts of one bundle in thousandths, sorted by kind.
///
/// The type is wider than one lot's amount, so no sum over lots or agents saturates and every
/// addition can be undone exactly.
pub(crate) type Scalars = [(ResourceKind, u128)];

/// The mapping between resource names and kinds.
#[derive(Debug, Default)]
pub(crate) struct ResourceKinds {
    by_name: BTreeMap<ResourceName, ResourceKind>,
    names: Vec<ResourceName>,
}

impl ResourceKinds {
    /// The kind of `name`, assigned on first use.
    pub(crate) fn intern(&mut self, name: &ResourceName) -> ResourceKind {
        if let Some(kind) = self.by_name.get(name) {
            return *kind;
        }
        let kind = ResourceKind::try_from(self.names.len()).unwrap_or(ResourceKind::MAX);
        self.names.push(name.clone());
        self.by_name.insert(name.clone(), kind);
        kind
    }

    /// The kind of `name`, if it has one.
    pub(crate) fn find(&self, name: &ResourceName) -> Option<ResourceKind> {
        self.by_name.get(name).copied()
    }

    /// The name of a kind.
    pub(crate) fn name(&self, kind: ResourceKind) -> Option<&ResourceName> {
        self.names.get(kind as usize)
    }

    /// Converts amounts by name to amounts by kind, in ascending order.
    pub(crate) fn index_amounts(&mut self, amounts: &Amounts) -> Vec<(ResourceKind, u128)> {
        let mut numbered: Vec<(ResourceKind, u128)> = amounts
            .iter()
            .map(|(name, amount)| (self.intern(name), u128::from(amount.thousandths())))
            .collect();
        numbered.sort_unstable();
        numbered
    }

    /// Converts sums to public amounts by name, saturating those that are too large.
    pub(crate) fn named_amounts(&self, sums: &Scalars) -> Amounts {
        sums.iter()
            .filter(|(_, sum)| *sum > 0)
            .filter_map(|(kind, sum)| Some((self.name(*kind)?.clone(), fixed(*sum))))
            .collect()
    }
}

/// Converts a sum to a public amount, saturating if it is too large.
pub(crate) fn fixed(sum: u128) -> Fixed {
    Fixed::from_thousandths(u64::try_from(sum).unwrap_or(u64::MAX))
}

/// The amount of `kind`.
pub(crate) fn amount(scalars: &Scalars, kind: ResourceKind) -> u128 {
    scalars
        .iter()
        .find(|(found, _)| *found == kind)
        .map_or(0, |(_, sum)| *sum)
}

/// Whether there is as much of every kind in `all` as in `some`.
pub(crate) fn contains_amounts(all: &Scalars, some: &Scalars) -> bool {
    some.iter().all(|(kind, min)| amount(all, *kind) >= *min)
}

/// A sum over many bundles.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ScalarSums(Vec<(ResourceKind, u128)>);

impl ScalarSums {
    pub(crate) fn add(&mut self, scalars: &Scalars) {
        for (hint, (kind, more)) in scalars.iter().enumerate() {
            let sum = self.entry(*kind, hint);
            *sum = sum.saturating_add(*more);
        }
    }

    /// Subtracts amounts that were added earlier.
    pub(crate) fn subtract(&mut self, scalars: &Scalars) {
        for (hint, (kind, less)) in scalars.iter().enumerate() {
            let sum = self.entry(*kind, hint);
            *sum = sum.saturating_sub(*less);
        }
    }

    pub(crate) fn set(&mut self, kind: ResourceKind, sum: u128) {
        *self.entry(kind, 0) = sum;
    }

    /// The sum for `kind`. It is probably at index `hint`, since most sums have the same kinds.
    fn entry(&mut self, kind: ResourceKind, hint: usize) -> &mut u128 {
        let at = match self.find(kind, hint) {
            Ok(at) => at,
            Err(at) => {
                self.0.insert(at, (kind, 0));
                at
            }
        };
        &mut self.0[at].1
    }

    fn find(&self, kind: ResourceKind, hint: usize) -> Result<usize, usize> {
        match self.0.get(hint) {
            Some((found, _)) if *found == kind => Ok(hint),
            _ => self.0.binary_search_by_key(&kind, |(kind, _)| *kind),
        }
    }

    pub(crate) fn get(&self, kind: ResourceKind) -> u128 {
        self.get_at(kind, 0)
    }

    fn get_at(&self, kind: ResourceKind, hint: usize) -> u128 {
        self.find(kind, hint).map_or(0, |at| self.0[at].1)
    }

    pub(crate) fn as_scalars(&self) -> &Scalars {
        &self.0
    }

    /// Whether every amount is zero.
    pub(crate) fn is_zero(&self) -> bool {
        self.0.iter().all(|(_, sum)| *sum == 0)
    }

    /// The dominant share: the largest fraction of `totals` over the kinds that count in shares,
    /// divided by the weight. Zero for an empty sum.
    pub(crate) fn dominant(&self, totals: &ClusterTotals, weight: u64) -> ShareRatio {
        totals.dominant(&self.0, weight)
    }

    /// The dominant share for reports.
    pub(crate) fn share(&self, totals: &ClusterTotals) -> Share {
        public_share(self.dominant(totals, 1))
    }
}

/// The cluster's total resources.
#[derive(Debug, Default)]
pub(crate) struct ClusterTotals {
    sums: ScalarSums,
    excluded: Vec<ResourceKind>,
}

impl ClusterTotals {
    pub(crate) fn new(excluded: Vec<ResourceKind>) -> Self {
        Self {
            sums: ScalarSums::default(),
            excluded,
        }
    }

    pub(crate) fn sums_mut(&mut self) -> &mut ScalarSums {
        &mut self.sums
    }

    /// The total of a kind, whether it counts in shares or not.
    pub(crate) fn all(&self, kind: ResourceKind) -> u128 {
        self.sums.get(kind)
    }

    /// The dominant share of some amounts, divided by a weight.
    pub(crate) fn dominant(&self, amounts: &Scalars, weight: u64) -> ShareRatio {
        let parts = amounts.iter().enumerate();
        let parts =
            parts.filter_map(|(hint, (kind, sum))| Some((*sum, self.counted(*kind, hint)?)));
        ShareRatio::dominant(parts, weight)
    }

    /// The total of a kind, if it counts in shares. It is probably at index `hint`.
    pub(super) fn counted(&self, kind: ResourceKind, hint: usize) -> Option<u128> {
        let total = self.sums.get_at(kind, hint);
        (total > 0 && !self.excluded.contains(&kind)).then_some(total)
    }
}

/// Converts a ratio to a public, unweighted share.
fn public_share(ratio: ShareRatio) -> Share {
    let (mut numerator, mut denominator) = ratio.unweighted();
    while let (Err(_), _) | (_, Err(_)) = (u64::try_from(numerator), u64::try_from(denominator)) {
        numerator >>= 1;
        denominator >>= 1;
    }
    Share {
        numerator: u64::try_from(numerator).unwrap_or(u64::MAX),
        denominator: u64::try_from(denominator).unwrap_or(u64::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_beyond_64_bits_keeps_its_proportion() {
        let share = public_share(ShareRatio::new(u128::MAX / 4, u128::MAX / 2, 1));
        assert!((share.as_f64() - 0.5).abs() < 1e-9);
    }

    #[test]
    fn subtraction_undoes_addition_exactly() {
        let mut sums = ScalarSums::default();
        let large = [(0, u128::from(u64::MAX)), (3, 1)];
        sums.add(&large);
        sums.add(&large);
        sums.subtract(&large);
        assert_eq!(sums.as_scalars(), &large);
        assert_eq!(sums.get(2), 0);
        sums.subtract(&large);
        assert!(sums.is_zero());
    }
}
