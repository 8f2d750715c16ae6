//! Job tables: a compact form of many jobs, as a few patterns and one short row per job.
//!
//! A pattern is a job description with placeholders (marks) in its strings. A row names its pattern
//! and has one word per placeholder. The queue only substitutes words, so a stored job never
//! depends on the submit language.

use std::borrow::Cow;

use allotment_proto::internal::allot::{JobSpec, JobTable};
use bytes::Bytes;

/// Starts a placeholder. Unicode reserves both delimiter characters for internal use.
pub const MARK: char = '\u{FDD0}';
const MARK_END: char = '\u{FDD1}';

/// The maximum total size of the rows in one submission, in bytes.
pub const ROWS_MAX: usize = 256 * 1024 * 1024;
/// The longest row, in bytes.
pub const ROW_MAX: usize = 8 * 1024;
/// The maximum number of placeholders in a pattern. With [`ROW_MAX`] it bounds the size of a job.
pub const MARKS_MAX: usize = 512;
/// The name prefix of a spool that holds rows. Spools of input files are named by cluster id.
pub const ROWS_SPOOL: &str = "rows";
/// The name of the spooled file that holds a table's rows.
pub const ROWS_FILE: &str = "/rows";

/// The placeholder for word `index` of a row.
pub fn mark(index: usize) -> String {
    format!("{MARK}{index}{MARK_END}")
}

/// Replaces the placeholders in `text` with `words`.
pub fn fill<'a>(text: &'a str, words: &[&str]) -> Cow<'a, str> {
    let mut parts = text.split(MARK);
    let head = parts.next().unwrap_or_default();
    if head.len() == text.len() {
        return Cow::Borrowed(text);
    }
    let mut filled = String::with_capacity(text.len() + 32);
    filled.push_str(head);
    for part in parts {
        let known = part.split_once(MARK_END).and_then(|(index, rest)| {
            let word = words.get(index.parse::<usize>().ok()?)?;
            Some([*word, rest])
        });
        match known {
            Some(pieces) => filled.extend(pieces),
            None => {
                filled.push(MARK);
                filled.push_str(part);
            }
        }
    }
    Cow::Owned(filled)
}

/// The strings of a job that may contain placeholders.
fn texts(spec: &mut JobSpec) -> impl Iterator<Item = &mut String> {
    let lists = [
        &mut spec.arguments,
        &mut spec.transfer_input,
        &mut spec.transfer_output,
    ];
    let pairs = [&mut spec.environment, &mut spec.output_remaps];
    let pairs = pairs.into_iter().flatten().flat_map(|list| &mut list.items);
    let attributes = spec.attributes.iter_mut().flat_map(|list| &mut list.items);
    let paths = [
        &mut spec.initial_dir,
        &mut spec.input,
        &mut spec.output,
        &mut spec.error,
        &mut spec.log,
        &mut spec.output_destination,
    ];
    (lists.into_iter().flatten().flat_map(|list| &mut list.items))
        .chain(pairs.flat_map(|pair| [&mut pair.name, &mut pair.value]))
        .chain(attributes.map(|attribute| &mut attribute.value))
        .chain(paths.into_iter().flatten())
}

/// Replaces the placeholders in a whole job description.
pub fn fill_spec(spec: &mut JobSpec, words: &[&str]) {
    for text in texts(spec) {
        if let Cow::Owned(filled) = fill(text, words) {
            *text = filled;
        }
    }
}

/// Counts the placeholders in a job description.
pub fn count_marks(spec: &JobSpec) -> usize {
    let mut spec = spec.clone();
    texts(&mut spec).map(|t| t.matches(MARK).count()).sum()
}

/// How many words a row of this pattern must have.
fn n_words(pattern: &JobSpec) -> usize {
    let last = |text: &mut String| {
        let index = |part: &str| part.split_once(MARK_END)?.0.parse::<usize>().ok();
        text.split(MARK).skip(1).filter_map(index).max()
    };
    let last = texts(&mut pattern.clone()).filter_map(last).max();
    last.map_or(0, |index| index.saturating_add(1))
}

/// Why a job table is malformed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JobTableError {
    #[error(
        "a job table must be at most {ROWS_MAX} bytes of UTF-8 lines without NUL, each with a final newline"
    )]
    InvalidText,
    #[error(
        "row {row} of a job table refers to no pattern, lacks a word for it, or exceeds {ROW_MAX} bytes"
    )]
    InvalidRow { row: usize },
}

/// A table with an index of its rows.
#[derive(Debug, Clone, PartialEq)]
pub struct IndexedJobTable {
    first: u32,
    patterns: Vec<JobSpec>,
    rows: Bytes,
    /// Where each row ends, after its newline.
    ends: Vec<u32>,
}

