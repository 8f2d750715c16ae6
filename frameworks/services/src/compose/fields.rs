//! Typed access to a mapping of a Compose file.
//!
//! Any value may be a string, because interpolation produces only strings.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::Duration;

use allotment_types::resources;
use serde_json::{Map, Value};

use super::error::ComposeError;

/// The warnings of one conversion.
#[derive(Debug, Default)]
pub(super) struct ComposeWarnings(RefCell<BTreeSet<String>>);

impl ComposeWarnings {
    pub(super) fn add(&self, note: impl Into<String>) {
        self.0.borrow_mut().insert(note.into());
    }

    pub(super) fn take(&self) -> BTreeSet<String> {
        self.0.take()
    }
}

/// A mapping whose keys are removed as they are read. Dropping it reports the remaining keys.
pub(super) struct ComposeMapping<'a> {
    /// The mapping's path, such as `services.web`. Empty at the top level.
    at: String,
    unread: Map<String, Value>,
    pub(super) notes: &'a ComposeWarnings,
}

impl Drop for ComposeMapping<'_> {
    fn drop(&mut self) {
        for (key, value) in &self.unread {
            let is_empty = value.is_null() || value.as_object().is_some_and(Map::is_empty);
            if !is_empty && !key.starts_with("x-") {
                self.note(key, "is not supported and is ignored");
            }
        }
    }
}

impl<'a> ComposeMapping<'a> {
    pub(super) fn new(
        at: String,
        value: Value,
        notes: &'a ComposeWarnings,
    ) -> Result<Self, ComposeError> {
        let unread = match value {
            Value::Object(unread) => unread,
            Value::Null => Map::new(),
            other => {
                return Err(ComposeError::NotMapping {
                    key: at,
                    value: Box::new(other),
                });
            }
        };
        Ok(Self { at, unread, notes })
    }

    /// The full name of a key.
    pub(super) fn at(&self, key: &str) -> String {
        join(&self.at, key)
    }

    pub(super) fn note(&self, key: &str, message: &str) {
        self.notes.add(format!("{} {message}", self.at(key)));
    }

    /// The error for a value of the wrong form.
    pub(super) fn invalid(&self, key: &str, value: &Value, expected: &str) -> ComposeError {
        ComposeError::InvalidValue {
            key: self.at(key),
            value: Box::new(value.clone()),
            expected: expected.to_owned(),
        }
    }

    /// Drops the remaining keys, after a note that covers them all.
    pub(super) fn discard(mut self) {
        self.unread.clear();
    }

    pub(super) fn take(&mut self, key: &str) -> Option<Value> {
        self.unread.remove(key).filter(|value| !value.is_null())
    }

    /// Accepts a key without a note if its value is one of `values`, which need no conversion. Any
    /// other value is reported as unsupported.
    pub(super) fn accept_values(&mut self, key: &str, values: &[&str]) {
        let value = self.unread.get(key).and_then(scalar);
        if value.is_some_and(|value| values.contains(&value.as_str())) {
            self.take(key);
        }
    }

