//! Turns the jobs of a large `queue` statement into a [job table](crate::internal::table).
//!
//! Building a job takes tens of microseconds, so most jobs are never built here. The values that
//! differ between jobs are split into words and punctuation. Jobs with the same punctuation parse
//! alike, so one job is built with placeholders for the words and serves as their pattern. A
//! pattern is used only if it reproduces the job that it was made from.
//!
//! - `shape`: a second pattern with shorter rows, for punctuation that many jobs have.

mod shape;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;

use allotment_proto::internal::allot::{JobSpec, JobTable};
use prost::Message as _;

use super::job::JobSpecBuilder;
use super::macros::{MacroColumn, Macros};
use super::queue::{QueuePlan, has_byte};
use super::{SubmitFileError, spec};
use crate::internal::table::{self, MARKS_MAX, ROW_MAX, ROWS_MAX};
use shape::{Affixes, RowShape};

/// The maximum number of bytes of words in a row, which also holds the index of its pattern.
const WORDS_MAX: usize = ROW_MAX - 16;

/// A pattern gets a new shape whenever this many jobs have fitted none. Fewer would not repay the
/// pattern that each shape adds.
const JOBS_PER_SHAPE: usize = 1024;
/// No shape is added beyond this many bytes of patterns, which leaves the rest to those that jobs need.
const SHAPED_BYTES_MAX: usize = super::DESCRIPTION_MAX / 16;
/// The capacity reserved per row, so that rows are seldom copied. Unused capacity is never touched.
const ROW_RESERVED: usize = 64;

/// The position of a job within a statement.
#[derive(Debug, Clone, Copy)]
struct JobPosition<'a, 'p> {
    proc: u32,
    row: usize,
    step: u32,
    item: &'a [&'p str],
}

/// Where a column's value comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ColumnSource {
    Item(usize),
    Proc,
    Expansion,
}

/// The jobs of one `queue` statement, and their cluster.
pub(super) struct QueueStatement<'a> {
    pub(super) line: usize,
    pub(super) plan: &'a QueuePlan,
    pub(super) cluster: u32,
    pub(super) first: u32,
    pub(super) template: &'a JobSpec,
}

/// A pattern that jobs can share.
struct SharedPattern {
    /// Its index, as written in rows.
    index: String,
    /// The paths to check for each job.
    paths: JobSpec,
}

/// The pattern for the jobs with one punctuation.
struct PunctuationPattern {
    index: usize,
    pattern: SharedPattern,
    /// The common affixes of each word, across the `n_jobs` jobs that used the pattern.
    affixes: Vec<Affixes>,
    n_jobs: usize,
    shaped: Option<Rc<(RowShape, SharedPattern)>>,
}

struct Compactor<'a> {
    statement: &'a QueueStatement<'a>,
    columns: Vec<MacroColumn>,
    sources: Vec<ColumnSource>,
    patterns: Vec<JobSpec>,
    pattern_bytes: usize,
    /// The patterns, keyed by the punctuation of their jobs.
    by_punctuation: BTreeMap<String, PunctuationPattern>,
    /// The shape that the next job probably has.
    latest_shape: Option<Rc<(RowShape, SharedPattern)>>,
    rows: String,
    /// The punctuation key and the words of the current job.
    key: String,
    words: String,
}

/// The table of a statement's jobs; `None` if they cannot share patterns.
///
/// # Errors
/// The errors of the first invalid job, or the table is too large.
pub(super) fn compact(
    statement: &QueueStatement<'_>,
    macros: &mut Macros<'_>,
    builder: &mut JobSpecBuilder<'_>,
) -> Result<Option<JobTable>, Vec<SubmitFileError>> {
    let (line, plan) = (statement.line, statement.plan);
    let (built, columns, draws) =
        macros.with_columns(&[], Vec::new(), || builder.build(line, macros));
    // A column has one value per job, but two random draws must be independent.
    if built?.parallel.is_some() || draws > 1 {
        return Ok(None);
    }
    let mut compactor = Compactor {
        statement,
        columns: Vec::new(),
        sources: Vec::new(),
        patterns: Vec::new(),
        pattern_bytes: 0,
        by_punctuation: BTreeMap::new(),
        latest_shape: None,
        rows: String::with_capacity(plan.jobs() * ROW_RESERVED),
        key: String::new(),
        words: String::new(),
    };
    compactor.set_columns(columns);
    let (mut proc, mut item, mut values) = (statement.first, Vec::new(), Vec::new());
    for row in 0..plan.rows() {
        plan.values(row, &mut item);
        for step in 0..plan.count {
            let item = &item;
            let position = JobPosition {
                proc,
                row,
                step,
                item,
            };
            compactor.add(position, &mut values, macros, builder)?;
            proc = proc.saturating_add(1);
        }
    }
    Ok(Some(JobTable {
        first: statement.first,
        patterns: compactor.patterns,
        rows: Some(compactor.rows.into()),
        spool: None,
    }))
}

