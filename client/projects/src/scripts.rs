//! Finds what a command and its scripts may need from outside their directory. Nothing on the agent
//! can see a command look for a missing file.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use crate::files::as_path;

const SCRIPTS_MAX: usize = 100;
const SCRIPT_LEN_MAX: u64 = 256 << 10;
/// How many absolute paths the client looks up.
const CANDIDATES_MAX: usize = 200;
/// How many of them an agent looks up.
pub const MENTIONED_MAX: usize = 16;
/// Every machine has its own.
const MACHINE_DIRECTORIES: [&str; 9] = [
    "/bin", "/dev", "/etc", "/lib", "/proc", "/run", "/sbin", "/sys", "/usr",
];

/// The contents of those of these files that are small.
fn texts(directory: &Path, scripts: &BTreeSet<PathBuf>) -> impl Iterator<Item = Vec<u8>> {
    scripts.iter().take(SCRIPTS_MAX).filter_map(|script| {
        let path = directory.join(script);
        let is_small = path
            .metadata()
            .is_ok_and(|it| it.is_file() && it.len() <= SCRIPT_LEN_MAX);
        is_small.then(|| std::fs::read(path).ok())?
    })
}

/// The rest of each path that begins with `start`.
fn paths_after<'a>(text: &'a [u8], start: &'a str) -> impl Iterator<Item = &'a Path> {
    let is_in_path =
        |byte: &u8| !byte.is_ascii() || byte.is_ascii_alphanumeric() || b"+-./@_".contains(byte);
    memchr::memmem::find_iter(text, start.as_bytes())
        .filter(|at| *at == 0 || b"\"' =<>\t\n".contains(&text[at - 1]))
        .filter_map(move |at| text[at + start.len()..].split(|it| !is_in_path(it)).next())
        .map(as_path)
}

/// An entry of the parent directory that one of these scripts mentions.
pub fn outside_in_scripts(directory: &Path, scripts: &BTreeSet<PathBuf>) -> Option<PathBuf> {
    texts(directory, scripts).find_map(|text| {
        (paths_after(&text, "../").filter_map(|it| it.iter().next()))
            .filter(|it| !is_hidden(it.as_ref()) && Some(*it) != directory.file_name())
            .map(|name| Path::new("..").join(name))
            .find(|it| directory.join(it).exists())
    })
}

/// The existing paths outside the project `root` that a command's `line` or its scripts mention by
/// an absolute path. For a pattern or a new file, that is its directory.
pub(crate) fn absolute_in_scripts(
    root: &Path,
    line: &[u8],
    (directory, scripts): (&Path, &BTreeSet<PathBuf>),
) -> Vec<String> {
    let mut starts = vec![("/", PathBuf::from("/"))];
    for start in ["~/", "$HOME/", "${HOME}/"] {
        starts.extend(std::env::home_dir().map(|home| (start, home)));
    }
    let is_outside = |path: &Path| {
        let mut parts = path.components();
        !path.starts_with(root)
            && !root.starts_with(path)
            && !MACHINE_DIRECTORIES.iter().any(|it| path.starts_with(it))
            && parts.all(|it| it != Component::ParentDir)
    };
    let mut candidates = BTreeSet::new();
    for text in [line.to_owned()]
        .into_iter()
        .chain(texts(directory, scripts))
    {
        for (start, top) in &starts {
            // Programs create their caches and settings if those are missing.
            let paths = paths_after(&text, start).filter(|it| !is_hidden(it));
            let paths = paths.map(|it| top.join(it)).filter(|it| is_outside(it));
            candidates.extend(paths.take(CANDIDATES_MAX - candidates.len()));
        }
    }
    let existing = candidates.iter().filter_map(|path| {
        let found = path.ancestors().take(2).find(|it| it.exists())?;
        let found = PathBuf::from_iter(found);
        is_outside(&found).then(|| found.into_os_string().into_string().ok())?
    });
    let existing = BTreeSet::from_iter(existing);
    existing.into_iter().take(MENTIONED_MAX).collect()
}

fn is_hidden(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().starts_with(b".")
}
