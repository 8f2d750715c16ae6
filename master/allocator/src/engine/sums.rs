//! Sums of scalars, and exact ratios of them.
//!
//! Nothing is rounded. Shares are compared by cross-multiplication, so equal loads compare equal
//! and ties are broken by name, identically on every machine.

use std::cmp::Ordering;
use std::collections::BTreeMap;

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
        let mut dominant = ShareRatio::ZERO;
        for (hint, (kind, sum)) in self.0.iter().enumerate() {
            if *sum > 0
                && let Some(total) = totals.counted(*kind, hint)
            {
                let ratio = ShareRatio::new(*sum, total, weight);
                if ratio > dominant {
                    dominant = ratio;
                }
            }
        }
        dominant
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

    /// The total of a kind, if it counts in shares. It is probably at index `hint`.
    fn counted(&self, kind: ResourceKind, hint: usize) -> Option<u128> {
        let total = self.sums.get_at(kind, hint);
        (total > 0 && !self.excluded.contains(&kind)).then_some(total)
    }
}

/// `numerator / (denominator * weight)`, compared exactly.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShareRatio {
    /// An approximation that settles most comparisons quickly.
    approximate: f64,
    weight: u64,
    numerator: u128,
    denominator: u128,
}

/// Two approximations order correctly if they differ by more than this fraction of their sum. Each
/// carries the error of five roundings of 2^-53.
const APPROXIMATION_TOLERANCE: f64 = 1e-14;

impl ShareRatio {
    /// The zero ratio.
    pub(crate) const ZERO: Self = Self {
        approximate: 0.0,
        numerator: 0,
        denominator: 1,
        weight: 1,
    };

    /// The dominant share of several parts together, divided by a weight.
    pub(crate) fn dominant_of(parts: [&Scalars; 3], totals: &ClusterTotals, weight: u64) -> Self {
        let kinds = totals.sums.0.iter().enumerate();
        let ratios = kinds.filter_map(|(hint, (kind, _))| {
            let sum = parts.iter().map(|part| amount(part, *kind)).sum();
            let total = totals.counted(*kind, hint).filter(|_| sum > 0)?;
            Some(Self::new(sum, total, weight))
        });
        ratios.max().unwrap_or(Self::ZERO)
    }

    /// `denominator` and `weight` are above 0.
    #[expect(
        clippy::cast_precision_loss,
        reason = "what the approximation leaves open is compared exactly"
    )]
    pub(crate) fn new(numerator: u128, denominator: u128, weight: u64) -> Self {
        Self {
            approximate: to_f64(numerator) / (to_f64(denominator) * weight as f64),
            weight,
            numerator,
            denominator,
        }
    }

    /// Converts to a public, unweighted share.
    pub(crate) fn share(self) -> Share {
        let (mut numerator, mut denominator) = (self.numerator, self.denominator);
        while let (Err(_), _) | (_, Err(_)) = (u64::try_from(numerator), u64::try_from(denominator))
        {
            numerator >>= 1;
            denominator >>= 1;
        }
        Share {
            numerator: u64::try_from(numerator).unwrap_or(u64::MAX),
            denominator: u64::try_from(denominator).unwrap_or(u64::MAX),
        }
    }

    /// The numerator and weighted denominator, if they are small enough to cross-multiply without
    /// overflow. They nearly always are.
    fn small_terms(&self) -> Option<(u128, u128)> {
        let denominator = u64::try_from(self.denominator).ok()?;
        let numerator = u64::try_from(self.numerator).ok()?;
        let weighted = denominator.checked_mul(self.weight)?;
        Some((numerator.into(), weighted.into()))
    }

    fn cmp_exact(&self, other: &Self) -> Ordering {
        if let (Some((n, d)), Some((m, e))) = (self.small_terms(), other.small_terms()) {
            return (n * e).cmp(&(m * d));
        }
        let left = product([self.numerator, other.denominator, other.weight.into()]);
        let right = product([other.numerator, self.denominator, self.weight.into()]);
        left.cmp(&right)
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "what the approximation leaves open is compared exactly"
)]
fn to_f64(n: u128) -> f64 {
    u64::try_from(n).map_or_else(|_| large_to_f64(n), |small| small as f64)
}

/// A separate function; if inlined, small numbers would take the slow conversion too.
#[cold]
#[inline(never)]
#[expect(
    clippy::cast_precision_loss,
    reason = "what the approximation leaves open is compared exactly"
)]
const fn large_to_f64(n: u128) -> f64 {
    n as f64
}

/// The product in limbs, the highest first, so that lists compare as numbers do.
fn product(factors: [u128; 3]) -> [u64; 6] {
    let mut limbs = [0_u64; 6];
    limbs[5] = 1;
    let halves = factors.iter().map(|f| (low(f >> 64), low(*f)));
    for (high, low) in halves {
        let shifted = if high == 0 {
            [0; 6]
        } else {
            let mut times_high = multiplied(limbs, high);
            times_high.rotate_left(1);
            times_high[5] = 0;
            times_high
        };
        limbs = sum(multiplied(limbs, low), shifted);
    }
    limbs
}

#[expect(clippy::cast_possible_truncation, reason = "the low half is meant")]
const fn low(n: u128) -> u64 {
    n as u64
}

fn multiplied(mut limbs: [u64; 6], factor: u64) -> [u64; 6] {
    let mut carry = 0_u128;
    for limb in limbs.iter_mut().rev() {
        let wide = u128::from(*limb) * u128::from(factor) + carry;
        *limb = low(wide);
        carry = wide >> 64;
    }
    limbs
}

fn sum(mut left: [u64; 6], right: [u64; 6]) -> [u64; 6] {
    let mut carry = 0_u128;
    for (limb, more) in left.iter_mut().zip(right).rev() {
        let wide = u128::from(*limb) + u128::from(more) + carry;
        *limb = low(wide);
        carry = wide >> 64;
    }
    left
}

impl PartialEq for ShareRatio {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ShareRatio {}

impl PartialOrd for ShareRatio {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ShareRatio {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let difference = self.approximate - other.approximate;
        let tolerance = APPROXIMATION_TOLERANCE * (self.approximate + other.approximate);
        if difference > tolerance {
            return Ordering::Greater;
        }
        if difference < -tolerance {
            return Ordering::Less;
        }
        if self.denominator == other.denominator && self.weight == other.weight {
            return self.numerator.cmp(&other.numerator);
        }
        self.cmp_exact(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn ratios_compare_as_fractions_do(
            a in 0_u128..50, b in 1_u128..50, v in 1_u64..9,
            c in 0_u128..50, d in 1_u128..50, w in 1_u64..9,
            scale in 0_u32..60,
        ) {
            let exact = (a * d * u128::from(w)).cmp(&(c * b * u128::from(v)));
            let (left, right) = (ShareRatio::new(a << scale, b << scale, v), ShareRatio::new(c, d, w));
            prop_assert_eq!(left.cmp(&right), exact);
        }
    }

    #[test]
    fn the_largest_numbers_compare_exactly() {
        let max = u128::MAX;
        let ratio = |n, d| ShareRatio::new(n, d, u64::MAX);
        assert!(ratio(max - 1, max) < ratio(max, max));
        assert!(ratio(max - 2, max - 1) < ratio(max - 1, max));
        assert_eq!(ratio(max, max), ratio(1, 1));
        assert!(ShareRatio::new(1, max, u64::MAX) > ShareRatio::ZERO);
    }

    #[test]
    fn a_share_beyond_64_bits_keeps_its_proportion() {
        let share = ShareRatio::new(u128::MAX / 4, u128::MAX / 2, 1).share();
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
