//! YAQL's functions of strings. Positions count characters, and behave as in Python.

use serde_json::Value::{self, Bool, Null, String as Text};

/// An optional count, which is unlimited if it is absent or negative.
pub(super) fn limit(optional: &[Value]) -> Option<usize> {
    match optional {
        [] => Some(usize::MAX),
        [count] => Some(count.as_i64()?.try_into().unwrap_or(usize::MAX)),
        _ => None,
    }
}

fn trimmed<'a>(text: &'a str, characters: &[Value]) -> Option<&'a str> {
    match characters {
        [] | [Null] => Some(text.trim()),
        [Text(characters)] => {
            let characters = std::collections::BTreeSet::from_iter(characters.chars());
            Some(text.trim_matches(|it| characters.contains(&it)))
        }
        _ => None,
    }
}

/// Splits at runs of white space. The unsplit rest keeps its trailing space.
fn words(text: &str, n_splits: usize) -> Value {
    let (mut words, mut rest) = (Vec::new(), text.trim_start());
    while words.len() < n_splits
        && let Some((word, after)) = rest.split_once(char::is_whitespace)
    {
        words.push(word);
        rest = after.trim_start();
    }
    words.extend(Some(rest).filter(|it| !it.is_empty()));
    words.into()
}

/// Python's `text[start:end]` with its first position, unless it starts after its end.
fn slice(text: &str, start: i64, end: i64) -> Option<(usize, String)> {
    let len = text.chars().count();
    let [start, end] = [start, end].map(|at| {
        let distance = usize::try_from(at.unsigned_abs()).unwrap_or(usize::MAX);
        if at < 0 {
            len.saturating_sub(distance)
        } else {
            distance
        }
    });
    let n = end.min(len).checked_sub(start)?;
    Some((start, text.chars().skip(start).take(n).collect()))
}

fn position(within: Option<(usize, String)>, part: &str) -> Value {
    let found =
        within.and_then(|(start, text)| Some(start + text[..text.find(part)?].chars().count()));
    found.map_or_else(|| (-1).into(), Value::from)
}

pub(super) fn call(name: &str, arguments: &[Value]) -> Option<Value> {
    let [Text(text), rest @ ..] = arguments else {
        let is_null = matches!(
            arguments,
            [Null] | [Null, Bool(_)] | [Null, Bool(_), Null | Text(_)]
        );
        return (name == "isEmpty" && is_null).then_some(Bool(true));
    };
    let len = i64::try_from(text.chars().count()).ok()?;
    let from_end = |at: &Value| at.as_i64().map(|at| if at < 0 { at + len } else { at });
    Some(match (name, rest) {
        ("isEmpty", []) => text.trim().is_empty().into(),
        ("isEmpty", [Bool(trims), characters @ ..]) => {
            (trimmed(text, characters)?.is_empty() && (*trims || text.is_empty())).into()
        }
        ("len", []) => len.into(),
        ("toUpper", []) => text.to_uppercase().into(),
        ("toLower", []) => text.to_lowercase().into(),
        ("trim", characters) => trimmed(text, characters)?.into(),
        ("startsWith" | "endsWith", parts) => {
            let parts = parts
                .iter()
                .map(Value::as_str)
                .collect::<Option<Vec<_>>>()?;
            let has = |part: &&str| match name {
                "startsWith" => text.starts_with(part),
                _ => text.ends_with(part),
            };
            parts.iter().any(has).into()
        }
        ("split", []) => words(text, usize::MAX),
        ("split", [Null, count @ ..]) => words(text, limit(count)?),
        ("split", [Text(separator), count @ ..]) if !separator.is_empty() => text
            .splitn(limit(count)?.saturating_add(1), separator)
            .collect(),
        ("substring", [start, count @ ..]) => {
            let (start, count) = (from_end(start)?, limit(count)?.try_into().unwrap_or(len));
            slice(text, start, start.saturating_add(count))
                .unwrap_or_default()
                .1
                .into()
        }
        ("indexOf", [Text(part)]) => position(slice(text, 0, len), part),
        ("indexOf", [Text(part), start]) => position(slice(text, start.as_i64()?, len), part),
        ("indexOf", [Text(part), start, count]) => {
            let (start, count) = (from_end(start)?, count.as_i64()?);
            let end = if count < 0 {
                len
            } else {
                start.saturating_add(count)
            };
            position(slice(text, start, end), part)
        }
        _ => return None,
    })
}
