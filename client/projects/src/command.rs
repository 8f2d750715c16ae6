//! Finds the local files that a command names.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

use crate::files::{as_path, split};

/// Programs whose first operand is a script. A version may follow the name, as in `python3.12`.
const INTERPRETERS: [&str; 16] = [
    "Rscript", "bash", "dash", "java", "julia", "lua", "node", "perl", "php", "pypy", "pytest",
    "python", "ruby", "sh", "torchrun", "zsh",
];

/// The texts in a command's words that may be paths: each word, the words of a line for the shell,
/// and the value of an option or redirection.
pub fn mentioned(words: &[Vec<u8>]) -> BTreeSet<Vec<u8>> {
    let mut found = BTreeSet::new();
    for (at, word) in words.iter().enumerate() {
        let tokens = shlex::bytes::split(word).unwrap_or_default();
        let parts = tokens
            .iter()
            .flat_map(|it| it.split(|byte| b"<>|;&()=".contains(byte)));
        let value = word.splitn(2, |byte| *byte == b'=').nth(1);
        // A program without a slash comes from the agent's PATH.
        let is_program = |it: &[u8]| {
            at == 0 && !it.contains(&b'/') && tokens.first().is_some_and(|first| first == it)
        };
        let all = parts
            .chain(tokens.iter().map(Vec::as_slice))
            .chain([&word[..]])
            .chain(value);
        found.extend(all.filter(|it| !is_program(it)).map(<[u8]>::to_owned));
    }
    found
}

/// What a command names in a directory.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct NamedPaths {
    /// The files and directories that exist, relative to that directory.
    pub paths: BTreeSet<PathBuf>,
    /// Whether the command runs one of them, and so cannot work without it.
    pub has_program: bool,
    /// A file that it names through `..`.
    pub outside: Option<PathBuf>,
    /// The files there that it names by absolute paths, and the directories of its new files. Those
    /// alone send no project.
    pub(crate) implied: BTreeSet<PathBuf>,
    /// The first commands of a map. Their inputs travel with them, and are only searched for paths.
    pub(crate) samples: Vec<Self>,
    /// Its words, with a space between them.
    pub(crate) line: Vec<u8>,
}

impl NamedPaths {
    pub fn find(directory: &Path, words: &[Vec<u8>]) -> Self {
        let existing = |text: &Vec<u8>| {
            let parts = as_path(text).components();
            let path: PathBuf = parts.filter(|it| *it != Component::CurDir).collect();
            let is_below = (path.components()).all(|it| matches!(it, Component::Normal(_)));
            (is_below && path.file_name().is_some() && directory.join(&path).exists())
                .then_some(path)
        };
        let (texts, programs) = (mentioned(words), programs(words));
        let mut paths = BTreeSet::from_iter(programs.iter().filter_map(existing));
        let has_program = !paths.is_empty();
        paths.extend(texts.iter().filter_map(existing));
        for pattern in shell_lines(words).flat_map(patterns) {
            paths.extend(matches(directory, &pattern).iter().filter_map(existing));
        }
        let outside = (texts.iter().map(|it| as_path(it)))
            .find(|it| it.starts_with("..") && directory.join(it).is_file());
        let absolute = texts.iter().filter_map(|it| {
            let path = as_path(it).strip_prefix(directory).ok()?;
            existing(&path.as_os_str().as_bytes().to_vec()).filter(|_| as_path(it).is_file())
        });
        let new = texts.iter().filter(|it| existing(it).is_none());
        let parents = new.filter_map(|it| existing(&split(it).0.to_vec()));
        Self {
            implied: absolute.chain(parents).collect(),
            samples: Vec::new(),
            paths,
            has_program,
            outside: outside.map(Path::to_owned),
            line: words.join(&b' '),
        }
    }
}

/// The words that a shell gets as its command.
fn shell_lines(words: &[Vec<u8>]) -> impl Iterator<Item = &[u8]> {
    words.windows(3).filter_map(|it| {
        let is_shell = is_interpreter(&it[0]) && it[0].ends_with(b"sh");
        (is_shell && it[1].starts_with(b"-") && it[1].ends_with(b"c")).then_some(&it[2][..])
    })
}

/// The relative patterns of file names in a line for the shell.
fn patterns(line: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(line);
    // A lone `*` is also the sign of a product, and the last branch of `case`.
    let mut unquoted = text.split(['"', '\'']).step_by(2);
    let names_all =
        unquoted.any(|it| it.contains(" *")) && !text.contains("((") && !text.contains("case ");
    let tokens = shlex::split(&text).unwrap_or_default();
    let parts = tokens
        .iter()
        .flat_map(|it| it.split(|c| "<>|;&()=`".contains(c)));
    parts
        .filter_map(any_value_of_variables)
        .filter(|it| it.contains(['*', '?', '[']) && !it.starts_with(['/', '~']))
        .filter(|it| it != "*" || names_all)
        .collect()
}

/// Turns `in.$i` into `in.*`. `None` if the text around the variables is too little to name a file,
/// or if the first directory is a variable, which is usually absolute.
pub(crate) fn any_value_of_variables(word: &str) -> Option<String> {
    let Some((start, rest)) = word.split_once('$') else {
        return Some(word.to_owned());
    };
    let after_variables = rest.split('$').map(|it| match it.strip_prefix('{') {
        Some(braced) => braced.split_once('}').unwrap_or_default().1,
        None => it.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_'),
    });
    let pattern = Vec::from_iter([start].into_iter().chain(after_variables)).join("*");
    let is_name = pattern.contains(char::is_alphanumeric)
        && (!start.is_empty() || pattern.contains('.') && !pattern.starts_with("*/"));
    is_name.then_some(pattern)
}

/// What a shell in `directory` would expand a pattern to.
fn matches(directory: &Path, pattern: &str) -> Vec<Vec<u8>> {
    let options = glob::MatchOptions {
        require_literal_leading_dot: true,
        ..glob::MatchOptions::new()
    };
    let root = glob::Pattern::escape(&directory.to_string_lossy());
    // A shell gives `**` no meaning of its own.
    let found = glob::glob_with(&format!("{root}/{}", pattern.replace("**", "*")), options);
    (found.into_iter().flatten().flatten())
        .filter_map(|it| {
            Some(
                it.strip_prefix(directory)
                    .ok()?
                    .as_os_str()
                    .as_bytes()
                    .to_owned(),
            )
        })
        .take(crate::ENTRIES_MAX + 1)
        .collect()
}

fn is_interpreter(word: &[u8]) -> bool {
    let name = String::from_utf8_lossy(split(word).1);
    INTERPRETERS.contains(&name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'))
}

/// The paths that a command would run, if they exist: its program, scripts and Python modules.
fn programs(words: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut found = Vec::from_iter(words.first().filter(|it| it.contains(&b'/')).cloned());
    // The last option since an interpreter, while its script is still to come.
    let mut option: Option<&[u8]> = None;
    for word in words {
        match option.take() {
            Some(_) if word.starts_with(b"-") => option = Some(word),
            Some(b"-c" | b"-ec" | b"-lc") => {
                found.extend(programs(&shlex::bytes::split(word).unwrap_or_default()));
            }
            Some(b"-m") => {
                let package = word.split(|byte| *byte == b'.').next().unwrap_or_default();
                found.extend([package.to_owned(), [package, b".py"].concat()]);
            }
            Some(_) => found.push(word.clone()),
            None => option = is_interpreter(word).then_some(&[]),
        }
    }
    found
}
