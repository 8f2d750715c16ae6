//! Splits text into tokens.

use std::sync::Arc;

use crate::parse::AdParseError;

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum AdToken {
    Int(i64),
    Real(f64),
    Text(Arc<str>),
    /// An unquoted word, as written.
    Word(Arc<str>),
    /// A name between single quotes, which is never a keyword.
    Quoted(Arc<str>),
    Sign(&'static str),
}

/// Operators and punctuation, longest first.
const SIGNS: [&str; 36] = [
    "=?=", "=!=", ">>>", "==", "!=", "<=", ">=", "&&", "||", "<<", ">>", "?:", "?", ":", "|", "^",
    "&", "<", ">", "+", "-", "*", "/", "%", "!", "~", "(", ")", "{", "}", "[", "]", ",", ";", "=",
    ".",
];

/// All tokens, each with its byte offset.
pub(crate) fn tokens(text: &str) -> Result<Vec<(usize, AdToken)>, AdParseError> {
    let mut all = Vec::new();
    let mut at = 0;
    while let Some(rest) = text.get(at..).filter(|rest| !rest.is_empty()) {
        let Some(first) = rest.chars().next() else {
            break;
        };
        if first.is_whitespace() {
            at += first.len_utf8();
            continue;
        }
        if let Some(inside) = rest.strip_prefix("/*") {
            let end = inside.find("*/");
            at += end.ok_or_else(|| AdParseError::new(at, "unterminated comment"))? + 4;
            continue;
        }
        if rest.starts_with("//") {
            at += rest.find('\n').unwrap_or(rest.len());
            continue;
        }
        let (token, len) = match first {
            '"' | '\'' => quoted(rest, first, at)?,
            c if c.is_ascii_alphabetic() || c == '_' => {
                let proper = |c: char| c.is_ascii_alphanumeric() || c == '_';
                let len = rest.find(|c| !proper(c)).unwrap_or(rest.len());
                (AdToken::Word(rest[..len].into()), len)
            }
            c if c.is_ascii_digit()
                || (c == '.' && rest[1..].starts_with(|c: char| c.is_ascii_digit())) =>
            {
                number(rest, at)?
            }
            _ => {
                let sign = SIGNS.iter().find(|sign| rest.starts_with(**sign));
                let sign = sign.ok_or_else(|| {
                    AdParseError::new(at, format!("unexpected character {first:?}"))
                })?;
                (AdToken::Sign(sign), sign.len())
            }
        };
        all.push((at, token));
        at += len;
    }
    Ok(all)
}

fn number(rest: &str, at: usize) -> Result<(AdToken, usize), AdParseError> {
    let digits = |from: usize| {
        let rest = rest.get(from..).unwrap_or_default();
        from + rest
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(rest.len())
    };
    let integer_end = digits(0);
    let mut end = integer_end;
    if rest[end..].starts_with('.') {
        end = digits(end + 1);
        if end == integer_end + 1 {
            return Err(AdParseError::new(
                at,
                "expected digits after the decimal point",
            ));
        }
    }
    if rest[end..].starts_with(['e', 'E']) {
        let sign = usize::from(rest[end + 1..].starts_with(['+', '-']));
        let exponent = digits(end + 1 + sign);
        if exponent > end + 1 + sign {
            end = exponent;
        }
    }
    let text = &rest[..end];
    let follows = rest[end..].chars().next();
    if follows.is_some_and(|c| c.is_ascii_alphanumeric() || c == '_') {
        return Err(AdParseError::new(
            at,
            format!("{text} is followed by a letter"),
        ));
    }
    if end > integer_end {
        let number = text
            .parse()
            .map_err(|_| AdParseError::new(at, "invalid number"))?;
        return Ok((AdToken::Real(number), end));
    }
    if text.len() > 1 && text.starts_with('0') {
        return Err(AdParseError::new(at, "an integer cannot start with 0"));
    }
    // Allow one more than `i64::MAX`, for the smallest integer after its minus sign.
    let number = text.parse::<u64>().ok().filter(|n| *n <= 1 << 63);
    let number =
        number.ok_or_else(|| AdParseError::new(at, "the number does not fit in 64 bits"))?;
    let number = number.cast_signed();
    Ok((AdToken::Int(number), end))
}

/// Bytes as UTF-8, or else as Latin-1.
fn decoded(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes)
        .unwrap_or_else(|error| error.into_bytes().into_iter().map(char::from).collect())
}

fn quoted(rest: &str, quote: char, at: usize) -> Result<(AdToken, usize), AdParseError> {
    let mut text = String::new();
    // The bytes of consecutive octal escapes.
    let mut bytes = Vec::new();
    let mut chars = rest.char_indices().skip(1).peekable();
    while let Some((here, c)) = chars.next() {
        if c == quote {
            let text = text.into();
            let token = if quote == '"' {
                AdToken::Text(text)
            } else {
                AdToken::Quoted(text)
            };
            return Ok((token, here + 1));
        }
        if c != '\\' {
            text.push(c);
            continue;
        }
        let Some((_, escaped)) = chars.next() else {
            break;
        };
        text.push(match escaped {
            'n' => '\n',
            't' => '\t',
            'r' => '\r',
            'b' => '\u{8}',
            'f' => '\u{c}',
            '0'..='7' => {
                let mut code = escaped.to_digit(8).unwrap_or_default();
                // The highest octal escape is \377.
                for _ in 0..2 {
                    let next = chars.peek().and_then(|(_, c)| c.to_digit(8));
                    let Some(digit) = next.filter(|digit| code * 8 + digit < 256) else {
                        break;
                    };
                    code = code * 8 + digit;
                    chars.next();
                }
                bytes.extend(u8::try_from(code).ok());
                let next = chars.peek().map_or("", |(at, _)| &rest[*at..]);
                if !matches!(next.as_bytes(), [b'\\', b'0'..=b'7', ..]) {
                    text.push_str(&decoded(std::mem::take(&mut bytes)));
                }
                continue;
            }
            other => other,
        });
    }
    Err(AdParseError::new(
        at,
        format!("the opening {quote} is never closed"),
    ))
}
