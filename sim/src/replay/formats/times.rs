//! Times and durations, as `sacct` prints them and as spreadsheets reformat them.
//!
//! The notation is decided once for the whole file. One that has lost the seconds, or has two
//! meanings, is an error, because it would change every job.

use std::collections::BTreeMap;
use std::ops::Range;

use jiff::civil::{Date, DateTime};

use super::numbers::{DecimalMark, NotationVotes};
use super::table::TextTable;
use crate::replay::error::TraceError;
use crate::replay::trace::number;

const DAY: f64 = 86_400.0;
/// A spreadsheet counts days from 1899-12-30. These are the years 1982 to 2119.
const SERIAL_DAYS: Range<f64> = 30_000.0..80_000.0;
const SERIAL_UNIX_EPOCH: f64 = 25_569.0;
/// The years 1973 to 5138. Smaller numbers count from the trace's start, and larger ones are in a
/// finer unit than seconds.
const UNIX_SECONDS: Range<f64> = 1e8..1e11;
/// With this many decimals, a number of days determines the second.
const DAY_DECIMALS_MIN: usize = 5;

/// The date formats with one meaning.
const DATE_FORMATS: [&str; 11] = [
    "%Y-%m-%d",
    "%Y/%m/%d",
    "%Y.%m.%d",
    "%d.%m.%Y",
    "%d.%m.%y",
    "%d %b %Y",
    "%d %B %Y",
    "%d-%b-%Y",
    "%d-%b-%y",
    "%b %d, %Y",
    "%B %d, %Y",
];
/// The formats that start with the day, and those that start with the month.
const DATE_ORDERS: [DateOrder; 2] = [
    ["%d/%m/%Y", "%d/%m/%y", "%d-%m-%Y"],
    ["%m/%d/%Y", "%m/%d/%y", "%m-%d-%Y"],
];

type DateOrder = [&'static str; 3];

#[derive(Debug)]
pub(super) struct TimeNotation {
    pub(super) mark: DecimalMark,
    order: DateOrder,
    /// Whether small numbers are seconds from the trace's start, and not serial dates.
    is_relative: bool,
}

/// Finds a column in which no cell shows seconds. Single cells prove nothing, because a writer may
/// leave out trailing zeros.
#[derive(Default)]
struct PrecisionSurvey<'a>(BTreeMap<&'a str, Option<(usize, String)>>);

impl<'a> PrecisionSurvey<'a> {
    fn note(&mut self, column: &'a str, line: usize, cell: &str, is_exact: bool) {
        if is_exact {
            self.0.insert(column, None);
        } else {
            self.0
                .entry(column)
                .or_insert_with(|| Some((line, cell.to_owned())));
        }
    }

    fn first_inexact(self) -> Option<(usize, String)> {
        self.0.into_values().flatten().min()
    }
}

impl TimeNotation {
    /// The notation of the times in these columns.
    pub(super) fn of(
        table: &TextTable<'_>,
        columns: &[&str],
        mark: DecimalMark,
    ) -> Result<Self, TraceError> {
        let (mut serials, mut others) = (PrecisionSurvey::default(), PrecisionSurvey::default());
        let (mut orders, mut is_relative) = (NotationVotes::default(), false);
        for (line, row) in table.valid_rows() {
            for (column, cell) in columns.iter().filter_map(|it| Some((*it, row.get(it)?))) {
                match mark.number(cell) {
                    Some(days) if SERIAL_DAYS.contains(&days) => {
                        serials.note(column, line, cell, n_decimals(cell) >= DAY_DECIMALS_MIN)
                    }
                    Some(seconds) if seconds < UNIX_SECONDS.start => is_relative |= seconds > 0.0,
                    Some(seconds) => {
                        // A narrow column shows the ten digits as `1.79853E+09`.
                        let is_rounded = cell.contains(['e', 'E']) && n_decimals(cell) < 9;
                        others.note(
                            column,
                            line,
                            cell,
                            !is_rounded && seconds < UNIX_SECONDS.end,
                        );
                    }
                    None => {
                        let times = DATE_ORDERS.map(|order| date_time(cell, order));
                        if times != [None; 2] {
                            others.note(column, line, cell, shows_seconds(cell));
                        }
                        orders.note(line, cell, times);
                    }
                }
            }
        }
        let serial = serials.first_inexact().filter(|_| !is_relative);
        if let Some((line, value)) = others.first_inexact().or(serial) {
            return Err(TraceError::InexactTime { line, value });
        }
        let order = orders
            .choose(DATE_ORDERS)
            .map_err(|(line, value)| TraceError::AmbiguousDate { line, value })?;
        Ok(Self {
            mark,
            order,
            is_relative,
        })
    }

