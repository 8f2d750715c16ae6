//! The indices of a job array. They are the procs of its cluster, so `12_5` is job `12.5`.

use std::fmt;
use std::str::FromStr;

use allotment_proto::internal::allot::{ClusterSubmission, ProcRun};

/// The most jobs of an array.
pub const ARRAY_LEN_MAX: u32 = 1_000_000;
/// The variable that has the index of a job of `allot job run --array`.
pub const INDEX_VARIABLE: &str = "ALLOT_ARRAY_INDEX";
/// What the user of such an array writes for the index in its command and file names.
const INDEX_MARK: &str = "%a";
/// What stands for the text of [`INDEX_MARK`] itself.
const ESCAPED_MARK: &str = "%%a";
/// The highest index.
pub const INDEX_MAX: u32 = 1_000_000_000;

/// Indices in ascending order, such as `1-9:2,20`. There is at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArrayIndices {
    runs: Vec<IndexRun>,
    len: u32,
}

/// Evenly spaced indices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct IndexRun {
    first: u32,
    last: u32,
    step: u32,
    /// The number of indices before it.
    position: u32,
}

/// Why a text is no list of indices.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ArrayError {
    /// A part is malformed.
    #[error(
        "{0:?} is not a valid range of array indices; use a list such as 1-9,20 or 0-100:5, with \
         indices up to {INDEX_MAX}"
    )]
    Range(String),
    /// The text after `%` is no number.
    #[error("%{0} is not a valid limit on running jobs; use a number, as in 1-100%10")]
    Throttle(String),
    /// There are too many indices.
    #[error("the array has more than {ARRAY_LEN_MAX} jobs; split it")]
    TooLong,
}

impl IndexRun {
    fn parse(text: &str) -> Option<Self> {
        let number = |text: &str| text.trim().parse().ok().filter(|n| *n <= INDEX_MAX);
        let (range, step) = text.split_once(':').unwrap_or((text, "1"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last, step): (u32, u32, u32) = (number(first)?, number(last)?, number(step)?);
        let last = last - last.checked_sub(first)?.checked_rem(step)?;
        Some(Self {
            first,
            last,
            step,
            position: 0,
        })
    }

    fn iter(self) -> impl Iterator<Item = u32> {
        (self.first..=self.last).step_by(self.step as usize)
    }
}

impl FromStr for ArrayIndices {
    type Err = ArrayError;

    fn from_str(text: &str) -> Result<Self, ArrayError> {
        let (mut runs, mut len) = (Vec::new(), 0);
        for part in text.split(',') {
            let run = IndexRun::parse(part);
            let run = run.ok_or_else(|| ArrayError::Range(format!("{part:.40}")))?;
            runs.push(IndexRun {
                position: len,
                ..run
            });
            len += (run.last - run.first) / run.step + 1;
            if len > ARRAY_LEN_MAX {
                return Err(ArrayError::TooLong);
            }
        }
        if runs.is_sorted_by(|a, b| a.last < b.first) {
            return Ok(Self { runs, len });
        }
        let mut all: Vec<u32> = runs.into_iter().flat_map(IndexRun::iter).collect();
        all.sort_unstable();
        all.dedup();
        format_indices(&all).parse()
    }
}

impl fmt::Display for ArrayIndices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for run in &self.runs {
            write!(
                f,
                "{}{}",
                if run.position == 0 { "" } else { "," },
                run.first
            )?;
            match run.step {
                _ if run.first == run.last => {}
                1 => write!(f, "-{}", run.last)?,
                step => write!(f, "-{}:{step}", run.last)?,
            }
        }
        Ok(())
    }
}

impl ArrayIndices {
    /// The number of indices.
    pub const fn count(&self) -> u32 {
        self.len
    }

    /// All indices.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.runs.iter().flat_map(|run| run.iter())
    }

    /// The lowest index, the highest, and the step if the array is one range.
    pub fn bounds(&self) -> (u32, u32, u32) {
        match self.runs.as_slice() {
            [only] => (only.first, only.last, only.step),
            [first, .., last] => (first.first, last.last, 1),
            [] => (0, 0, 1),
        }
    }

    /// How many indices are lower than `index`, if it is one of them.
    pub fn position(&self, index: u32) -> Option<u32> {
        let run = self
            .runs
            .get(self.runs.partition_point(|it| it.last < index))?;
        let offset = index.checked_sub(run.first)?;
        (offset % run.step == 0).then(|| run.position + offset / run.step)
    }

    /// The number that identifies one job of a Slurm array, which reserves an id for each. As in
    /// Slurm, the last job has the array's own id.
    pub fn job_id(&self, cluster: u32, index: u32) -> u32 {
        let offset = self.position(index).map_or(0, |at| (at + 1) % self.len);
        cluster.saturating_add(offset)
    }

    /// The index of a job other than the last, by its [`Self::job_id`].
    pub fn index_of_id(&self, cluster: u32, id: u32) -> Option<u32> {
        let offset = id.checked_sub(cluster).filter(|it| *it < self.len)?;
        let position = offset.checked_sub(1)?;
        let n_before = self.runs.partition_point(|it| it.position <= position);
        let run = self.runs.get(n_before.checked_sub(1)?)?;
        Some(run.first + (position - run.position) * run.step)
    }
}

