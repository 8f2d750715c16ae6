//! Both syntaxes of `arguments` and `environment`.
//!
//! In the old syntax, whitespace separates words and `\"` is a quote. In the new syntax, the whole
//! value is in double quotes, single quotes group words, and a doubled quote of either kind is a
//! literal quote.

use super::error::SubmitQuoteError;

/// The words of an `arguments` value.
///
/// # Errors
/// The quoting is invalid.
pub fn arguments(value: &str) -> Result<Vec<String>, SubmitQuoteError> {
    if let Some(inner) = new_syntax(value)? {
        return words(&inner);
    }
    old_words(value)
}

/// The variables of an `environment` value, in order.
///
/// # Errors
/// The quoting is invalid, or an entry is not of the form `NAME=value`.
pub fn environment(value: &str) -> Result<Vec<(String, String)>, SubmitQuoteError> {
    let entries = match new_syntax(value)? {
        Some(inner) => words(&inner)?,
        None => value
            .split(';')
            .map(str::trim)
            .filter(|entry| !entry.is_empty())
            .map(str::to_owned)
            .collect(),
    };
    let pair = |entry: String| match entry.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err(SubmitQuoteError::InvalidVariable {
            entry: entry.clone(),
        }),
    };
    entries.into_iter().map(pair).collect()
}

/// The text between the outer double quotes. `None` for the old syntax.
fn new_syntax(value: &str) -> Result<Option<String>, SubmitQuoteError> {
    let Some(rest) = value.strip_prefix('"') else {
        return Ok(None);
    };
    let mut inner = String::new();
    let mut chars = rest.chars();
    while let Some(c) = chars.next() {
        if c != '"' {
            inner.push(c);
            continue;
        }
        if chars.as_str().starts_with('"') {
            chars.next();
            inner.push('"');
            continue;
        }
        let after = chars.as_str().trim();
        if after.is_empty() {
            return Ok(Some(inner));
        }
        return Err(SubmitQuoteError::TextAfterQuote {
            text: after.to_owned(),
        });
    }
    Err(SubmitQuoteError::UnclosedDoubleQuote)
}

/// Splits at whitespace, with single quotes for grouping.
fn words(inner: &str) -> Result<Vec<String>, SubmitQuoteError> {
    let mut out = Vec::new();
    let mut word: Option<String> = None;
    let mut chars = inner.chars();
    while let Some(c) = chars.next() {
        if c.is_whitespace() {
            out.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        if c != '\'' {
            word.push(c);
            continue;
        }
        loop {
            match chars.next() {
                Some('\'') if chars.as_str().starts_with('\'') => {
                    chars.next();
                    word.push('\'');
                }
                Some('\'') => break,
                Some(c) => word.push(c),
                None => {
                    return Err(SubmitQuoteError::UnclosedSingleQuote);
                }
            }
        }
    }
    out.extend(word);
    Ok(out)
}

fn old_words(value: &str) -> Result<Vec<String>, SubmitQuoteError> {
    let unescaped = value.replace("\\\"", "\u{0}");
    if unescaped.contains('"') {
        return Err(SubmitQuoteError::UnescapedDoubleQuote);
    }
    Ok(unescaped
        .split_whitespace()
        .map(|word| word.replace('\u{0}', "\""))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_group_and_double() {
        assert_eq!(
            arguments(r#""a 'b c' d''e ""q"" 'it''s' ''""#).unwrap(),
            ["a", "b c", "de", "\"q\"", "it's", ""]
        );
        assert_eq!(arguments(r#"a b\"c 'd'"#).unwrap(), ["a", "b\"c", "'d'"]);
        assert!(arguments(r#"a "b"#).is_err());
        assert!(arguments(r#""a"#).is_err());
        assert!(arguments(r#""a 'b""#).is_err());
        assert!(arguments(r#""a" b"#).is_err());
    }

    #[test]
    fn environments_come_in_two_syntaxes() {
        let pairs = |value: &str| {
            let pairs = environment(value).unwrap();
            pairs
                .into_iter()
                .map(|(n, v)| format!("{n}={v}"))
                .collect::<Vec<_>>()
        };
        assert_eq!(pairs("A=1;B=2 3;"), ["A=1", "B=2 3"]);
        assert_eq!(pairs(r#""A=1 B='x y'""#), ["A=1", "B=x y"]);
        assert!(environment("A").is_err());
        assert!(environment("=1").is_err());
    }
}
