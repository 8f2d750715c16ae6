//! Request paths as routes see them. Backends get the client's own spelling.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// The path without percent-encoding and repeated slashes, so that no other spelling gets past the
/// route that is meant for it. `None` if it has a segment `.` or `..`, which backends resolve in
/// different ways.
pub fn normalize(raw: &str) -> Option<Cow<'_, [u8]>> {
    let mut path: Cow<'_, [u8]> = percent_decode_str(raw).into();
    if path.windows(2).any(|pair| pair == b"//") {
        path.to_mut().dedup_by(|a, b| *a == b'/' && *b == b'/');
    }
    // Windows servers also split at a backslash, and Java's drop what follows a semicolon.
    let mut segments = path.split(|byte| matches!(byte, b'/' | b'\\'));
    let is_dots =
        |segment: &[u8]| matches!(segment, [b'.'] | [b'.', b'.'] | [b'.', b'.', b';', ..]);
    (!segments.any(is_dots)).then_some(path)
}

/// The rest of a raw path whose normal form starts with `prefix`.
pub fn strip<'a>(raw: &'a str, prefix: &str) -> Option<&'a str> {
    let (mut rest, mut previous) = (raw, 0);
    for wanted in prefix.bytes() {
        loop {
            let (byte, len) = first_byte(rest)?;
            rest = rest.get(len..)?;
            if byte == wanted {
                break;
            }
            if (previous, byte) != (b'/', b'/') {
                return None;
            }
        }
        previous = wanted;
    }
    Some(rest)
}

/// The first decoded byte, and the length of its encoding.
fn first_byte(raw: &str) -> Option<(u8, usize)> {
    let digits = raw.strip_prefix('%').and_then(|rest| rest.get(..2));
    let digits = digits.filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
    match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
        Some(byte) => Some((byte, 3)),
        None => Some((*raw.as_bytes().first()?, 1)),
    }
}

/// Whether a byte may stand in a request's path as it is.
pub(crate) fn is_raw_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:@".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_spellings_of_a_path_have_one_normal_form() {
        for raw in ["/admin/x", "//admin///x", "/%61dmin%2fx"] {
            assert_eq!(normalize(raw).as_deref(), Some(&b"/admin/x"[..]), "{raw}");
        }
        for raw in ["/a/../b", "/a/%2e%2E/b", "/a/..%2fb", "/.", "/a/..;/b"] {
            assert_eq!(normalize(raw), None, "{raw}");
        }
        assert!(normalize("/.well-known/a..b/...").is_some());
    }

    #[test]
    fn stripping_keeps_the_spelling_of_the_rest() {
        assert_eq!(strip("/api/a%2Fb", "/api"), Some("/a%2Fb"));
        assert_eq!(strip("//%61pi//v1/x", "/api/v1"), Some("/x"));
        assert_eq!(strip("/api", "/api"), Some(""));
        assert_eq!(strip("/ap", "/api"), None);
        assert_eq!(strip("/x/api", "/api"), None);
    }
}
