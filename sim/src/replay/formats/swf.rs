//! The Standard Workload Format of the Parallel Workloads Archive: 18 numbers per job, in which -1
//! means unknown, and comments that start with `;`.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::cells::{CellSplitter, Cells};
use super::numbers::{DecimalMark, DecimalMarkSurvey, is_number};
use super::table::is_blank;
use crate::replay::error::TraceError;
use crate::replay::trace::{ReplaySize, TraceFormat, TraceJob, WorkloadTrace, round_up};

// The fields, numbered from 1 as in the format's definition.
const SUBMIT: usize = 2;
const WAIT: usize = 3;
const RUN: usize = 4;
const PROCESSORS: usize = 5;
const REQUESTED_PROCESSORS: usize = 8;
const REQUESTED_TIME: usize = 9;
const REQUESTED_KIB_PER_PROCESSOR: usize = 10;
const STATUS: usize = 11;
const USER: usize = 12;
const GROUP: usize = 13;

const N_FIELDS: usize = 18;
const CANCELLED: f64 = 5.0;
/// The characters that a spreadsheet adds around the words of a line.
const PADDING: [char; 5] = [' ', '\t', ',', ';', '"'];
/// How many rows are searched for a job. A title or the names of the fields may come first.
const LEADING_ROWS_MAX: usize = 30;

struct SwfRow<'a> {
    cells: Cells<'a>,
    mark: DecimalMark,
}

impl SwfRow<'_> {
    fn get(&self, field: usize) -> Option<f64> {
        self.mark.number(self.cells.get(field - 1)?.trim())
    }

    fn positive(&self, field: usize) -> Option<f64> {
        self.get(field).filter(|value| *value > 0.0)
    }

    /// Whether the row is one of several runs of a job that was swapped out.
    fn is_partial(&self) -> bool {
        self.get(STATUS).is_some_and(|it| (2.0..=4.0).contains(&it))
    }

    fn job(&self) -> Result<TraceJob, &'static str> {
        let mut used = self.cells.iter().take(GROUP);
        if self.cells.len() < PROCESSORS || used.any(|word| self.mark.signed(word.trim()).is_none())
        {
            return Err("is not a row of numbers");
        }
        let submit = self.get(SUBMIT).ok_or("has no submit time")?;
        let processors = (self.positive(PROCESSORS))
            .or_else(|| self.positive(REQUESTED_PROCESSORS))
            .ok_or("has no processor count")?;
        let kib = self.get(REQUESTED_KIB_PER_PROCESSOR).unwrap_or(0.0) * processors;
        let is_cancelled = self.get(STATUS) == Some(CANCELLED);
        let job = TraceJob {
            submit,
            run: self.get(RUN).filter(|run| *run > 0.0 || !is_cancelled),
            requested: self.get(REQUESTED_TIME),
            recorded_wait: self.get(WAIT),
            size: ReplaySize::of_job(round_up(processors * 1000.0), round_up(kib / 1024.0), 0),
            ..TraceJob::default()
        };
        let name = |prefix, field| self.get(field).map(|id| format!("{prefix}{id}"));
        let user = name("user", USER).unwrap_or_default();
        Ok(job.of_user(&user, name("group", GROUP).as_deref()))
    }
}

/// The number in a comment such as `; MaxProcs: 128`.
fn header(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        let value = value.trim_matches(PADDING).split([' ', '\t', '(']).next();
        let value = value.filter(|_| name.trim_matches(PADDING).eq_ignore_ascii_case(key))?;
        value
            .trim_matches(PADDING)
            .parse()
            .ok()
            .filter(|count| *count > 0)
    })
}

/// The words of a line, without its comment.
fn words(line: &str) -> Cells<'_> {
    let data = line.split(';').next().unwrap_or_default();
    let words = data.split_whitespace().map(|it| it.trim_matches(PADDING));
    words
        .filter(|it| !it.is_empty())
        .map(Cow::Borrowed)
        .collect()
}

fn starts_with_numbers(cells: &Cells<'_>) -> bool {
    cells
        .get(..PROCESSORS)
        .is_some_and(|first| first.iter().all(|it| is_number(it.trim())))
}

/// The cells of a job that a spreadsheet has saved with this delimiter.
fn delimited<'a>(line: &'a str, splitter: &mut CellSplitter) -> Option<Cells<'a>> {
    if line.matches(splitter.delimiter).count() < N_FIELDS - 1 {
        return None;
    }
    let mut cells = splitter.split(line);
    let is_filled = |cell: &Cow<'_, str>| !cell.trim().is_empty();
    // The spaces that align the columns may have become empty cells.
    if cells.iter().filter(|it| is_filled(it)).count() >= N_FIELDS {
        cells.retain(is_filled);
    }
    is_number(cells.first()?.trim())
        .then_some(cells)
        .filter(|it| {
            it.iter()
                .take(GROUP)
                .all(|it| !is_filled(it) || is_number(it.trim()))
        })
}

/// Each line that is not a comment, with its number and its cells.
fn split_lines(text: &str) -> impl Iterator<Item = (usize, &str, Cells<'_>)> {
    let mut splitters = b";\t,".map(CellSplitter::new);
    let lines = (1..).zip(text.lines()).filter(|(_, line)| !is_blank(line));
    lines.filter_map(move |(number, line)| {
        let cells = splitters.iter_mut().find_map(|it| delimited(line, it));
        let cells = cells.unwrap_or_else(|| words(line));
        (!cells.is_empty()).then_some((number, line, cells))
    })
}

pub(super) fn is_first_line(line: &str) -> bool {
    (line.starts_with(';') && !is_blank(line)) || starts_with_numbers(&words(line))
}

pub(super) fn has_whole_row(text: &str) -> bool {
    let mut rows = split_lines(text).take(LEADING_ROWS_MAX);
    rows.any(|(.., cells)| cells.len() == N_FIELDS && cells.iter().all(|it| is_number(it.trim())))
}

fn decimal_mark(text: &str) -> Result<DecimalMark, TraceError> {
    let mut survey = DecimalMarkSurvey::default();
    for (number, line, cells) in split_lines(text) {
        // In the format's own layout, a point is always a decimal point.
        if line.contains([',', ';', '\t']) {
            cells.iter().for_each(|it| survey.note(number, it.trim()));
        }
    }
    survey.finish()
}

pub(super) fn read(text: &str) -> Result<WorkloadTrace, TraceError> {
    let mark = decimal_mark(text)?;
    let rows = || split_lines(text).map(|(number, _, cells)| (number, SwfRow { cells, mark }));
    let whole = rows().filter(|(_, row)| !row.is_partial());
    let whole: BTreeSet<_> = whole.map(|(_, mut row)| row.cells.swap_remove(0)).collect();
    let jobs = rows().map(|(number, row)| {
        let job = if row.is_partial() && whole.contains(&row.cells[0]) {
            Err("is a part of a job that also has a row for the whole")
        } else {
            row.job()
        };
        (number, job.map_err(str::to_owned))
    });
    let mut trace = WorkloadTrace::from_rows(TraceFormat::Swf, jobs);
    // A node may have several processors, so `MaxNodes` is only a lower bound.
    let widest = trace
        .jobs
        .iter()
        .map(|job| job.size.cpus_milli.div_ceil(1000));
    trace.processors =
        header(text, "MaxProcs").or_else(|| widest.chain(header(text, "MaxNodes")).max());
    Ok(trace)
}
