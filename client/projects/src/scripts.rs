//! Finds what a command's scripts may need from outside their directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::files::as_path;

/// An entry of the parent directory that one of these scripts mentions. Nothing on the agent can see
/// a command look for it.
pub fn outside_in_scripts(directory: &Path, scripts: &BTreeSet<PathBuf>) -> Option<PathBuf> {
    const SCRIPTS_MAX: usize = 100;
    const SCRIPT_LEN_MAX: u64 = 256 << 10;
    let is_in_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._".contains(byte);
    scripts.iter().take(SCRIPTS_MAX).find_map(|script| {
        let path = directory.join(script);
        let is_small = path
            .metadata()
            .is_ok_and(|it| it.is_file() && it.len() <= SCRIPT_LEN_MAX);
        let text = is_small.then(|| std::fs::read(path).ok())??;
        let starts = memchr::memmem::find_iter(&text, b"../")
            .filter(|at| *at > 0 && b"\"' =<".contains(&text[at - 1]));
        let names = starts.map(|at| {
            text[at + 3..]
                .split(|it| !is_in_name(it))
                .next()
                .unwrap_or_default()
        });
        (names.filter(|it| {
            !matches!(it, [] | [b'.', ..]) && Some(as_path(it).as_os_str()) != directory.file_name()
        }))
        .map(|name| Path::new("..").join(as_path(name)))
        .find(|it| directory.join(it).exists())
    })
}
