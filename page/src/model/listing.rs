//! Search and pagination, shared by all lists.

use std::cmp::Ordering;

use serde::Deserialize;
use serde_json::{Value, json};

/// The number of rows per page.
pub(crate) const ROWS: usize = 100;
/// The maximum number of search words, since each costs a pass over the list.
const WORDS_MAX: usize = 8;

/// The rows requested. All filters must match, and an empty one matches everything.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ListFilter {
    pub(crate) text: SearchWords,
    pub(crate) state: String,
    pub(crate) sort: String,
    pub(crate) agent: String,
    pub(crate) framework: String,
    pub(crate) role: String,
    pub(crate) skip: usize,
}

/// Search words that must all occur, ignoring case.
#[derive(Debug, Default, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct SearchWords(Vec<String>);

impl TryFrom<String> for SearchWords {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let words: Vec<String> = text.split_whitespace().map(str::to_lowercase).collect();
        if words.len() > WORDS_MAX {
            let n = words.len();
            return Err(format!(
                "the search has {n} words; the limit is {WORDS_MAX}"
            ));
        }
        Ok(Self(words))
    }
}

impl SearchWords {
    pub(crate) fn are_in(&self, fields: &[&str]) -> bool {
        if self.0.is_empty() {
            return true;
        }
        let text = fields.join(" ").to_lowercase();
        self.0.iter().all(|word| text.contains(word))
    }
}

pub(crate) fn passes(wanted: &str, found: &str) -> bool {
    wanted.is_empty() || wanted == found
}

impl ListFilter {
    /// The first row of the page. Falls back to the last page if the list has become shorter than
    /// `skip`.
    fn first(&self, matched: usize) -> usize {
        if self.skip < matched {
            self.skip
        } else {
            matched.saturating_sub(1) / ROWS * ROWS
        }
    }

    /// Sorts only as many rows as the page needs.
    pub(crate) fn order<T>(&self, rows: &mut [T], order: &dyn Fn(&T, &T) -> Ordering) {
        let end = rows.len().min(self.first(rows.len()) + ROWS);
        if end < rows.len() {
            rows.select_nth_unstable_by(end, order);
        }
        rows[..end].sort_unstable_by(order);
    }

    /// The rows whose `state` passes, and that have the search words in it or in these fields.
    pub(crate) fn select<'a>(&self, rows: &'a [Value], fields: &[&str]) -> Vec<&'a Value> {
        let text = |value: &Value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        };
        let matches = |row: &&Value| {
            let values = fields.iter().chain(&["state"]).map(|field| &row[field]);
            let texts = Vec::from_iter(values.filter(|it| !it.is_null()).map(text));
            passes(&self.state, row["state"].as_str().unwrap_or_default())
                && self
                    .text
                    .are_in(&Vec::from_iter(texts.iter().map(String::as_str)))
        };
        rows.iter().filter(matches).collect()
    }

    /// One page of the rows that [`Self::select`] returns.
    pub(crate) fn search(&self, rows: &[Value], fields: &[&str]) -> Value {
        self.page(&self.select(rows, fields), |row| (*row).clone())
    }

    /// One page of the matching rows.
    pub(crate) fn page<T>(&self, matched: &[T], show: impl Fn(&T) -> Value) -> Value {
        let skip = self.first(matched.len());
        let rows: Vec<Value> = matched.iter().skip(skip).take(ROWS).map(show).collect();
        json!({ "matched": matched.len(), "skip": skip, "rows": rows })
    }
}
