//! Finds what a command and its scripts may need from outside their project. Nothing on the agent
//! can see a command look for a missing file.

use std::collections::{BTreeSet, VecDeque};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use crate::collation::collation_for;
use crate::command::NamedPaths;
use crate::files::{self, as_path};
use crate::selection::Selection;
use crate::unsent_mentions;

/// Programs read these without being told.
pub(crate) const BUILD_FILES: [&[u8]; 4] = [b"GNUmakefile", b"Makefile", b"Snakefile", b"makefile"];
/// A build file often finds its sources by a pattern.
const SOURCE_ENDINGS: [&[u8]; 8] = [
    b".C", b".c", b".cc", b".cpp", b".cu", b".cxx", b".f", b".f90",
];
/// What these do to a file does not come back.
const ACCESS_PROGRAMS: [&str; 7] = [
    "chgrp", "chown", "getfattr", "getxattr", "setfacl", "setfattr", "setxattr",
];
/// With one of these, a program computes the directory above its own.
const UPWARD_IDIOMS: [&str; 10] = [
    "\"..\"",
    "'..'",
    "/..",
    ".parent.parent",
    ".parents[",
    "cwd().parent",
    "dirname(dirname(",
    "dirname(os.getcwd(",
    "dirname(os.path.dirname(",
    "pardir",
];
/// And with one of these, the home directory.
const HOME_IDIOMS: [&str; 5] = ["\"HOME\"", "'HOME'", "\"~\"", "'~'", ".home()"];
/// Programs record their revision or find their files with these.
const GIT_QUERIES: [&str; 8] = [
    "describe",
    "diff",
    "grep",
    "log",
    "ls-files",
    "rev-parse",
    "show",
    "status",
];
/// A line may be a whole file, and have a program's name many times.
const COMMAND_LEN_MAX: usize = 200;
const SCRIPTS_MAX: usize = 100;
pub(crate) const SCRIPT_LEN_MAX: u64 = 256 << 10;
const TOTAL_LEN_MAX: u64 = 2 << 20;
/// How many paths the client looks up.
const CANDIDATES_MAX: usize = 200;
/// How many strings may be the name of a file in a computed directory.
const NAMES_MAX: usize = 2000;
/// How many paths an agent looks up.
pub const MENTIONED_MAX: usize = 16;
/// Every machine has its own.
const MACHINE_DIRECTORIES: [&str; 9] = [
    "/bin", "/dev", "/etc", "/lib", "/proc", "/run", "/sbin", "/sys", "/usr",
];

/// What a command mentions that its project cannot provide.
#[derive(Debug, Default)]
pub(crate) struct Mentions {
    /// The first one that begins with `..`, and that the user has.
    pub(crate) relative: Option<PathBuf>,
    /// Those that the user has, and those in `/tmp`. A pattern or a new file stands for its directory.
    pub(crate) absolute: Vec<String>,
    /// One of [`ACCESS_PROGRAMS`].
    pub(crate) access_program: Option<&'static str>,
    /// The user's, if the command sorts.
    pub(crate) collation: Option<String>,
    /// What it uses in the project, but does not get.
    pub(crate) notes: Vec<String>,
    pub(crate) texts: CommandTexts,
}

/// A command's line and its scripts.
#[derive(Debug, Clone, Default)]
pub struct CommandTexts(Arc<[Vec<u8>]>);

impl CommandTexts {
    pub fn of(selection: &Selection) -> Self {
        selection.texts.clone()
    }

    /// The variables of this process that they read.
    pub fn variables(&self) -> BTreeSet<String> {
        let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        crate::variables::read_by(&self.0, names)
    }

    /// Whether they have a word that is this relative path.
    pub fn has_path(&self, path: &Path) -> bool {
        let mut words = self.0.iter().flat_map(|it| it.split(|it| !is_in_path(it)));
        words.any(|it| it.strip_prefix(b"./").unwrap_or(it) == path.as_os_str().as_bytes())
    }
}

pub(crate) fn is_in_path(byte: &u8) -> bool {
    !byte.is_ascii() || byte.is_ascii_alphanumeric() || b"+-./@_".contains(byte)
}

/// The strings of a compiled program that are paths outside its directory, one in each line.
fn paths_in_program(program: &[u8]) -> Vec<u8> {
    let strings = program.split(|it| *it == 0);
    let paths = strings.filter(|it| it.starts_with(b"../") || it.starts_with(b"/"));
    let is_text = |it: &&[u8]| it.len() > 3 && it.iter().all(u8::is_ascii_graphic);
    Vec::from_iter(paths.filter(is_text)).join(&b'\n')
}