impl QueueStatement<'_> {
    /// Checks the paths of a pattern with the words of a row, which follow its first space.
    ///
    /// Late materialization does not look at files in advance: earlier jobs may create them.
    fn files_exist(&self, paths: &JobSpec, row: &str, builder: &mut JobSpecBuilder<'_>) -> bool {
        spec::is_late_materialized(self.template) || {
            let words: Vec<&str> = row.split(' ').skip(1).collect();
            builder.files().are_paths_valid(paths, &words)
        }
    }
}

impl Compactor<'_> {
    fn set_columns(&mut self, columns: Vec<MacroColumn>) {
        let variables = &self.statement.plan.variables;
        let source = |column: &MacroColumn| {
            let name = column.reference.strip_prefix("$(")?.strip_suffix(')')?;
            let is_named = |variable_name: &str| variable_name.eq_ignore_ascii_case(name);
            let item = variables.iter().rposition(|variable| is_named(variable));
            let is_proc = is_named("process") || is_named("procid");
            item.map(ColumnSource::Item)
                .or_else(|| is_proc.then_some(ColumnSource::Proc))
        };
        let sources = columns.iter().map(source);
        self.sources = sources
            .map(|s| s.unwrap_or(ColumnSource::Expansion))
            .collect();
        self.columns = columns;
        self.by_punctuation.clear();
        self.latest_shape = None;
    }

    fn set_live(&self, position: JobPosition<'_, '_>, macros: &mut Macros<'_>) {
        let QueueStatement { cluster, plan, .. } = self.statement;
        macros.set_live(
            *cluster,
            position.proc,
            position.row,
            position.step,
            &plan.variables,
            position.item,
        );
    }

    /// Replaces `values` with those of the columns for one job.
    fn values<'p>(
        &self,
        position: JobPosition<'_, 'p>,
        values: &mut Vec<Cow<'p, str>>,
        macros: &mut Macros<'_>,
    ) -> Result<(), SubmitFileError> {
        let mut is_live = false;
        values.clear();
        for (column, source) in self.columns.iter().zip(&self.sources) {
            values.push(match *source {
                ColumnSource::Item(n) if !has_byte(position.item[n], b'$') => {
                    position.item[n].into()
                }
                ColumnSource::Proc => position.proc.to_string().into(),
                ColumnSource::Item(_) | ColumnSource::Expansion => {
                    if !std::mem::replace(&mut is_live, true) {
                        self.set_live(position, macros);
                    }
                    macros
                        .expand(&column.reference, self.statement.line)?
                        .into()
                }
            });
        }
        Ok(())
    }

    fn add<'p>(
        &mut self,
        position: JobPosition<'_, 'p>,
        values: &mut Vec<Cow<'p, str>>,
        macros: &mut Macros<'_>,
        builder: &mut JobSpecBuilder<'_>,
    ) -> Result<(), Vec<SubmitFileError>> {
        loop {
            self.values(position, values, macros)
                .map_err(|error| vec![error])?;
            if self.add_shaped(values, builder) {
                break;
            }
            self.split_values(values);
            if self.add_known(values, builder) {
                break;
            }
            self.set_live(position, macros);
            if let Some(index) = self.add_pattern(values, macros, builder)? {
                break self.rows.extend([&index.to_string(), &*self.words]);
            }
        }
        self.rows.push('\n');
        if self.rows.len() > ROWS_MAX || self.pattern_bytes > super::DESCRIPTION_MAX {
            return Err(vec![super::too_large(self.statement.line, position.proc)]);
        }
        Ok(())
    }

    /// Adds the row of a job if it has the latest shape.
    fn add_shaped(&mut self, values: &[Cow<'_, str>], builder: &mut JobSpecBuilder<'_>) -> bool {
        let Some((shape, pattern)) = self.latest_shape.as_deref() else {
            return false;
        };
        let start = self.rows.len();
        self.rows.push_str(&pattern.index);
        let fits = shape.write(values, &mut self.rows).is_some()
            && self
                .statement
                .files_exist(&pattern.paths, &self.rows[start..], builder);
        if !fits {
            self.rows.truncate(start);
        }
        fits
    }

    /// Adds the row of the current job if its punctuation has a pattern.
    fn add_known(&mut self, values: &[Cow<'_, str>], builder: &mut JobSpecBuilder<'_>) -> bool {
        if let Some(shaped) = self
            .by_punctuation
            .get(&self.key)
            .and_then(|it| it.shaped.clone())
        {
            self.latest_shape = Some(shaped);
            if self.add_shaped(values, builder) {
                return true;
            }
        }
        let Some(punctuation_pattern) =
            self.by_punctuation
                .get_mut(&self.key)
                .filter(|punctuation_pattern| {
                    self.words.len() < WORDS_MAX
                        && self.statement.files_exist(
                            &punctuation_pattern.pattern.paths,
                            &self.words,
                            builder,
                        )
                })
        else {
            return false;
        };
        self.rows
            .extend([&*punctuation_pattern.pattern.index, &*self.words]);
        for (affixes, word) in punctuation_pattern
            .affixes
            .iter_mut()
            .zip(self.words.split(' ').skip(1))
        {
            affixes.narrow(word);
        }
        punctuation_pattern.n_jobs += 1;
        if punctuation_pattern.n_jobs % JOBS_PER_SHAPE == 0 && self.pattern_bytes < SHAPED_BYTES_MAX
        {
            self.add_shape(values);
        }
        true
    }

    /// Adds a shape for the punctuation of the current job, and its pattern.
    fn add_shape(&mut self, values: &[Cow<'_, str>]) {
        let Some(punctuation_pattern) = self.by_punctuation.get_mut(&self.key) else {
            return;
        };
        let (mut shape, mut affixes) = (RowShape::default(), punctuation_pattern.affixes.iter());
        for (column, value) in self.columns.iter().zip(values) {
            split_words(value, column.is_text, |punctuation, word| {
                let affixes = (!word.is_empty()).then(|| affixes.next());
                shape.push(punctuation, affixes.flatten());
            });
        }
        let marks = punctuation_pattern.affixes.iter().enumerate();
        let marks: Vec<String> = marks.map(|(n, affixes)| affixes.around_mark(n)).collect();
        let marks: Vec<&str> = marks.iter().map(String::as_str).collect();
        let mut changes = self.patterns[punctuation_pattern.index].clone();
        let mut paths = punctuation_pattern.pattern.paths.clone();
        table::fill_spec(&mut changes, &marks);
        table::fill_spec(&mut paths, &marks);
        let index = self.patterns.len().to_string();
        punctuation_pattern.shaped = Some(Rc::new((shape, SharedPattern { index, paths })));
        self.latest_shape.clone_from(&punctuation_pattern.shaped);
        self.pattern_bytes += changes.encoded_len();
        self.patterns.push(changes);
    }

    /// Splits the values of a job into its key and its words.
    fn split_values(&mut self, values: &[Cow<'_, str>]) {
        let Self { key, words, .. } = self;
        key.clear();
        words.clear();
        for (column, value) in self.columns.iter().zip(values) {
            split_words(value, column.is_text, |punctuation, word| {
                key.push_str(punctuation);
                if !word.is_empty() {
                    key.push_str("\0w");
                    words.push(' ');
                    words.push_str(word);
                }
            });
            key.push_str("\0\n");
        }
    }

    /// Builds the current job and adds a pattern for it. Returns `None` if the build changed the
    /// columns, so that its values must be read again.
    fn add_pattern(
        &mut self,
        values: &[Cow<'_, str>],
        macros: &Macros<'_>,
        builder: &mut JobSpecBuilder<'_>,
    ) -> Result<Option<usize>, Vec<SubmitFileError>> {
        let line = self.statement.line;
        let mut build =
            |values| macros.with_columns(&self.columns, values, || builder.build(line, macros));
        let (job, columns, _) = build(values.iter().map(ToString::to_string).collect());
        let job = job?;
        if columns != self.columns {
            self.set_columns(columns);
            return Ok(None);
        }
        let words: Vec<&str> = self.words.split(' ').skip(1).collect();
        let reproduces = |pattern: &JobSpec| {
            let mut filled = pattern.clone();
            table::fill_spec(&mut filled, &words);
            filled == job
                && table::count_marks(pattern) <= MARKS_MAX
                && self.words.len() < WORDS_MAX
        };
        let (pattern, ..) = build(marked(&self.columns, values));
        let index = self.patterns.len();
        let pattern = match pattern.ok().filter(reproduces) {
            Some(pattern) => {
                let paths = JobSpec {
                    environment: None,
                    ..pattern.clone()
                };
                let punctuation_pattern = PunctuationPattern {
                    index,
                    pattern: SharedPattern {
                        index: index.to_string(),
                        paths,
                    },
                    affixes: words.iter().copied().map(Affixes::of).collect(),
                    n_jobs: 1,
                    shaped: None,
                };
                self.by_punctuation
                    .insert(self.key.clone(), punctuation_pattern);
                pattern
            }
            None => {
                self.words.clear();
                job
            }
        };
        let changes = spec::difference(self.statement.template, pattern).unwrap_or_default();
        self.pattern_bytes += changes.encoded_len();
        self.patterns.push(changes);
        Ok(Some(index))
    }
}

/// The values with placeholders for their words.
fn marked(columns: &[MacroColumn], values: &[Cow<'_, str>]) -> Vec<String> {
    let mut next = 0..;
    let mark = |(column, value): (&MacroColumn, &Cow<'_, str>)| {
        let mut marked = String::new();
        split_words(value, column.is_text, |punctuation, word| {
            marked.push_str(punctuation);
            if !word.is_empty() {
                marked.extend(next.next().map(table::mark));
            }
        });
        marked
    };
    columns.iter().zip(values).map(mark).collect()
}

/// Calls `on_word` with each word of a text value and what precedes it, and then with the rest.
///
/// No command that copies text gives a meaning to a word's characters. The exceptions count as
/// punctuation: a slash at either end, the scheme of a URL, and `/dev/null`.
fn split_words(value: &str, is_text: bool, mut on_word: impl FnMut(&str, &str)) {
    let (mut done, mut position) = (0, 0);
    while is_text && let Some(c) = value[position..].chars().next() {
        let start = position;
        position += word_length(&value[position..]);
        if position == start {
            position += c.len_utf8();
            continue;
        }
        let plain = value[start..position].trim_start_matches('/');
        let word = plain.trim_end_matches('/');
        if is_word(word) && !value[position..].starts_with("://") {
            on_word(&value[done..position - plain.len()], word);
            done = position - plain.len() + word.len();
        }
    }
    on_word(&value[done..], "");
}

/// Whether plain characters without a slash at their end are a word.
fn is_word(plain: &str) -> bool {
    !plain.is_empty() && !plain.starts_with('/') && !plain.ends_with("null")
}

/// How many bytes at the start of `text` can belong to a word.
fn word_length(text: &str) -> usize {
    const PLAIN: [bool; 256] = {
        let (mut plain, mut byte) = ([false; 256], 0_u8);
        while byte.is_ascii() {
            plain[byte as usize] = byte.is_ascii_alphanumeric()
                || matches!(byte, b'_' | b'-' | b'.' | b'/' | b'+' | b'@' | b'%' | b'~');
            byte += 1;
        }
        plain
    };
    let (bytes, mut position) = (text.as_bytes(), 0);
    while let Some(byte) = bytes.get(position) {
        if PLAIN[usize::from(*byte)] {
            position += 1;
            continue;
        }
        match text[position..].chars().next() {
            Some(c) if c.is_alphanumeric() => position += c.len_utf8(),
            _ => break,
        }
    }
    position
}
