//! Decodes text files as editors save them: with a byte-order mark, in UTF-16, or with Windows line
//! ends.
//!
//! Every file or body that a person wrote is decoded here, so that the same text means the same
//! however it was saved. An encoding that cannot be detected with certainty (a code page) is not
//! guessed: the error names the line and the fix. Parsing the text is left to the caller.

use std::borrow::Cow;

/// The reason why bytes cannot be decoded as text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// Neither UTF-8 nor UTF-16: most likely an older code page.
    #[error(
        "line {line} contains the byte 0x{byte:02X} after {before:?}, which is not UTF-8{}; save \
         the file as UTF-8",
        latin(*byte)
    )]
    Encoding {
        /// The line number, counted from 1.
        line: usize,
        /// The first byte that cannot be decoded.
        byte: u8,
        /// The end of the decoded text before it, on that line.
        before: String,
    },
    /// UTF-16 that ends in the middle of a character, or has an unpaired surrogate.
    #[error("the file is UTF-16 with an invalid character on line {line}; save it again, as UTF-8")]
    Utf16 {
        /// The line number, counted from 1.
        line: usize,
    },
}

fn latin(byte: u8) -> String {
    match byte {
        0xA1.. => format!(" (in Latin-1 it is {:?})", char::from(byte)),
        _ => String::new(),
    }
}

/// The text of a file or body, without its byte-order mark and with `\n` as line end.
///
/// Borrows the input if it needs no conversion.
///
/// # Errors
/// [`TextError`] with the line and the fix.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    decode_except(bytes, |_| false)
}

/// As [`decode`], but lines that begin with `mark` (after blanks) may contain any bytes, so that a
/// comment never forces a conversion of the file.
///
/// # Errors
/// [`TextError`] with the line and the fix.
pub fn decode_with_comments<'a>(bytes: &'a [u8], mark: &str) -> Result<Cow<'a, str>, TextError> {
    decode_except(bytes, |line| {
        line.trim_ascii_start().starts_with(mark.as_bytes())
    })
}

fn decode_except(
    bytes: &[u8],
    is_comment: impl Fn(&[u8]) -> bool,
) -> Result<Cow<'_, str>, TextError> {
    if let Some((text, to_code_unit)) = utf16(bytes) {
        return from_utf16(text, to_code_unit).map(Cow::Owned);
    }
    let bytes = bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes);
    let text = match std::str::from_utf8(bytes) {
        Ok(text) => Cow::Borrowed(text),
        Err(_) => Cow::Owned(decode_lines(bytes, is_comment)?),
    };
    Ok(if text.contains("\r\n") {
        Cow::Owned(text.replace("\r\n", "\n"))
    } else {
        text
    })
}

/// Decodes line by line, so that an invalid byte is reported with its line and comments are exempt.
fn decode_lines(bytes: &[u8], is_comment: impl Fn(&[u8]) -> bool) -> Result<String, TextError> {
    let mut text = String::with_capacity(bytes.len());
    for (number, line) in bytes.split_inclusive(|b| *b == b'\n').enumerate() {
        match std::str::from_utf8(line) {
            Ok(line) => text.push_str(line),
            Err(_) if is_comment(line) => text.push_str(&String::from_utf8_lossy(line)),
            Err(error) => {
                let (valid, bad) = line.split_at(error.valid_up_to());
                let valid = String::from_utf8_lossy(valid);
                let skipped = valid.chars().count().saturating_sub(20);
                return Err(TextError::Encoding {
                    line: number + 1,
                    byte: bad.first().copied().unwrap_or_default(),
                    before: valid.chars().skip(skipped).collect(),
                });
            }
        }
    }
    Ok(text)
}

/// For UTF-16: the bytes after the byte-order mark, and the function that makes a code unit from
/// two bytes.
type Utf16<'a> = (&'a [u8], fn([u8; 2]) -> u16);

