//! Interpolation: `$NAME`, `${NAME}`, and `${NAME:-default}` with its relatives.

use std::collections::BTreeMap;

use serde_json::Value;

use super::error::{ComposeError, InterpolationError};
use super::fields::{ComposeWarnings, join};

pub(super) type ComposeVariables = BTreeMap<String, String>;

/// Deeper defaults are rejected, so that a file cannot exhaust the stack.
const NESTING_MAX: usize = 100;

/// Interpolates every string in a value. Keys stay as they are.
pub(super) fn interpolate_value(
    value: &mut Value,
    at: &str,
    variables: &ComposeVariables,
    notes: &ComposeWarnings,
) -> Result<(), ComposeError> {
    match value {
        Value::String(text) => {
            *text = interpolate(text, variables, notes).map_err(|error| {
                ComposeError::Interpolation {
                    key: at.to_owned(),
                    error,
                }
            })?;
            Ok(())
        }
        Value::Array(all) => all
            .iter_mut()
            .try_for_each(|value| interpolate_value(value, at, variables, notes)),
        Value::Object(all) => all.iter_mut().try_for_each(|(key, value)| {
            interpolate_value(value, &join(at, key), variables, notes)
        }),
        Value::Null | Value::Bool(_) | Value::Number(_) => Ok(()),
    }
}

/// Interpolates one string.
pub(super) fn interpolate(
    text: &str,
    variables: &ComposeVariables,
    notes: &ComposeWarnings,
) -> Result<String, InterpolationError> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        out.push_str(before);
        if let Some(after) = after.strip_prefix('{') {
            let end = closing(after).ok_or(InterpolationError::UnclosedBrace)?;
            out.push_str(&braced(&after[..end], variables, notes)?);
            rest = &after[end + 1..];
        } else if let Some((name, after)) = split_name(after) {
            out.push_str(value_of(name, variables, notes));
            rest = after;
        } else {
            out.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
    }
    out.push_str(rest);
    Ok(out)
}

/// The variable name at the start of a string, and the rest.
fn split_name(text: &str) -> Option<(&str, &str)> {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        .then(|| text.split_at(end.unwrap_or(text.len())))
}

fn value_of<'a>(name: &str, variables: &'a ComposeVariables, notes: &ComposeWarnings) -> &'a str {
    if !variables.contains_key(name) {
        notes.add(format!("the variable {name} is not set, so it is empty"));
    }
    variables.get(name).map_or("", String::as_str)
}

/// The position of the brace that closes `${`. If the braces do not balance, it is the last one.
fn closing(text: &str) -> Option<usize> {
    let mut depth = 0;
    for (i, c) in text.char_indices() {
        match c {
            '{' if depth == NESTING_MAX => return None,
            '{' => depth += 1,
            '}' if depth == 0 => return Some(i),
            '}' => depth -= 1,
            _ => {}
        }
    }
    text.rfind('}')
}

fn braced(
    inner: &str,
    variables: &ComposeVariables,
    notes: &ComposeWarnings,
) -> Result<String, InterpolationError> {
    let invalid = || InterpolationError::InvalidVariable {
        inner: inner.to_owned(),
    };
    let (name, modifier) = split_name(inner).ok_or_else(invalid)?;
    if modifier.is_empty() {
        return Ok(value_of(name, variables, notes).to_owned());
    }
    let value = variables.get(name);
    let (modifier, value) = match modifier.strip_prefix(':') {
        Some(modifier) => (modifier, value.filter(|value| !value.is_empty())),
        None => (modifier, value),
    };
    let other = || interpolate(&modifier[1..], variables, notes);
    match (modifier.chars().next(), value) {
        (Some('+'), Some(_)) | (Some('-'), None) => other(),
        (Some('+'), None) => Ok(String::new()),
        (Some('?'), None) => Err(InterpolationError::MissingValue {
            name: name.to_owned(),
            hint: other()?,
        }),
        (Some('-' | '?'), Some(value)) => Ok(value.clone()),
        _ => Err(invalid()),
    }
}