/// The directory and the ending of each pattern such as `src/*.c`.
fn source_patterns(text: &[u8]) -> BTreeSet<(&[u8], &[u8])> {
    let words = text.split(|it| !is_in_path(it) && *it != b'*');
    let patterns = words.filter_map(|word| {
        let (directory, name) = files::split(word.strip_prefix(b"./").unwrap_or(word));
        let ending = name
            .strip_prefix(b"*")
            .filter(|it| SOURCE_ENDINGS.contains(it))?;
        Some((directory, ending))
    });
    patterns.take(MENTIONED_MAX).collect()
}

/// The command's line, the small files that it names, and those that they name, without comments.
fn texts(selection: &Selection, start: &[u8], named: &NamedPaths) -> Vec<Vec<u8>> {
    let mut texts = vec![named.line.clone()];
    let inputs = named.samples.iter().flat_map(|it| &it.paths);
    let first = named
        .paths
        .iter()
        .chain(inputs)
        .map(|it| it.as_os_str().as_bytes());
    let mut pending =
        VecDeque::from_iter(first.chain(BUILD_FILES).map(|it| files::join(start, it)));
    let (mut known, mut room) = (BTreeSet::new(), TOTAL_LEN_MAX);
    while let Some(path) = pending.pop_front().filter(|_| known.len() < SCRIPTS_MAX) {
        let stamp = selection.entries.get(&path).map(|it| it.stamp);
        let stamp = stamp.filter(|it| it.kind().is_file() && it.len <= SCRIPT_LEN_MAX.min(room));
        let Some(stamp) = stamp.filter(|_| known.insert(path.clone())) else {
            continue;
        };
        room -= stamp.len;
        let text = std::fs::read(selection.root.join(as_path(&path))).unwrap_or_default();
        if text.contains(&0) {
            texts.extend(
                text.starts_with(b"\x7fELF")
                    .then(|| paths_in_program(&text)),
            );
            continue;
        }
        for (directory, ending) in source_patterns(&text) {
            let directory = files::join(start, directory);
            let directory = directory.strip_suffix(b"/").unwrap_or(&directory);
            let below = files::within(&selection.entries, directory)
                .take(NAMES_MAX)
                .map(|it| it.0);
            let sources =
                below.filter(|it| it.ends_with(ending) && files::split(it).0 == directory);
            pending.extend(sources.take(SCRIPTS_MAX).cloned());
        }
        let lines = text.split_inclusive(|it| *it == b'\n');
        let text =
            Vec::from_iter(lines.filter(|it| !it.trim_ascii_start().starts_with(b"#"))).concat();
        let is_word = |it: &&[u8]| it.iter().any(u8::is_ascii_alphabetic);
        for word in BTreeSet::from_iter(text.split(|it| !is_in_path(it)).filter(is_word)) {
            let word = word.strip_prefix(b"./").unwrap_or(word);
            let module = word.iter().map(|it| if *it == b'.' { b'/' } else { *it });
            let module = Vec::from_iter(module.chain(*b".py"));
            for directory in [start, files::split(&path).0] {
                let paths = [word, &module].map(|it| files::join(directory, it));
                pending.extend(
                    paths
                        .into_iter()
                        .filter(|it| selection.entries.contains_key(it)),
                );
            }
        }
        texts.push(text);
    }
    texts
}

/// The rest of each path that begins with `start`, and whether a variable continues it.
fn paths_after<'a>(text: &'a [u8], start: &'a str) -> impl Iterator<Item = (&'a Path, bool)> {
    let starts = memchr::memmem::find_iter(text, start.as_bytes());
    let starts = starts.filter(|at| *at == 0 || b"\"' =<>\t\n".contains(&text[at - 1]));
    starts.map(move |at| {
        let rest = &text[at + start.len()..];
        let (path, after) = rest.split_at(rest.iter().take_while(|it| is_in_path(it)).count());
        let is_open = after.first().is_some_and(|it| b"$%{".contains(it));
        (as_path(path), is_open || path.ends_with(b"XXX"))
    })
}