fn utf16(bytes: &[u8]) -> Option<Utf16<'_>> {
    match bytes {
        // The UTF-32 mark begins the same way. No editor saves it, and read as UTF-16 it would be
        // full of zeros.
        [0xFF, 0xFE, 0, 0, ..] => None,
        [0xFF, 0xFE, text @ ..] => Some((text, u16::from_le_bytes)),
        [0xFE, 0xFF, text @ ..] => Some((text, u16::from_be_bytes)),
        // Without a mark: hand-written files begin with an ASCII character (a brace, a name, `#`),
        // and no other text encoding has a zero byte next to one.
        [first, 0, second, 0, ..] if *first != 0 && *second != 0 => {
            Some((bytes, u16::from_le_bytes))
        }
        [0, first, 0, second, ..] if *first != 0 && *second != 0 => {
            Some((bytes, u16::from_be_bytes))
        }
        _ => None,
    }
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, TextError> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(pairs.len());
    let broken = |text: &str| TextError::Utf16 {
        line: 1 + text.matches('\n').count(),
    };
    for character in char::decode_utf16(pairs.iter().copied().map(unit)) {
        match character {
            Ok('\n') if text.ends_with('\r') => {
                text.pop();
                text.push('\n');
            }
            Ok(character) => text.push(character),
            Err(_) => return Err(broken(&text)),
        }
    }
    if rest.is_empty() {
        Ok(text)
    } else {
        Err(broken(&text))
    }
}

/// Decodes escapes such as `%41`. Returns `None` for a malformed escape or invalid UTF-8.
pub fn percent_decode(text: &str) -> Option<String> {
    let is_escape = |rest: &str| {
        rest.get(..2)
            .is_some_and(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit()))
    };
    if !text.split('%').skip(1).all(is_escape) {
        return None;
    }
    Some(
        percent_encoding::percent_decode_str(text)
            .decode_utf8()
            .ok()?
            .into_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_decoding_rejects_malformed_escapes() {
        assert_eq!(percent_decode("a%20%C3%A9%25").unwrap(), "a é%");
        for text in ["100%", "%4", "%zz", "%+1", "%ff", "%é"] {
            assert_eq!(percent_decode(text), None, "{text}");
        }
    }

    const CLEAN: &str = "{\n  \"id\": \"/café\"\n}\n";

    fn units(text: &str, mark: bool, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        let mark = mark.then_some(0xFEFF);
        mark.into_iter()
            .chain(text.encode_utf16())
            .flat_map(bytes)
            .collect()
    }

    #[test]
    fn the_same_text_means_the_same_however_it_was_saved() {
        let windows = CLEAN.replace('\n', "\r\n");
        let marked = [b"\xEF\xBB\xBF", windows.as_bytes()].concat();
        for saved in [
            CLEAN.as_bytes().to_vec(),
            windows.as_bytes().to_vec(),
            marked,
            units(&windows, true, u16::to_le_bytes),
            units(CLEAN, true, u16::to_be_bytes),
            units(CLEAN, false, u16::to_le_bytes),
            units(&windows, false, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&saved).as_deref(), Ok(CLEAN), "{saved:?}");
        }
        assert!(matches!(decode(CLEAN.as_bytes()), Ok(Cow::Borrowed(_))));
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn a_code_page_is_reported_with_its_line_and_not_guessed() {
        let error = decode(b"a = 1\r\nname = caf\xE9\n").unwrap_err();
        assert_eq!(
            error.to_string(),
            "line 2 contains the byte 0xE9 after \"name = caf\", which is not UTF-8 \
             (in Latin-1 it is 'é'); save the file as UTF-8"
        );
        assert_eq!(
            decode(b"\xFF\xFEa\0\n\0b").unwrap_err(),
            TextError::Utf16 { line: 2 }
        );
    }

    #[test]
    fn a_comment_may_hold_anything() {
        let saved = b"  # caf\xE9\nqueue\n";
        assert_eq!(
            decode_with_comments(saved, "#").as_deref(),
            Ok("  # caf\u{FFFD}\nqueue\n")
        );
        let error = decode_with_comments(b"# fine\narguments = \xE9 # not\n", "#").unwrap_err();
        assert!(matches!(error, TextError::Encoding { line: 2, .. }));
    }
}
