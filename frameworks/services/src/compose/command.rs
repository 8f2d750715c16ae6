//! `entrypoint` and `command`.

use serde_json::{Value, json};

use super::error::ComposeError;
use super::fields::ComposeMapping;
use super::service::ComposeService;

pub(super) fn read(
    mapping: &mut ComposeMapping<'_>,
    service: &mut ComposeService,
) -> Result<(), ComposeError> {
    let mut args = Vec::new();
    if let Some(entrypoint) = words(mapping, "entrypoint")? {
        let mut entrypoint = entrypoint.into_iter();
        service.parameter("entrypoint", &entrypoint.next().unwrap_or_default());
        args.extend(entrypoint);
    }
    args.extend(words(mapping, "command")?.unwrap_or_default());
    if !args.is_empty() {
        service.app["args"] = json!(args);
    }
    Ok(())
}

/// A list of words, or a string that is split into words.
fn words(mapping: &mut ComposeMapping<'_>, key: &str) -> Result<Option<Vec<String>>, ComposeError> {
    let words = mapping.take(key).map(|value| match &value {
        Value::Array(words) => words
            .iter()
            .map(|word| mapping.text_of(key, word))
            .collect(),
        line => {
            let (words, operator) = split(&mapping.text_of(key, line)?).ok_or_else(|| {
                mapping.invalid(key, line, "matching quotes, and quote parentheses")
            })?;
            if let Some(operator) = operator {
                mapping.note(
                    key,
                    &format!("ends at `{operator}`, as in Compose; use `sh -c` to run a shell"),
                );
            }
            Ok(words)
        }
    });
    words.transpose()
}

/// The words before the first shell operator, and that operator.
///
/// Compose does not split as a shell does: `#` starts no comment, and `\n` and `\t` are escapes.
fn split(line: &str) -> Option<(Vec<String>, Option<char>)> {
    let (mut words, mut word) = (Vec::new(), None::<String>);
    // The character that ends the open quote or substitution.
    let mut closer = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (c, closer) {
            ('\\', _) if closer != Some('\'') => {
                word.get_or_insert_default().push(match chars.next()? {
                    'n' => '\n',
                    't' => '\t',
                    other => other,
                })
            }
            ('\'' | '"', None) => {
                closer = Some(c);
                word.get_or_insert_default();
            }
            ('\'' | '"', Some(end)) if c == end => closer = None,
            (' ' | '\t' | '\r' | '\n', None) => words.extend(word.take()),
            (';' | '&' | '|' | '<' | '>', None) => {
                let is_descriptor =
                    |word: &String| c == '>' && word.starts_with(|c: char| c.is_ascii_digit());
                words.extend(word.filter(|word| !is_descriptor(word)));
                return Some((words, Some(c)));
            }
            _ => {
                closer = match (c, closer) {
                    ('`', None) => Some('`'),
                    ('(', None) if word.as_ref().is_some_and(|word| word.ends_with('$')) => {
                        Some(')')
                    }
                    ('(' | ')', None) => return None,
                    _ => closer.filter(|end| *end != c),
                };
                word.get_or_insert_default().push(c);
            }
        }
    }
    words.extend(word);
    closer.is_none().then_some((words, None))
}
