//! The format languages: `%.10i` of `--format`, `Name:.10` of `--Format`, and `Name%10` of `sacct`.

use std::borrow::Cow;
use std::fmt::Write as _;

use allotment_batch::internal::client::CommandOutput;

use crate::SlurmError;

/// The widest column.
const WIDTH_MAX: usize = 4096;
/// The default width in `--Format`.
const LONG_WIDTH: usize = 20;
/// Output is written in parts of this size.
const BUFFER_BYTES: usize = 64 * 1024;

/// The letter, or a space if there is none; the names, separated by `|`; the header; the value.
pub(crate) type Field<T> = (char, &'static str, &'static str, fn(&T) -> String);

#[derive(Debug)]
pub(crate) struct Column<T> {
    pub(crate) field: Field<T>,
    /// 0 fits the value.
    pub(crate) width: usize,
    pub(crate) is_right_aligned: bool,
    pub(crate) suffix: String,
}

/// The columns of a listing.
#[derive(Debug)]
pub(crate) struct Format<T> {
    prefix: String,
    pub(crate) columns: Vec<Column<T>>,
    /// Ends a value that is cut.
    cut_mark: &'static str,
}

fn invalid(text: &str) -> SlurmError {
    SlurmError::Rejected(format!(
        "Invalid format specification: {text}; the manual lists the fields"
    ))
}

/// Splits `.10rest` into the alignment, the width and the rest.
fn split_width(text: &str) -> (bool, Option<usize>, &str) {
    let digits = text.strip_prefix('.').unwrap_or(text);
    let rest = digits.trim_start_matches(|c: char| c.is_ascii_digit());
    let width = digits[..digits.len() - rest.len()].parse().ok();
    (
        digits != text,
        width.map(|width: usize| width.min(WIDTH_MAX)),
        rest,
    )
}

pub(crate) fn by_name<T>(fields: &[Field<T>], name: &str) -> Option<Field<T>> {
    let is_named = |it: &&Field<T>| it.1.split('|').any(|it| it.eq_ignore_ascii_case(name));
    fields.iter().find(is_named).copied()
}

pub(crate) fn by_letter<T>(fields: &[Field<T>], letter: char) -> Option<Field<T>> {
    fields
        .iter()
        .find(|it| it.0 == letter && letter != ' ')
        .copied()
}

impl<T> Format<T> {
    pub(crate) const fn new(columns: Vec<Column<T>>, cut_mark: &'static str) -> Self {
        Self {
            prefix: String::new(),
            columns,
            cut_mark,
        }
    }

    /// Reads `--format`.
    pub(crate) fn short(text: &str, fields: &[Field<T>]) -> Result<Self, SlurmError> {
        if text == "%all" {
            let letters = fields
                .iter()
                .filter(|it| it.0 != ' ')
                .map(|it| format!("%{}", it.0));
            return Self::short(&Vec::from_iter(letters).join("|"), fields);
        }
        let (mut format, mut rest) = (Self::new(Vec::new(), ""), text);
        loop {
            let (literal, next) = rest
                .split_once('%')
                .map_or((rest, None), |it| (it.0, Some(it.1)));
            let end = format
                .columns
                .last_mut()
                .map_or(&mut format.prefix, |it| &mut it.suffix);
            end.push_str(literal);
            let Some(next) = next else {
                return Ok(format);
            };
            if let Some(after) = next.strip_prefix('%') {
                end.push('%');
                rest = after;
                continue;
            }
            let (is_right_aligned, width, tail) = split_width(next.trim_start_matches('#'));
            let field = tail
                .chars()
                .next()
                .and_then(|letter| by_letter(fields, letter));
            format.columns.push(Column {
                field: field.ok_or_else(|| invalid(&format!("%{next:.8}")))?,
                width: width.unwrap_or(0),
                is_right_aligned,
                suffix: String::new(),
            });
            rest = &tail[1..];
        }
    }

    /// Reads `--Format`.
    pub(crate) fn long(text: &str, fields: &[Field<T>]) -> Result<Self, SlurmError> {
        let columns = text.split(',').filter(|it| !it.is_empty()).map(|item| {
            let (name, size) = item
                .split_once(':')
                .map_or((item, None), |it| (it.0, Some(it.1)));
            let (is_right_aligned, width, suffix) =
                size.map_or((false, Some(LONG_WIDTH), ""), split_width);
            Ok(Column {
                field: by_name(fields, name.trim()).ok_or_else(|| invalid(name))?,
                width: width.unwrap_or(0),
                is_right_aligned,
                suffix: suffix.to_owned(),
            })
        });
        Ok(Self::new(columns.collect::<Result<_, _>>()?, ""))
    }

