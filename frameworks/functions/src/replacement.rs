//! GNU parallel's replacement strings in the command of a map.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

type ReplacementFn = fn(&[u8]) -> &[u8];

const STRINGS: [(&str, ReplacementFn); 5] = [
    ("{}", |input| input),
    ("{.}", without_extension),
    ("{/}", base_name),
    ("{//}", directory),
    ("{/.}", |input| without_extension(base_name(input))),
];

fn base_name(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or(path)
}

fn without_extension(path: &[u8]) -> &[u8] {
    let extension = base_name(path).iter().rev().position(|byte| *byte == b'.');
    &path[..path.len() - extension.map_or(0, |len| len + 1)]
}

fn directory(path: &[u8]) -> &[u8] {
    fn trimmed(path: &[u8]) -> &[u8] {
        &path[..path
            .iter()
            .rposition(|byte| *byte != b'/')
            .map_or(0, |at| at + 1)]
    }
    let trimmed_path = trimmed(path);
    match trimmed(&trimmed_path[..trimmed_path.len() - base_name(trimmed_path).len()]) {
        [] if path.starts_with(b"/") => b"/",
        [] => b".",
        parent => parent,
    }
}

/// Whether a word has a replacement string.
pub fn is_replaced(word: &str) -> bool {
    STRINGS.iter().any(|(string, _)| word.contains(string))
}

/// The first of GNU parallel's other replacement strings in a word, such as `{#}` or `{1.}`.
/// `{1}` counts only at the start of a word or path component, because regular expressions have it too.
pub fn unsupported(word: &str) -> Option<&str> {
    word.match_indices('{').find_map(|(at, _)| {
        let (before, rest) = word.split_at(at);
        let string = &rest[..=rest.find('}')?];
        let inner = &string[1..string.len() - 1];
        let suffix = inner.trim_start_matches(|c: char| c.is_ascii_digit());
        let is_known = match (suffix, suffix.len() < inner.len()) {
            ("#" | "%" | ".." | "..." | "/.." | "+." | "+/", _)
            | ("." | "/" | "//" | "/.", true) => true,
            ("", true) => before.is_empty() || before.ends_with(['/', '=']),
            _ => suffix.len() > 1 && suffix.starts_with('=') && suffix.ends_with('='),
        };
        (is_known && !before.ends_with(['$', '\\'])).then_some(string)
    })
}

/// The arguments with each string replaced, or with the input at the end if there is none.
pub(crate) fn arguments(words: &[OsString], input: &[u8]) -> Vec<OsString> {
    let (mut replaced, mut is_used) = (Vec::new(), false);
    for word in words {
        let (mut rest, mut bytes) = (word.as_bytes(), Vec::new());
        while !rest.is_empty() {
            let found = STRINGS
                .iter()
                .find(|(it, _)| rest.starts_with(it.as_bytes()));
            let (len, text) = found.map_or((1, &rest[..1]), |(it, part)| (it.len(), part(input)));
            bytes.extend(text);
            rest = &rest[len..];
            is_used |= found.is_some();
        }
        replaced.push(OsString::from_vec(bytes));
    }
    replaced.extend((!is_used).then(|| OsString::from_vec(input.to_vec())));
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_input_stays_one_argument_and_is_not_expanded_again() {
        let of = |words: &[&str]| {
            arguments(
                &words.iter().map(OsString::from).collect::<Vec<_>>(),
                b"a {}; b",
            )
        };
        assert_eq!(
            of(&["cp", "{}", "{}.{}"]),
            ["cp", "a {}; b", "a {}; b.a {}; b"]
        );
        assert_eq!(of(&["wc", "-l"]), ["wc", "-l", "a {}; b"]);
    }

    #[test]
    fn braces_of_shells_and_regular_expressions_are_not_replacement_strings() {
        for word in ["${1}", "${#}", "[0-9]{3}", "{print $1}", "{/.}", "{", "{=}"] {
            assert_eq!(unsupported(word), None, "{word}");
        }
        for string in ["{#}", "{%}", "{1}", "{2/.}", "{= s/a/b/ =}"] {
            assert_eq!(unsupported(&format!("out/{string}.txt")), Some(string));
        }
    }
}