/// The names that may continue a directory that is computed with one of the `idioms`: those that start
/// a string or follow `/../` or a variable, and that the `project` does not have itself.
fn names_below<'a>(texts: &'a [Vec<u8>], idioms: &[&str], project: &Path) -> BTreeSet<&'a Path> {
    let has = |text: &[u8], part: &str| memchr::memmem::find(text, part.as_bytes()).is_some();
    let mut names = BTreeSet::new();
    if texts
        .iter()
        .any(|text| idioms.iter().any(|it| has(text, it)))
    {
        for (text, start) in texts
            .iter()
            .flat_map(|text| ["\"", "'", "/../", "}/"].map(|it| (text, it)))
        {
            for at in memchr::memmem::find_iter(text, start.as_bytes()) {
                let rest = &text[at + start.len()..];
                let rest = rest.strip_prefix(b"/").unwrap_or(rest);
                let len = rest
                    .iter()
                    .take_while(|it| is_in_path(it) && **it != b'/')
                    .count();
                if len > 0
                    && rest[0] != b'.'
                    && rest.get(len).is_none_or(|it| {
                        b"\"'/".contains(it) || it.is_ascii_whitespace() && start.len() > 1
                    })
                {
                    names.insert(as_path(&rest[..len]));
                }
            }
        }
    }
    let is_mode = |name: &Path| {
        let name = name.as_os_str().as_bytes();
        name.len() <= 3 && name.iter().all(|it| b"+abrtwx".contains(it))
    };
    // A string such as "w" is the mode in which a program opens a file.
    let names = names.into_iter().filter(|it| !is_mode(it)).take(NAMES_MAX);
    names.filter(|it| !project.join(it).exists()).collect()
}

impl Mentions {
    /// `current` is the directory in which the command has `named` its files.
    pub(crate) fn find(selection: &Selection, current: &Path, named: &NamedPaths) -> Self {
        let Ok(start) = current.strip_prefix(&selection.root) else {
            return Self::default();
        };
        let texts = texts(selection, start.as_os_str().as_bytes(), named);
        let samples = named.samples.iter().map(|it| &it.line);
        let with_samples = Vec::from_iter(texts.iter().chain(samples).cloned());
        let mut absolute = absolute(&with_samples, &selection.root);
        let leads_inside = |path: &mut String| {
            Path::new(path)
                .canonicalize()
                .is_ok_and(|it| it.starts_with(&selection.root))
        };
        let link_note = absolute.extract_if(.., leads_inside).last().map(|path| {
            format!("the command mentions {path}, which reaches the project through a link that agents may lack; use a relative path, or `pwd -P`")
        });
        Self {
            collation: collation_for(&texts),
            notes: Vec::from_iter(
                unsent_mentions::note(&texts, selection, start)
                    .into_iter()
                    .chain(git_note(&texts, selection))
                    .chain(link_note),
            ),
            relative: relative(&texts, &selection.root, current),
            absolute,
            access_program: ACCESS_PROGRAMS.into_iter().find(|name| {
                let mut words = texts
                    .iter()
                    .flat_map(|it| it.split(|it| !it.is_ascii_alphanumeric()));
                words.any(|it| it == name.as_bytes())
            }),
            texts: CommandTexts(texts.into()),
        }
    }
}

/// The rest of each line after this program, in a script or as the start of a list of arguments.
pub(crate) fn commands<'a>(text: &'a [u8], program: &'a str) -> impl Iterator<Item = &'a [u8]> {
    memchr::memmem::find_iter(text, program.as_bytes()).filter_map(move |at| {
        let rest = &text[at + program.len()..];
        let rest = &rest[..rest.len().min(COMMAND_LEN_MAX)];
        let rest = rest.split(|it| *it == b'\n').next()?;
        let is_word = (at == 0 || !is_in_path(&text[at - 1])) && b" \"'".contains(rest.first()?);
        is_word.then_some(rest)
    })
}

fn git_note(texts: &[Vec<u8>], selection: &Selection) -> Option<String> {
    let mut lines = texts.iter().flat_map(|it| commands(it, "git"));
    let asks = |line: &[u8]| {
        line.split(|it| !is_in_path(it))
            .any(|word| GIT_QUERIES.iter().any(|it| it.as_bytes() == word))
    };
    (lines.any(asks)
        && selection
            .root
            .ancestors()
            .any(|it| it.join(".git").exists()))
    .then(|| {
        "the command mentions git, but has no repository; pass it the revision or the files as arguments"
            .to_owned()
    })
}

