//! Text with a header of column names: delimited, or in fixed widths under a line of dashes.

use std::ops::Range;

use super::cells::{CellSplitter, Cells};
use super::numbers::{DecimalMark, DecimalMarkSurvey};
use crate::replay::error::TraceError;

/// How many lines are searched for the header. A title or export details may come before it.
const HEADER_LINES_MAX: usize = 30;
/// `sacct --format ALL` has about 120 columns. Every row costs time for each fixed column.
const FIXED_COLUMNS_MAX: usize = 256;

#[derive(Debug)]
enum ColumnLayout {
    Delimited(u8),
    /// The bytes of each column.
    Fixed(Vec<Range<usize>>),
}

#[derive(Debug)]
pub(super) struct TextTable<'a> {
    /// The text below the header.
    body: &'a str,
    layout: ColumnLayout,
    /// The known columns that the table has, with their positions.
    columns: Vec<(&'static str, usize)>,
    /// The number of cells in the header.
    width: usize,
    /// The same without the empty cells at its end.
    named_width: usize,
    /// The number of the header's last line.
    header_end: usize,
}

#[derive(Debug)]
pub(super) struct TextRow<'a> {
    table: &'a TextTable<'a>,
    cells: Cells<'a>,
}

impl TextRow<'_> {
    /// The trimmed cell, or `None` if it has no value or the table has no such column.
    pub(super) fn get(&self, column: &str) -> Option<&str> {
        let cell = self.cells.get(self.table.position(column)?)?.trim();
        // Data frames and databases write missing values in several ways.
        Some(cell).filter(|it| !matches!(*it, "" | "NA" | "<NA>" | "NaN" | "NaT" | "NULL"))
    }
}

impl<'a> TextTable<'a> {
    /// The header is the line that names the most of the `known` columns, which are in lower case.
    pub(super) fn new(text: &'a str, known: &[&'static str]) -> Self {
        let table = |names: Cells<'_>, layout, body, header_end| {
            let find =
                |name: &&'static str| Some((*name, names.iter().position(|it| is_name(it, name))?));
            Self {
                columns: known.iter().filter_map(find).collect(),
                width: names.len(),
                named_width: filled_width(&names),
                body,
                layout,
                header_end,
            }
        };
        let mut best = table(Vec::new(), ColumnLayout::Delimited(b','), "", 0);
        let mut consider = |other: Self| {
            if other.columns.len() > best.columns.len() {
                best = other;
            }
        };
        let mut splitters = b"|,;\t".map(|it| (it, CellSplitter::new(it)));
        let (mut rest, mut number) = (text, 0);
        for _ in 0..HEADER_LINES_MAX {
            let Some((header, _)) = next_line(&mut rest, &mut number) else {
                break;
            };
            let (mut body, mut header_end) = (rest, number);
            if let Some((rule, _)) = next_line(&mut body, &mut header_end)
                && rule.trim_end().chars().all(|c| c == '-' || c == ' ')
            {
                let spans = spans(rule.trim_end());
                consider(table(
                    fixed_cells(header, &spans),
                    ColumnLayout::Fixed(spans),
                    body,
                    header_end,
                ));
            }
            for (delimiter, splitter) in &mut splitters {
                let layout = ColumnLayout::Delimited(*delimiter);
                consider(table(splitter.split(header), layout, rest, number));
            }
        }
        best
    }

    pub(super) fn has(&self, column: &str) -> bool {
        self.position(column).is_some()
    }

    fn position(&self, column: &str) -> Option<usize> {
        let found = self.columns.iter().find(|(name, _)| *name == column);
        found.map(|(_, at)| *at)
    }

    /// The decimal mark that the numbers in these columns use.
    pub(super) fn decimal_mark(&self, columns: &[&str]) -> Result<DecimalMark, TraceError> {
        let mut survey = DecimalMarkSurvey::default();
        for (line, row) in self.valid_rows() {
            let cells = columns.iter().filter_map(|column| row.get(column));
            cells.for_each(|cell| survey.note(line, cell));
        }
        survey.finish()
    }

    pub(super) fn valid_rows(&self) -> impl Iterator<Item = (usize, TextRow<'_>)> {
        self.rows()
            .filter_map(|(line, row)| Some((line, row.ok()?)))
    }

    /// Each row with its line number, or the reason why it cannot be split.
    pub(super) fn rows(&self) -> impl Iterator<Item = (usize, Result<TextRow<'_>, String>)> {
        let (mut rest, mut number, mut splitter) = (self.body, self.header_end, None);
        std::iter::from_fn(move || {
            let (line, onward) = next_line(&mut rest, &mut number)?;
            let first_line = number;
            let cells = match &self.layout {
                ColumnLayout::Fixed(spans) => fixed_cells(line, spans),
                ColumnLayout::Delimited(delimiter) => {
                    let splitter = splitter.get_or_insert_with(|| CellSplitter::new(*delimiter));
                    if let Some((cells, after)) = self.multiline_row(splitter, line, onward) {
                        number += rest[..rest.len() - after.len()].lines().count();
                        rest = after;
                        cells
                    } else if *delimiter == b'|' {
                        // A spreadsheet that split the lines at commas has padded the short ones.
                        splitter.split(line.trim_end_matches(','))
                    } else {
                        splitter.split(line)
                    }
                }
            };
            Some((first_line, self.row(cells)))
        })
    }

    /// The row at the start of `onward`, if `line` ends within a quoted cell of it.
    fn multiline_row(
        &self,
        splitter: &mut CellSplitter,
        line: &str,
        onward: &'a str,
    ) -> Option<(Cells<'a>, &'a str)> {
        if line.matches('"').count().is_multiple_of(2) {
            return None;
        }
        // Stray quotes in two complete rows of `sacct` must not join those rows.
        let is_complete = |line: &str| line.split(splitter.delimiter).count() >= self.width;
        if onward.lines().take(2).all(is_complete) {
            return None;
        }
        let row = splitter.quoted_row(onward, self.width);
        row.filter(|(cells, _)| cells.len() == self.width)
    }

    fn row<'b>(&'b self, mut cells: Cells<'b>) -> Result<TextRow<'b>, String> {
        // `sacct` does not escape the delimiter in a job's name. Extra commas may also come from a
        // TRES list, and then the name's end is unknown.
        let n_cells = match self.layout {
            ColumnLayout::Delimited(b'|') => cells.len(),
            ColumnLayout::Delimited(b',') if self.has("alloctres") || self.has("reqtres") => 0,
            _ => filled_width(&cells),
        };
        if let Some(at) = self.position("jobname")
            && n_cells > self.width
        {
            cells.drain(at..at + n_cells - self.width);
        }
        if cells.len() < self.named_width || filled_width(&cells) > self.width {
            return Err("has more or fewer fields than the header".to_owned());
        }
        if self
            .columns
            .iter()
            .all(|(name, at)| is_name(&cells[*at], name))
        {
            return Err("repeats the header".to_owned());
        }
        let row = TextRow { table: self, cells };
        let mut ids = ["jobid", "name", "sn"].iter().filter_map(|it| row.get(it));
        if ids.any(|id| {
            ["total", "totals", "grandtotal", "sum"]
                .iter()
                .any(|it| is_name(id, it))
        }) {
            return Err("is a row of totals".to_owned());
        }
        Ok(row)
    }
}

