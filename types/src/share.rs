//! Dominant shares as exact ratios, for the allocator, the planner and the batch queue alike.
//!
//! Nothing is rounded. Shares are compared by cross-multiplication, so equal loads compare equal,
//! identically on every machine.

use std::cmp::Ordering;

/// `numerator / (denominator * weight)`, compared exactly.
#[derive(Debug, Clone, Copy)]
pub struct ShareRatio {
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
    pub const ZERO: Self = Self {
        approximate: 0.0,
        numerator: 0,
        denominator: 1,
        weight: 1,
    };

    /// `denominator` and `weight` are above 0.
    #[expect(
        clippy::cast_precision_loss,
        reason = "what the approximation leaves open is compared exactly"
    )]
    #[inline]
    pub fn new(numerator: u128, denominator: u128, weight: u64) -> Self {
        Self {
            approximate: to_f64(numerator) / (to_f64(denominator) * weight as f64),
            weight,
            numerator,
            denominator,
        }
    }

    /// The dominant share (Ghodsi et al., NSDI 2011): the largest fraction among pairs of an amount
    /// and the cluster's total, divided by a weight. Totals of 0 are ignored.
    #[inline]
    pub fn dominant(parts: impl IntoIterator<Item = (u128, u128)>, weight: u64) -> Self {
        let mut dominant = Self::ZERO;
        for (amount, total) in parts {
            if amount > 0 && total > 0 {
                let ratio = Self::new(amount, total, weight);
                if ratio > dominant {
                    dominant = ratio;
                }
            }
        }
        dominant
    }

    /// The nearest floating-point number.
    pub const fn as_f64(self) -> f64 {
        self.approximate
    }

    /// The numerator and the denominator, without the weight.
    pub const fn unweighted(self) -> (u128, u128) {
        (self.numerator, self.denominator)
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
#[inline]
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
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ShareRatio {}

impl PartialOrd for ShareRatio {
    #[inline]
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
}
