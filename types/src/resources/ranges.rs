//! Sets of numbers, such as ports.

use std::fmt;

/// A set of numbers, stored as sorted, disjoint, non-adjacent inclusive ranges.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Ranges(Vec<(u64, u64)>);

impl Ranges {
    /// The empty set.
    pub const EMPTY: Self = Self(Vec::new());

    /// Sorts and merges ranges. A range whose end is below its start is ignored.
    pub fn new(ranges: impl IntoIterator<Item = (u64, u64)>) -> Self {
        let mut sorted: Vec<(u64, u64)> = ranges.into_iter().filter(|(b, e)| b <= e).collect();
        sorted.sort_unstable();
        let mut joined: Vec<(u64, u64)> = Vec::with_capacity(sorted.len());
        for (begin, end) in sorted {
            match joined.last_mut() {
                Some(last) if begin <= last.1.saturating_add(1) => last.1 = last.1.max(end),
                _ => joined.push((begin, end)),
            }
        }
        Self(joined)
    }

    /// The ranges in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.0.iter().copied()
    }

    /// Every number in ascending order.
    pub fn numbers(&self) -> impl Iterator<Item = u64> + '_ {
        self.0.iter().flat_map(|(b, e)| *b..=*e)
    }

    /// The number of elements, saturating on overflow.
    pub fn count(&self) -> u64 {
        self.0.iter().fold(0, |sum, (b, e)| {
            sum.saturating_add((e - b).saturating_add(1))
        })
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `other` is a subset of this set.
    pub fn contains(&self, other: &Self) -> bool {
        let mut ranges = self.0.iter();
        let mut current = ranges.next();
        other.0.iter().all(|(b, e)| {
            while current.is_some_and(|(_, end)| end < b) {
                current = ranges.next();
            }
            current.is_some_and(|(begin, end)| begin <= b && e <= end)
        })
    }

    /// The numbers that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self::new(self.iter().chain(other.iter()))
    }

    /// The numbers that are in this set and not in `other`.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let mut remaining = Vec::with_capacity(self.0.len() + other.0.len());
        let mut cuts = other.0.iter().copied().peekable();
        for (mut begin, end) in self.iter() {
            let mut has_remainder = true;
            while let Some(&(cut_begin, cut_end)) = cuts.peek() {
                if cut_end < begin {
                    cuts.next();
                    continue;
                }
                if cut_begin > end {
                    break;
                }
                if cut_begin > begin {
                    remaining.push((begin, cut_begin - 1));
                }
                if cut_end >= end {
                    has_remainder = false;
                    break;
                }
                begin = cut_end + 1;
                cuts.next();
            }
            if has_remainder {
                remaining.push((begin, end));
            }
        }
        Self(remaining)
    }

    /// Whether the two share a number.
    pub fn intersects(&self, other: &Self) -> bool {
        self.difference(other) != *self
    }
}

impl fmt::Display for Ranges {
    /// `[31000-31004, 31010-31010]`, as Mesos prints them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        for (i, (begin, end)) in self.iter().enumerate() {
            let comma = if i == 0 { "" } else { ", " };
            write!(f, "{comma}{begin}-{end}")?;
        }
        f.write_str("]")
    }
}