/// One job of a table.
#[derive(Debug, Clone, Copy)]
pub struct JobTableRow<'a> {
    /// The index of its pattern.
    pub index: usize,
    /// The job's changes to the template, with placeholders.
    pub pattern: &'a JobSpec,
    words: &'a str,
}

impl<'a> JobTableRow<'a> {
    /// The values of its placeholders.
    pub fn words(&self) -> Vec<&'a str> {
        self.words.split_terminator(' ').collect()
    }
}

fn parse(row: &str) -> Option<(usize, &str)> {
    let digits = row.bytes().take_while(u8::is_ascii_digit).count();
    let (index, words) = row.split_at(digits);
    let words = words
        .strip_prefix(' ')
        .or_else(|| words.is_empty().then_some(""))?;
    Some((index.parse().ok()?, words))
}

/// The first `n` rows of a submitted table. `None` if they are invalid.
pub(crate) fn first_rows(table: &JobTable, n: usize) -> Option<IndexedJobTable> {
    let rows = table.rows.as_ref()?;
    let lines = rows.split_inclusive(|byte| *byte == b'\n');
    let rows = Some(rows.slice(..lines.take(n).map(<[u8]>::len).sum::<usize>()));
    let table = IndexedJobTable::new(JobTable {
        rows,
        ..table.clone()
    })
    .ok()?;
    let is_small = |row: JobTableRow<'_>| count_marks(row.pattern) <= MARKS_MAX;
    (table
        .procs()
        .all(|proc| table.row(proc).is_some_and(is_small)))
    .then_some(table)
}

impl From<&IndexedJobTable> for JobTable {
    fn from(table: &IndexedJobTable) -> Self {
        Self {
            first: table.first,
            patterns: table.patterns.clone(),
            rows: Some(table.rows.clone()),
            spool: None,
        }
    }
}

impl IndexedJobTable {
    /// Validates and indexes a table.
    ///
    /// # Errors
    /// The rows are not valid text, or a row is too long or refers to no pattern.
    pub fn new(table: JobTable) -> Result<Self, JobTableError> {
        let rows = table.rows.unwrap_or_default();
        let text = std::str::from_utf8(&rows).ok();
        let text = text
            .filter(|text| text.ends_with('\n') && text.len() <= ROWS_MAX && !text.contains('\0'))
            .ok_or(JobTableError::InvalidText)?;
        let (mut ends, mut end) = (Vec::new(), 0);
        for row in text.split_terminator('\n') {
            let is_valid = parse(row).is_some_and(|(index, _)| index < table.patterns.len());
            if !is_valid || row.len() > ROW_MAX {
                return Err(JobTableError::InvalidRow { row: ends.len() });
            }
            end += row.len() + 1;
            ends.push(u32::try_from(end).unwrap_or(u32::MAX));
        }
        ends.shrink_to_fit();
        Ok(Self {
            first: table.first,
            patterns: table.patterns,
            rows,
            ends,
        })
    }

    /// Checks that no placeholder would be left in a job. A stored table is not checked.
    pub(crate) fn check_words(&self) -> Result<(), JobTableError> {
        let needed = Vec::from_iter(self.patterns.iter().map(n_words));
        let is_short =
            |row: JobTableRow<'_>| row.words.split_terminator(' ').count() < needed[row.index];
        match self
            .procs()
            .position(|proc| self.row(proc).is_some_and(is_short))
        {
            Some(row) => Err(JobTableError::InvalidRow { row }),
            None => Ok(()),
        }
    }

    /// The numbers of its jobs.
    pub fn procs(&self) -> std::ops::Range<u32> {
        let count = u32::try_from(self.ends.len()).unwrap_or(u32::MAX);
        self.first..self.first.saturating_add(count)
    }

    /// Its patterns.
    pub fn patterns(&self) -> &[JobSpec] {
        &self.patterns
    }

    /// The row of job `proc`, if this table has it.
    pub fn row(&self, proc: u32) -> Option<JobTableRow<'_>> {
        let at = proc.checked_sub(self.first)? as usize;
        let end = *self.ends.get(at)? as usize;
        let start = at.checked_sub(1).and_then(|before| self.ends.get(before));
        let bytes = self.rows.get(start.map_or(0, |n| *n as usize)..end - 1)?;
        let (index, words) = parse(std::str::from_utf8(bytes).ok()?)?;
        Some(JobTableRow {
            index,
            pattern: self.patterns.get(index)?,
            words,
        })
    }
}