    /// Checks that the durations in these columns have one meaning. `1:30` may have lost its
    /// seconds, and `90` may be in any unit.
    pub(super) fn check_durations(
        &self,
        table: &TextTable<'_>,
        columns: &[&str],
    ) -> Result<(), TraceError> {
        let (mut fractions, mut clocks) = (PrecisionSurvey::default(), PrecisionSurvey::default());
        for (line, row) in table.valid_rows() {
            for (column, cell) in columns.iter().filter_map(|it| Some((*it, row.get(it)?))) {
                match self.mark.number(cell) {
                    // Spreadsheets keep `1-02:00:00` as text, so their numbers are below one day.
                    Some(1.0..) => {
                        let value = cell.to_owned();
                        return Err(TraceError::InexactDuration { line, value });
                    }
                    // Limits such as six hours have few decimals, so the columns count as one.
                    Some(days) if days > 0.0 => {
                        fractions.note("", line, cell, n_decimals(cell) >= DAY_DECIMALS_MIN)
                    }
                    None if clock(cell).is_some() => {
                        clocks.note(column, line, cell, shows_seconds(cell))
                    }
                    _ => {}
                }
            }
        }
        match clocks.first_inexact().or_else(|| fractions.first_inexact()) {
            Some((line, value)) => Err(TraceError::InexactDuration { line, value }),
            None => Ok(()),
        }
    }

    /// Reads seconds (`SLURM_TIME_FORMAT=%s`), a serial date, or a date and time.
    pub(super) fn time(&self, text: &str) -> Option<f64> {
        match self.mark.number(text) {
            Some(days) if SERIAL_DAYS.contains(&days) && !self.is_relative => {
                Some(((days - SERIAL_UNIX_EPOCH) * DAY).round())
            }
            Some(seconds) => Some(seconds),
            None => date_time(text, self.order),
        }
    }

    /// Reads `[DAYS-][HOURS:]MINUTES:SECONDS`, `2 days 01:30:00`, or a fraction of a day.
    pub(super) fn duration(&self, text: &str) -> Option<f64> {
        if let Some(days) = self.mark.number(text) {
            return Some((days * DAY).round());
        }
        let mut separators = ["-", "days,", "day,", "days", "day"].into_iter();
        let (days, rest) = separators
            .find_map(|it| text.split_once(it))
            .unwrap_or(("0", text));
        let seconds = clock(rest)?;
        let divisor = if shows_seconds(rest) { 1.0 } else { 60.0 };
        Some(number(days)? * DAY + seconds / divisor)
    }
}

fn shows_seconds(text: &str) -> bool {
    text.matches(':').count() >= 2
}

fn n_decimals(text: &str) -> usize {
    let (_, fraction) = text.rsplit_once(['.', ',']).unwrap_or_default();
    fraction.bytes().take_while(u8::is_ascii_digit).count()
}

/// The seconds of `HOURS:MINUTES[:SECONDS] [AM|PM]`.
fn clock(text: &str) -> Option<f64> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let mut parts = digits.splitn(3, ':');
    let (hours, minutes) = (number(parts.next()?)?, number(parts.next()?)?);
    let seconds = parts.next().unwrap_or("0");
    let seconds = number(seconds).or_else(|| number(&seconds.replace(',', ".")))?;
    let hours = match &text[digits.len()..] {
        "" => hours,
        "AM" | "am" => hours % 12.0,
        "PM" | "pm" => hours % 12.0 + 12.0,
        _ => return None,
    };
    Some(hours * 3600.0 + minutes * 60.0 + seconds)
}

/// Seconds since the epoch. A time without an offset is read as UTC, because only differences
/// matter.
fn date_time(text: &str, order: DateOrder) -> Option<f64> {
    let in_utc = |civil| Some(jiff::tz::Offset::UTC.to_timestamp(civil).ok()?.as_second() as f64);
    // Words such as `Unknown` are frequent, and need not be tried in every format.
    text.find(|c: char| c.is_ascii_digit())?;
    if let Ok(at) = text.parse::<jiff::Timestamp>() {
        return Some(at.as_second() as f64);
    }
    if let Ok(civil) = text.parse::<DateTime>() {
        return in_utc(civil);
    }
    let (date, seconds) = match text.split_once(':') {
        Some((start, _)) => {
            let date = start.trim_end_matches(|c: char| c.is_ascii_digit());
            (date, clock(&text[date.len()..]).filter(|it| *it < DAY)?)
        }
        None => (text, 0.0),
    };
    let date = date.trim_end().trim_end_matches([',', 'T']);
    let formats = order.iter().chain(&DATE_FORMATS);
    let mut dates = formats.filter_map(|format| Date::strptime(format, date).ok());
    // `%Y` also accepts two digits, which are a day or a short year.
    Some(in_utc(dates.find(|it| it.year() >= 1970)?.into())? + seconds.floor())
}
