//! Ranks: integers that sort in the same order as names.
//!
//! On a cluster of identical machines shares are often equal, and ties are broken by name.
//! Comparing ranks avoids reading the names and storing them in the sorted lists. When no gap is
//! left between two neighbours, [`spread_ranks`] reassigns all ranks in the same order.

/// The position of a name among all names of its kind: above 0 and below [`RANK_LIMIT`].
pub(crate) type NameRank = u64;

/// The exclusive upper bound of ranks. Higher bits are flags that take precedence in comparisons.
const RANK_LIMIT: NameRank = 1 << 62;

/// The gap between consecutive ranks. Ids count up, so most new names sort last. This gap allows a
/// billion of those, and thirty bisections between any two.
const STEP: NameRank = 1 << 32;

/// A rank for a name between two neighbours; `None`: there is no room.
pub(crate) fn rank_between(below: Option<NameRank>, above: Option<NameRank>) -> Option<NameRank> {
    let (low, high) = (below.unwrap_or(0), above.unwrap_or(RANK_LIMIT));
    let half = high.checked_sub(low)? / 2;
    let rank = match (below, above) {
        (Some(_), None) => low + half.min(STEP),
        (None, Some(_)) => high - half.min(STEP),
        _ => low + half,
    };
    (low < rank && rank < high).then_some(rank)
}

/// Evenly spaced ascending ranks for `n` names.
pub(crate) fn spread_ranks(n: usize) -> impl Iterator<Item = NameRank> {
    let n = n as u64;
    let step = STEP.min(RANK_LIMIT / (n + 1));
    let first = (RANK_LIMIT - n * step) / 2;
    (1..=n).map(move |at| first + at * step)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Bound;

    use proptest::prelude::*;

    use super::*;

    /// Names with their ranks, and the number of times all ranks were reassigned.
    #[derive(Default)]
    struct Ranked {
        names: BTreeMap<u32, NameRank>,
        spread: usize,
    }

    impl Ranked {
        fn insert(&mut self, name: u32) {
            let below = self.names.range(..name).next_back();
            let above = self
                .names
                .range((Bound::Excluded(name), Bound::Unbounded))
                .next();
            let rank = rank_between(below.map(|(_, rank)| *rank), above.map(|(_, rank)| *rank));
            self.names.insert(name, rank.unwrap_or_default());
            if rank.is_none() {
                self.spread += 1;
                let ranks = spread_ranks(self.names.len());
                self.names
                    .values_mut()
                    .zip(ranks)
                    .for_each(|(old, new)| *old = new);
            }
        }

        fn is_in_order(&self) -> bool {
            let ranks: Vec<NameRank> = self.names.values().copied().collect();
            ranks.is_sorted_by(|a, b| a < b)
                && ranks.iter().all(|rank| (1..RANK_LIMIT).contains(rank))
        }
    }

    proptest! {
        #[test]
        fn ranks_stand_in_the_order_of_names(names in prop::collection::vec(0_u32..500, 0..300)) {
            let mut ranked = Ranked::default();
            for name in names {
                if !ranked.names.contains_key(&name) {
                    ranked.insert(name);
                }
                prop_assert!(ranked.is_in_order());
            }
        }
    }

    #[test]
    fn ascending_names_never_need_reranking_and_dense_names_trigger_it() {
        let mut ranked = Ranked::default();
        (0..100_000).for_each(|name| ranked.insert(name));
        assert_eq!((ranked.spread, ranked.is_in_order()), (0, true));
        let mut crowded = Ranked::default();
        crowded.insert(u32::MAX);
        (0..1000).for_each(|name| crowded.insert(2 * name));
        (0..1000)
            .rev()
            .for_each(|name| crowded.insert(2 * name + 1));
        assert!(crowded.spread > 0 && crowded.is_in_order());
    }
}
