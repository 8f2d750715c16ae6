//! Finds the user's environment variables that a command reads. A task gets none by itself.

use std::collections::BTreeSet;

/// A note names at most this many.
const NAMES_MAX: usize = 10;
/// They describe a machine or a login, so a task has its own or needs none.
const OF_HOST: [&str; 17] = [
    "COLUMNS",
    "CUDA_VISIBLE_DEVICES",
    "DISPLAY",
    "EDITOR",
    "HOME",
    "HOSTNAME",
    "LANG",
    "LOGNAME",
    "OLDPWD",
    "PAGER",
    "PATH",
    "PWD",
    "SHELL",
    "SHLVL",
    "TERM",
    "TMPDIR",
    "USER",
];
const HOST_PREFIXES: [&str; 5] = ["ALLOT_", "LC_", "SLURM_", "SSH_", "XDG_"];
/// Programs read a variable with these.
const READERS: [&[u8]; 4] = [b"ENV", b"env.", b"environ", b"getenv"];

fn is_in_name(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

/// Those of the `names` that the texts read, and do not simply assign.
pub(crate) fn read_by(texts: &[Vec<u8>], names: impl Iterator<Item = String>) -> BTreeSet<String> {
    /// How far before a name a reader may end, as in `environ.get("`.
    const READER_DISTANCE_MAX: usize = 16;
    let is_users = |name: &String| {
        name != "_"
            && !OF_HOST.contains(&name.as_str())
            && !HOST_PREFIXES.iter().any(|it| name.starts_with(it))
    };
    let is_read = |name: &String| {
        let (mut is_used, mut is_assigned) = (false, false);
        for text in texts {
            for at in memchr::memmem::find_iter(text, name.as_bytes()) {
                let (before, after) = (&text[..at], &text[at + name.len()..]);
                if before.last().is_some_and(is_in_name) || after.first().is_some_and(is_in_name) {
                    continue;
                }
                let near = &before[at.saturating_sub(READER_DISTANCE_MAX)..];
                let has_default = [&b":-"[..], b":=", b"-", b"?", b":?"]
                    .iter()
                    .any(|it| after.starts_with(it));
                if before.ends_with(b"${") && has_default
                    || near.last().is_some_and(|it| b"\"'.{".contains(it))
                        && READERS
                            .iter()
                            .any(|it| memchr::memmem::find(near, it).is_some())
                {
                    return true;
                }
                is_used |= [&b"$"[..], b"${", b"$("]
                    .iter()
                    .any(|it| before.ends_with(it));
                is_assigned |= after.starts_with(b"=");
            }
        }
        is_used && !is_assigned
    };
    let read = BTreeSet::from_iter(names.filter(is_users).filter(is_read));
    read.into_iter().take(NAMES_MAX).collect()
}
