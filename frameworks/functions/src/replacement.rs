//! GNU parallel's replacement strings for a path and its parts.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

pub(crate) type ReplacementFn = fn(&[u8]) -> &[u8];

pub(crate) const STRINGS: [(&str, ReplacementFn); 5] = [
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

/// For [`crate::definition::COMMAND_RUNTIME`]: the arguments with each string replaced, or with the
/// input at the end if there is none.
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
}