    /// Appends a line with these values.
    pub(crate) fn line<S: AsRef<str>>(&self, out: &mut String, values: impl Iterator<Item = S>) {
        out.push_str(&self.prefix);
        for (column, value) in self.columns.iter().zip(values) {
            let (mut value, width) = (Cow::from(value.as_ref()), column.width);
            if value.contains(char::is_control) {
                value = value.replace(char::is_control, "?").into();
            }
            // `squeue` never cuts a duration.
            let is_duration = || {
                ["TIME", "TIME_LEFT", "TIME_LIMIT"].contains(&column.field.2)
                    && value != column.field.2
            };
            if width > 0 && value.len() > width && !is_duration() && value.chars().count() > width {
                value = format!("{value:.*}{}", width - self.cut_mark.len(), self.cut_mark).into();
            }
            let _infallible = match column.is_right_aligned {
                true => write!(out, "{value:>width$}{}", column.suffix),
                false => write!(out, "{value:<width$}{}", column.suffix),
            };
        }
        out.push('\n');
    }

    pub(crate) fn header(&self) -> String {
        let mut line = String::new();
        self.line(&mut line, self.columns.iter().map(|it| it.field.2));
        line
    }

    pub(crate) fn values<'a>(&'a self, item: &'a T) -> impl Iterator<Item = String> + 'a {
        self.columns
            .iter()
            .map(move |column| (column.field.3)(item))
    }

    /// Prints `start`, and then a line for each item.
    pub(crate) fn print(
        &self,
        output: &dyn CommandOutput,
        mut start: String,
        items: &[T],
    ) -> anyhow::Result<()> {
        for item in items {
            self.line(&mut start, self.values(item));
            if start.len() > BUFFER_BYTES {
                output.text(&std::mem::take(&mut start))?;
            }
        }
        output.text(&start)
    }
}

/// The runs of digits and the other runs of a text, so that `n2` sorts before `n10`.
fn natural_key(text: &str) -> Vec<(u64, Vec<u8>)> {
    let runs = text
        .as_bytes()
        .chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
    let number = |run: &[u8]| std::str::from_utf8(run).ok()?.parse().ok();
    runs.map(|run| number(run).map_or_else(|| (u64::MAX, run.to_vec()), |n| (n, Vec::new())))
        .collect()
}

/// Sorts by `--sort`, such as `P,-t`. Items that are equal keep their order.
pub(crate) fn sort<T>(items: &mut [T], keys: &str, fields: &[Field<T>]) -> Result<(), SlurmError> {
    for key in keys.split(',').rev().filter(|key| !key.is_empty()) {
        let name = key.trim_start_matches(['+', '-', '#']);
        let letter = name.chars().next().filter(|_| name.len() == 1);
        let field = letter.map_or_else(|| by_name(fields, name), |it| by_letter(fields, it));
        let (.., value) = field.ok_or_else(|| invalid(key))?;
        match key.starts_with('-') {
            true => items.sort_by_cached_key(|it| std::cmp::Reverse(natural_key(&value(it)))),
            false => items.sort_by_cached_key(|it| natural_key(&value(it))),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIELDS: [Field<String>; 1] = [('j', "Name", "NAME", String::clone)];

    fn line(format: Result<Format<String>, SlurmError>, name: &str) -> String {
        let (format, mut line) = (format.unwrap(), String::new());
        format.line(&mut line, format.values(&name.to_owned()));
        line
    }

    #[test]
    fn both_languages_pad_and_cut_and_a_name_stays_on_its_line() {
        assert_eq!(
            line(Format::short("<%5j|%.3j%%%j", &FIELDS), "café"),
            "<café |caf%café\n"
        );
        assert_eq!(
            line(Format::long("name:.6|,NAME:", &FIELDS), "a\n\x1b"),
            "   a??|a??\n"
        );
        for text in ["%", "%10", "%z", "%é", "% "] {
            assert!(Format::short(text, &FIELDS).is_err(), "{text}");
        }
    }
}