/// Takes the next line with content from `rest`, and counts the lines in `number`. Also returns
/// the text from that line on.
fn next_line<'a>(rest: &mut &'a str, number: &mut usize) -> Option<(&'a str, &'a str)> {
    while !rest.is_empty() {
        let onward = *rest;
        let (line, after) = onward.split_once('\n').unwrap_or((onward, ""));
        (*rest, *number) = (after, *number + 1);
        if !is_blank(line) {
            return Some((line, onward));
        }
    }
    None
}

/// Whether a line has only empty cells, or is a code fence of Markdown.
pub(super) fn is_blank(line: &str) -> bool {
    let is_padding = |c: char| c.is_whitespace() || "|,;\"".contains(c);
    line.starts_with("```")
        || (line.chars().all(is_padding) && line.matches('"').count().is_multiple_of(2))
}

/// Compares without case, spaces and punctuation, so that `Cpu Milli` is `cpu_milli`.
fn is_name(cell: &str, name: &str) -> bool {
    let letters = cell.chars().filter(|c| c.is_alphanumeric());
    letters
        .map(|c| c.to_ascii_lowercase())
        .eq(name.chars().filter(|c| *c != '_'))
}

fn filled_width(cells: &Cells<'_>) -> usize {
    let last = cells.iter().rposition(|it| !it.trim().is_empty());
    last.map_or(0, |at| at + 1)
}

fn fixed_cells<'a>(line: &'a str, spans: &[Range<usize>]) -> Cells<'a> {
    // `sacct` pads by bytes.
    let cell = |span: &Range<usize>| {
        let span = span.start.min(line.len())..span.end.min(line.len());
        String::from_utf8_lossy(&line.as_bytes()[span])
    };
    spans.iter().map(cell).collect()
}

/// The positions of the runs of dashes.
fn spans(rule: &str) -> Vec<Range<usize>> {
    let mut start = 0;
    let spans = rule.split(' ').map(|dashes| {
        let span = start..start + dashes.len();
        start = span.end + 1;
        span
    });
    spans
        .filter(|span| !span.is_empty())
        .take(FIXED_COLUMNS_MAX)
        .collect()
}