/// Formats ascending indices as Slurm does: with a step if many are evenly spaced.
pub fn format_indices(indices: &[u32]) -> String {
    if let [first, second, .., last] = *indices
        && indices.len() > 5
        && last - first > 10
        && second - first > 1
        && indices.windows(2).all(|it| it[1] - it[0] == second - first)
    {
        return format!("{first}-{last}:{}", second - first);
    }
    let ranges = indices.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    ranges.collect::<Vec<_>>().join(",")
}

/// The value of `--array`: indices, and after `%` how many jobs may run at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArrayRequest {
    /// The indices.
    pub indices: ArrayIndices,
    /// The limit on running jobs.
    pub throttle: Option<u32>,
}

impl FromStr for ArrayRequest {
    type Err = ArrayError;

    fn from_str(text: &str) -> Result<Self, ArrayError> {
        let text = text.replace(['[', ']'], "");
        let (indices, throttle) = text.split_once('%').unwrap_or((&text, "0"));
        let invalid = |_| ArrayError::Throttle(format!("{throttle:.40}"));
        Ok(Self {
            indices: indices.parse()?,
            throttle: Some(throttle.parse().map_err(invalid)?).filter(|n| *n > 0),
        })
    }
}

/// Puts an index into what the user of an array wrote.
pub fn with_index(written: &str, index: &str) -> String {
    let parts = written.split(ESCAPED_MARK);
    Vec::from_iter(parts.map(|it| it.replace(INDEX_MARK, index))).join(INDEX_MARK)
}

/// The warning for a word whose `%a` may be meant for the program, as in `date +%a`.
pub fn format_note(word: &str) -> Option<String> {
    let rest = word.replace(ESCAPED_MARK, "");
    let is_format = rest.contains("+%") || rest.contains("strftime");
    (is_format && rest.contains(INDEX_MARK)).then(|| {
        format!(
            "the index replaces {INDEX_MARK} even in a date's format; there, write {ESCAPED_MARK}"
        )
    })
}

/// Makes a submission this array.
pub fn apply(array: &ArrayRequest, cluster: &mut ClusterSubmission) {
    let options = super::of_mut(&mut cluster.template);
    options.array_indices = Some(array.indices.to_string());
    options.array_throttle = array.throttle.or(options.array_throttle);
    cluster.procs = vec![ProcRun {
        count: array.indices.count(),
        changes: None,
    }];
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn lists_are_sorted_and_invalid_ones_are_rejected() {
        let normal = |text: &str| text.parse::<ArrayIndices>().map(|it| it.to_string());
        assert_eq!(normal("1-8:2,20").unwrap(), "1-7:2,20");
        assert_eq!(normal("9,3-5,4").unwrap(), "3-5,9");
        for text in ["", "x", "5-1", "1-", "1-5:0", "1,,2", "4000000000"] {
            assert!(matches!(normal(text), Err(ArrayError::Range(_))), "{text}");
        }
        assert_eq!(normal("0-999999999"), Err(ArrayError::TooLong));
        assert_eq!("1-9%2".parse::<ArrayRequest>().unwrap().throttle, Some(2));
        assert!("1-9%".parse::<ArrayRequest>().is_err());
    }

    proptest! {
        #[test]
        fn every_job_has_its_own_id(ranges in prop::collection::vec((0..60u32, 0..30u32, 1..4u32), 1..4)) {
            let parts = ranges.iter().map(|(a, n, step)| format!("{a}-{}:{step}", a + n));
            let array: ArrayIndices = parts.collect::<Vec<_>>().join(",").parse().unwrap();
            let indices: Vec<u32> = array.iter().collect();
            let reread: ArrayIndices = format_indices(&indices).parse().unwrap();
            prop_assert!(reread.iter().eq(array.iter()));
            let (last, others) = indices.split_last().unwrap();
            prop_assert_eq!(array.job_id(7, *last), 7);
            for index in others {
                prop_assert_eq!(array.index_of_id(7, array.job_id(7, *index)), Some(*index));
            }
            prop_assert_eq!(array.index_of_id(7, 7 + array.count()), None);
        }
    }
}
