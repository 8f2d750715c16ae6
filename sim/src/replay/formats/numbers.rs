//! Numbers with a decimal point or comma, and with or without thousands separators.
//!
//! `1,234` has two meanings. The file's other numbers decide between them, or it is an error.

use crate::replay::error::TraceError;

/// The thousands separators that are never a decimal mark.
const GROUP_SEPARATORS: [char; 5] = [' ', '\u{a0}', '\u{202f}', '\'', '’'];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DecimalMark {
    Point,
    Comma,
}

impl DecimalMark {
    /// A finite number that is not negative.
    pub(super) fn number(self, text: &str) -> Option<f64> {
        self.signed(text).filter(|it| it.is_finite() && *it >= 0.0)
    }

    pub(super) fn signed(self, text: &str) -> Option<f64> {
        let (mark, separator) = match self {
            Self::Point => ('.', ','),
            Self::Comma => (',', '.'),
        };
        if !text.contains(separator)
            && let Ok(value) = text.parse()
        {
            return Some(value);
        }
        let (whole, fraction) = text.split_once(mark).unwrap_or((text, ""));
        let mut groups = whole.split(|c| c == separator || GROUP_SEPARATORS.contains(&c));
        let first = groups.next()?;
        let leading = first.trim_start_matches('-');
        let mut digits = first.to_owned();
        for group in groups {
            if group.len() != 3 || !(1..=3).contains(&leading.len()) || leading.starts_with('0') {
                return None;
            }
            digits.push_str(group);
        }
        digits.extend([".", fraction]);
        digits.parse().ok()
    }
}

/// Whether the text is a number with either decimal mark.
pub(super) fn is_number(text: &str) -> bool {
    DecimalMark::Point.signed(text).is_some() || DecimalMark::Comma.signed(text).is_some()
}

/// Decides which of two notations a file uses, from the cells that are valid in only one.
#[derive(Debug, Default)]
pub(super) struct NotationVotes {
    votes: [usize; 2],
    /// The first cell with a different value in each notation, and its line.
    ambiguous: Option<(usize, String)>,
}

impl NotationVotes {
    /// Counts a cell, given its value in each notation.
    pub(super) fn note<T: PartialEq>(&mut self, line: usize, cell: &str, values: [Option<T>; 2]) {
        match values {
            [Some(_), None] => self.votes[0] += 1,
            [None, Some(_)] => self.votes[1] += 1,
            [first, second] if first != second => {
                self.ambiguous
                    .get_or_insert_with(|| (line, cell.to_owned()));
            }
            _ => {}
        }
    }

    /// The notation with the most votes. An ambiguous cell needs a unanimous vote, and is otherwise
    /// returned with its line.
    pub(super) fn choose<T: Copy>(self, notations: [T; 2]) -> Result<T, (usize, String)> {
        let [first, second] = self.votes;
        match self.ambiguous {
            Some(cell) if (first == 0) == (second == 0) => Err(cell),
            _ => Ok(notations[usize::from(second > first)]),
        }
    }
}

/// Finds the decimal mark of a file.
#[derive(Debug, Default)]
pub(super) struct DecimalMarkSurvey(NotationVotes);

impl DecimalMarkSurvey {
    const MARKS: [DecimalMark; 2] = [DecimalMark::Point, DecimalMark::Comma];

    pub(super) fn note(&mut self, line: usize, cell: &str) {
        if cell.contains(['.', ',']) {
            self.0
                .note(line, cell, Self::MARKS.map(|it| it.signed(cell)));
        }
    }

    pub(super) fn finish(self) -> Result<DecimalMark, TraceError> {
        let mark = self.0.choose(Self::MARKS);
        mark.map_err(|(line, value)| TraceError::AmbiguousNumber { line, value })
    }
}