/// The first names of the paths in a script that starts with `cd ..`, which `project` does not have.
fn names_after_leaving<'a>(text: &'a [u8], project: &'a Path) -> impl Iterator<Item = &'a Path> {
    let target = commands(text, "cd").next().map(<[u8]>::trim_ascii_start);
    let leaves = target.is_some_and(|it| it.split(|it| !is_in_path(it)).next() == Some(b".."));
    let words = text.split(|it| !is_in_path(it)).filter(move |_| leaves);
    let names = words.filter_map(|it| files::names(it).next().filter(|it| !it.is_empty()));
    (names.map(as_path).take(NAMES_MAX)).filter(|it| !is_hidden(it) && !project.join(it).exists())
}

fn relative(texts: &[Vec<u8>], root: &Path, current: &Path) -> Option<PathBuf> {
    let paths = texts.iter().flat_map(|it| paths_after(it, "../"));
    let changes_directory = texts.iter().any(|it| commands(it, "cd").next().is_some());
    let entries = paths.filter_map(|(rest, _)| {
        // After `cd src`, `../data` is the project's own.
        let first = rest.iter().next().filter(|it| *it != "..");
        if changes_directory && first.is_some_and(|it| current.join(it).exists()) {
            return None;
        }
        let n_up = rest.iter().take_while(|it| *it == "..").count();
        rest.iter().nth(n_up).filter(|it| !is_hidden(it.as_ref()))?;
        Some(Path::new("..").join(PathBuf::from_iter(rest.iter().take(n_up + 1))))
    });
    let computed = names_below(texts, &UPWARD_IDIOMS, current).into_iter();
    let computed = computed.chain(texts.iter().flat_map(|it| names_after_leaving(it, current)));
    let computed = computed.map(|it| Path::new("..").join(it));
    let is_outside = |it: PathBuf| !it.starts_with(root) && !root.starts_with(it);
    (BTreeSet::from_iter(entries)
        .into_iter()
        .take(CANDIDATES_MAX))
    .chain(computed)
    .find(|it| current.join(it).canonicalize().is_ok_and(is_outside))
}

fn absolute(texts: &[Vec<u8>], root: &Path) -> Vec<String> {
    let mut starts = vec![("/", PathBuf::from("/"))];
    for start in ["~/", "$HOME/", "${HOME}/"] {
        starts.extend(std::env::home_dir().map(|home| (start, home)));
    }
    let is_outside = |path: &Path| {
        !path.starts_with(root)
            && !root.starts_with(path)
            && !MACHINE_DIRECTORIES.iter().any(|it| path.starts_with(it))
            && path.components().all(|it| it != Component::ParentDir)
    };
    let mut candidates = BTreeSet::new();
    for (text, (start, top)) in texts
        .iter()
        .flat_map(|text| starts.iter().map(move |it| (text, it)))
    {
        // Programs create their hidden directories if those are missing.
        let paths =
            paths_after(text, start).filter(|(it, _)| !is_hidden(it) || top.join(it).is_file());
        let paths = paths.map(|(it, is_open)| (top.join(it), is_open));
        let paths = paths.filter(|(it, _)| is_outside(it));
        candidates.extend(paths.take(CANDIDATES_MAX - candidates.len()));
    }
    if let Some(home) = std::env::home_dir() {
        let computed = names_below(texts, &HOME_IDIOMS, root)
            .into_iter()
            .map(|it| home.join(it));
        candidates.extend(computed.filter(|it| it.exists()).map(|it| (it, false)));
    }
    let found = candidates.iter().filter_map(|(path, is_open)| {
        let is_wanted = |it: &&Path| is_in_tmp(it) && !is_open || it.exists();
        let found = PathBuf::from_iter(path.ancestors().take(2).find(is_wanted)?);
        is_outside(&found).then(|| found.into_os_string().into_string().ok())?
    });
    Vec::from_iter(BTreeSet::from_iter(found).into_iter().take(MENTIONED_MAX))
}

/// Lets the search cover one of a map's commands, which has these words.
pub fn add_sample(named: &mut NamedPaths, directory: &Path, words: &[Vec<u8>]) {
    named.samples.push(NamedPaths::find(directory, words));
}

/// What the user must be told about the files that the command of a selection mentions.
pub fn mention_notes(selection: &Selection) -> &[String] {
    &selection.notes
}

/// Whether it is directly in `/tmp`, where an agent's file of that name is not the user's.
pub fn is_in_tmp(path: &Path) -> bool {
    path.parent() == Some(Path::new("/tmp"))
}

fn is_hidden(path: &Path) -> bool {
    path.as_os_str().as_bytes().starts_with(b".")
}
