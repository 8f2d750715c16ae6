//! Alternating samples of two binaries, and their statistics.

use serde::Serialize;

/// The direction in which a figure improves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Better {
    Higher,
    Lower,
}

/// Takes `n_pairs` pairs of samples, as `[old, new]`. `sample` gets the index of the side.
///
/// The order is old, new, new, old and so on, so that a steady drift of the machine's speed favours
/// neither side.
pub(super) fn alternate<T>(
    n_pairs: usize,
    mut sample: impl FnMut(usize) -> anyhow::Result<T>,
) -> anyhow::Result<Vec<[T; 2]>> {
    let pair = |number: usize| {
        let first = number % 2;
        let mut pair = [sample(first)?, sample(1 - first)?];
        pair.rotate_left(first);
        Ok(pair)
    };
    (0..n_pairs).map(pair).collect()
}

/// The statistics of one figure.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct PairSummary {
    pub(super) old_median: f64,
    pub(super) new_median: f64,
    /// `None` if a sample of the old binary is zero.
    pub(super) ratio: Option<RatioSpread>,
    /// The number of pairs in which the new binary was better.
    pub(super) n_better: usize,
    /// The samples, as `[old, new]`.
    pub(super) pairs: Vec<[f64; 2]>,
}

/// The ratios new / old. Each is taken within a pair, whose samples saw nearly the same machine.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct RatioSpread {
    pub(super) median: f64,
    pub(super) min: f64,
    pub(super) max: f64,
}

impl PairSummary {
    /// Summarizes at least one pair.
    pub(super) fn new(pairs: Vec<[f64; 2]>, better: Better) -> Self {
        let ratios = pairs.iter().map(|[old, new]| new / old);
        let ratio = ratios.clone().all(f64::is_finite).then(|| RatioSpread {
            median: median(ratios.clone()),
            min: ratios.clone().fold(f64::INFINITY, f64::min),
            max: ratios.fold(f64::NEG_INFINITY, f64::max),
        });
        let is_better = |[old, new]: &&[f64; 2]| match better {
            Better::Higher => new > old,
            Better::Lower => new < old,
        };
        Self {
            old_median: median(pairs.iter().map(|[old, _]| *old)),
            new_median: median(pairs.iter().map(|[_, new]| *new)),
            ratio,
            n_better: pairs.iter().filter(is_better).count(),
            pairs,
        }
    }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_unstable_by(f64::total_cmp);
    f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sides_take_turns_in_going_first_and_keep_their_places() {
        let mut order = Vec::new();
        let pairs = alternate(3, |side| {
            order.push(side);
            Ok((side, order.len()))
        });
        let expected = [[(0, 1), (1, 2)], [(0, 4), (1, 3)], [(0, 5), (1, 6)]];
        assert_eq!(pairs.unwrap(), expected);
        assert_eq!(order, [0, 1, 1, 0, 0, 1]);
    }

    #[test]
    fn a_failed_sample_ends_the_measure() {
        let mut n_samples = 0;
        let pairs = alternate(5, |_| {
            n_samples += 1;
            anyhow::ensure!(n_samples < 3, "the third fails");
            Ok(())
        });
        assert_eq!(pairs.unwrap_err().to_string(), "the third fails");
        assert_eq!(n_samples, 3);
    }

    #[test]
    fn ratios_are_taken_within_pairs() {
        let pairs = vec![[10.0, 20.0], [100.0, 50.0], [40.0, 120.0]];
        let summary = PairSummary::new(pairs.clone(), Better::Higher);
        assert_eq!([summary.old_median, summary.new_median], [40.0, 50.0]);
        let (median, min, max) = (2.0, 0.5, 3.0);
        assert_eq!(summary.ratio, Some(RatioSpread { median, min, max }));
        assert_eq!(summary.n_better, 2);
        assert_eq!(PairSummary::new(pairs, Better::Lower).n_better, 1);
    }

    #[test]
    fn an_even_count_has_the_midpoint_and_zero_has_no_ratio() {
        let summary = PairSummary::new(vec![[0.0, 1.0], [4.0, 4.0]], Better::Lower);
        assert_eq!([summary.old_median, summary.new_median], [2.0, 2.5]);
        assert_eq!((summary.ratio, summary.n_better), (None, 0));
    }
}