    fn parsed<T>(
        &mut self,
        key: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, ComposeError> {
        let read = self.take(key).map(|value| {
            let parsed = scalar(&value).and_then(|text| parse(&text));
            parsed.ok_or_else(|| self.invalid(key, &value, expected))
        });
        read.transpose()
    }

    /// A string that is not empty.
    pub(super) fn text(&mut self, key: &str) -> Result<Option<String>, ComposeError> {
        let text = self.parsed(key, "a string", |text| Some(text.to_owned()))?;
        Ok(text.filter(|text| !text.is_empty()))
    }

    pub(super) fn required(&mut self, key: &str) -> Result<String, ComposeError> {
        let text = self.text(key)?;
        text.ok_or_else(|| ComposeError::MissingKey { key: self.at(key) })
    }

    pub(super) fn flag(&mut self, key: &str) -> Result<Option<bool>, ComposeError> {
        self.parsed(key, "true or false", |text| {
            match text.to_ascii_lowercase().as_str() {
                "true" | "y" | "yes" | "on" => Some(true),
                "false" | "n" | "no" | "off" => Some(false),
                _ => None,
            }
        })
    }

    /// A flag that is off by default.
    pub(super) fn is_set(&mut self, key: &str) -> Result<bool, ComposeError> {
        Ok(self.flag(key)? == Some(true))
    }

    pub(super) fn number<T: FromStr>(&mut self, key: &str) -> Result<Option<T>, ComposeError> {
        self.parsed(key, "a valid number", |text| text.parse().ok())
    }

    /// A size in bytes. Zero and -1 mean no limit, like a missing key.
    pub(super) fn bytes(&mut self, key: &str) -> Result<Option<u64>, ComposeError> {
        let bytes = self.parsed(key, "a size such as 512m", |text| match text {
            "-1" => Some(0),
            text => text.parse().ok().or_else(|| resources::bytes(text)),
        })?;
        Ok(bytes.filter(|bytes| *bytes > 0))
    }

    /// A duration in seconds, rounded up.
    pub(super) fn seconds(&mut self, key: &str) -> Result<Option<u64>, ComposeError> {
        self.parsed(key, "a duration such as 1m30s", |text| {
            let text = if text == "0" { "0s" } else { text };
            let time = Duration::try_from(text.parse::<jiff::SignedDuration>().ok()?).ok()?;
            Some(time.as_secs() + u64::from(time.subsec_nanos() > 0))
        })
    }

    /// A list, or a single value as a list of one.
    pub(super) fn list(&mut self, key: &str) -> Vec<Value> {
        match self.take(key) {
            Some(Value::Array(all)) => all,
            one => one.into_iter().collect(),
        }
    }

    pub(super) fn texts(&mut self, key: &str) -> Result<Vec<String>, ComposeError> {
        let all = self.list(key);
        all.iter().map(|one| self.text_of(key, one)).collect()
    }

    /// A value of `key` that was already taken, as a string.
    pub(super) fn text_of(&self, key: &str, value: &Value) -> Result<String, ComposeError> {
        scalar(value).ok_or_else(|| self.invalid(key, value, "a string"))
    }

    /// A value of `key` that was already taken, as a mapping.
    pub(super) fn child(&self, key: &str, value: Value) -> Result<Self, ComposeError> {
        Self::new(self.at(key), value, self.notes)
    }

    /// A nested mapping, which is empty if the key is missing.
    pub(super) fn inner(&mut self, key: &str) -> Result<Self, ComposeError> {
        let value = self.take(key).unwrap_or_default();
        self.child(key, value)
    }

    /// `{NAME: {…}}`, or `[NAME]` with empty mappings.
    pub(super) fn named(&mut self, key: &str) -> Result<BTreeMap<String, Self>, ComposeError> {
        let entries = self.entries(key, |name| (name, None))?.into_iter();
        let named = entries.map(|(name, value)| {
            let fields = self.child(&join(key, &name), value)?;
            Ok((name, fields))
        });
        named.collect()
    }

    /// `{NAME: VALUE}` or `[NAME=VALUE]`. A name may have no value.
    pub(super) fn pairs(
        &mut self,
        key: &str,
    ) -> Result<BTreeMap<String, Option<String>>, ComposeError> {
        let entries = self.entries(key, |text| {
            text.split_once('=')
                .map_or((text, None), |(name, value)| (name, Some(value)))
        })?;
        let pairs = entries.into_iter().map(|(name, value)| match value {
            Value::Null => Ok((name, None)),
            value => Ok((name, Some(self.text_of(key, &value)?))),
        });
        pairs.collect()
    }

    /// The entries of a mapping, or of a list of strings that `split` takes apart.
    pub(super) fn entries(
        &mut self,
        key: &str,
        split: fn(&str) -> (&str, Option<&str>),
    ) -> Result<Vec<(String, Value)>, ComposeError> {
        match self.take(key) {
            None => Ok(Vec::new()),
            Some(Value::Object(all)) => Ok(all.into_iter().collect()),
            Some(Value::Array(all)) => {
                let entries = all.iter().map(|one| {
                    let text = self.text_of(key, one)?;
                    let (name, value) = split(&text);
                    Ok((name.to_owned(), value.into()))
                });
                entries.collect()
            }
            Some(other) => Err(self.invalid(key, &other, "a mapping or a list")),
        }
    }
}

/// The name of `key` in the mapping named `at`.
pub(super) fn join(at: &str, key: &str) -> String {
    format!("{at}.{key}").trim_matches('.').to_owned()
}

/// A string, a number or a boolean as a string. As in Compose, `1.0` becomes `1`.
fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) if number.is_f64() => number.as_f64().map(|n| n.to_string()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}
