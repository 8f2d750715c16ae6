//! Shortens the rows of a long list, and matches them without splitting them.
//!
//! Most of a long list is repetitive: options, directories, file extensions. A shape moves the
//! prefix and suffix that each word has in all rows so far into the pattern, so a row holds only
//! the middles. Every placeholder stays, even with an empty middle, so the queue checks the same
//! paths.

use std::borrow::Cow;

use super::{WORDS_MAX, is_word, word_length};
use crate::internal::table;

/// The common prefix and suffix of the words at one position of many rows.
#[derive(Debug, Clone)]
pub(super) struct Affixes {
    prefix: String,
    suffix: String,
    shortest: usize,
}

impl Affixes {
    pub(super) fn of(word: &str) -> Self {
        Self {
            prefix: word.to_owned(),
            suffix: word.to_owned(),
            shortest: word.len(),
        }
    }

    /// Shortens the affixes to those that `word` also has.
    pub(super) fn narrow(&mut self, word: &str) {
        while !word.starts_with(&self.prefix) {
            self.prefix.pop();
        }
        while !word.ends_with(&self.suffix) {
            self.suffix.remove(0);
        }
        self.shortest = self.shortest.min(word.len());
    }

    /// A prefix and a suffix that do not overlap. They leave out digits beside the middle, because
    /// a counter will reach those.
    fn split(&self) -> (&str, &str) {
        let is_digit = |c: char| c.is_ascii_digit();
        let prefix = self.prefix.trim_end_matches(is_digit);
        let mut suffix = self.suffix.chars();
        while prefix.len() + suffix.as_str().len() > self.shortest {
            suffix.next();
        }
        (prefix, suffix.as_str().trim_start_matches(is_digit))
    }

    /// The placeholder `index` between the prefix and the suffix.
    pub(super) fn around_mark(&self, index: usize) -> String {
        let (prefix, suffix) = self.split();
        format!("{prefix}{}{suffix}", table::mark(index))
    }
}

/// A word with the punctuation before it.
#[derive(Debug)]
struct ShapeWord {
    /// The punctuation, and then the prefix.
    head: String,
    /// The length of the punctuation.
    start: usize,
    suffix: String,
}

/// The punctuation and the affixes of a job's values.
#[derive(Debug, Default)]
pub(super) struct RowShape {
    /// For each value, its words and the punctuation after the last one.
    values: Vec<(Vec<ShapeWord>, String)>,
    /// The words of a value that is being added.
    open: Vec<ShapeWord>,
}

impl RowShape {
    /// Adds a word to the current value, or ends the value if there is none.
    pub(super) fn push(&mut self, punctuation: &str, word: Option<&Affixes>) {
        match word.map(Affixes::split) {
            Some((prefix, suffix)) => self.open.push(ShapeWord {
                head: [punctuation, prefix].concat(),
                start: punctuation.len(),
                suffix: suffix.to_owned(),
            }),
            None => self
                .values
                .push((std::mem::take(&mut self.open), punctuation.to_owned())),
        }
    }

    /// Appends the middles of the words to `row`. `None`: the values have another shape, and what
    /// was appended is incomplete.
    pub(super) fn write(&self, values: &[Cow<'_, str>], row: &mut String) -> Option<()> {
        let mut length = 0;
        for ((parts, tail), value) in self.values.iter().zip(values) {
            let mut rest: &str = value;
            for ShapeWord {
                head,
                start,
                suffix,
            } in parts
            {
                let end = head.len() + word_length(rest.strip_prefix(head.as_str())?);
                let word = rest[*start..end].trim_end_matches('/');
                let middle = word.get(head.len() - start..).filter(|_| is_word(word))?;
                let middle = match suffix.as_str() {
                    "" => middle,
                    suffix => middle.strip_suffix(suffix)?,
                };
                row.push(' ');
                row.push_str(middle);
                length += word.len() + 1;
                rest = &rest[start + word.len()..];
            }
            (rest == tail).then_some(())?;
        }
        // The queue reads a space at the end as the end of a word, not as an empty one.
        if row.ends_with(' ') {
            row.push(' ');
        }
        (length < WORDS_MAX).then_some(())
    }
}
