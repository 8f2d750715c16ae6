//! Finds an ignored file that a command's scripts mention. Nothing on the agent shows a lookup of a
//! missing file, or a listing of the directory in which a command starts.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use crate::command::any_value_of_variables;
use crate::files::as_path;
use crate::omission::{self, OmissionCause};
use crate::result_mark;
use crate::scripts::{commands, is_in_path};
use crate::selection::Selection;

const PATTERNS_MAX: usize = 32;
/// A pattern that needs more is probably sent by its directory, or has a note from the agent.
const MATCHES_MAX: usize = 2000;

/// The words of a line that may name files, with a `*` for each variable. The target of `>` is not read.
fn patterns<'a>(line: &'a [u8], current: &'a str) -> impl Iterator<Item = String> + 'a {
    let is_removal = commands(line, "rm").next().is_some();
    let mut is_target = false;
    let words = line.split_inclusive(|it| !is_in_path(it) && !b"*${}".contains(it));
    let mut end = 0;
    words.filter_map(move |piece| {
        let before = line[..end].trim_ascii_end();
        end += piece.len();
        let word = piece
            .split(|it| !is_in_path(it) && !b"*${}".contains(it))
            .next()?;
        is_target = before.ends_with(b">") && !before.ends_with(b">>")
            || is_target && (before.ends_with(b"\"") || before.ends_with(b"'"));
        if word.is_empty() || std::mem::take(&mut is_target) {
            return None;
        }
        let word = str::from_utf8(word).ok()?;
        let starts = [current, "$PWD/", "${PWD}/", "./"];
        let word = starts
            .iter()
            .find_map(|it| word.strip_prefix(it))
            .unwrap_or(word);
        let mut pattern = any_value_of_variables(&word.replace("${", "{").replace('{', "${"))?;
        // A program appends an extension to a name, as in `path + ".bai"`.
        let code = before
            .strip_suffix(b"\"")
            .or_else(|| before.strip_suffix(b"'"));
        if word.starts_with('.') && code.is_some_and(|it| it.trim_ascii_end().ends_with(b"+")) {
            pattern.insert(0, '*');
        }
        let is_name = pattern.contains('/')
            || pattern.contains('.') && pattern.ends_with(char::is_alphanumeric);
        let is_odd =
            pattern.starts_with(['/', '.']) || pattern.contains("..") || pattern.contains("**");
        (is_name && !is_odd && !(is_removal && pattern.contains('*'))).then_some(pattern)
    })
}

/// The directories of a pattern before its first `*`.
fn fixed_directory(pattern: &str) -> PathBuf {
    let names = Path::new(pattern).parent().into_iter().flatten();
    names
        .take_while(|it| !it.as_bytes().contains(&b'*'))
        .collect()
}

fn is_ignored(selection: &Selection, path: &Path) -> bool {
    path.ancestors().find_map(|it| selection.omitted.get(it)) == Some(&OmissionCause::Ignored)
}

/// Whether something at, above or below this directory is ignored.
fn may_lack_files(selection: &Selection, directory: &Path) -> bool {
    let below = selection.omitted.range(directory.to_owned()..);
    let mut below = below.take_while(|(it, _)| it.starts_with(directory));
    is_ignored(selection, directory) || below.any(|(_, it)| *it == OmissionCause::Ignored)
}

fn is_unsent(selection: &Selection, path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    is_ignored(selection, path)
        && !name.starts_with(b".")
        && !omission::is_other_version(name)
        && !selection.entries.contains_key(path.as_os_str().as_bytes())
}

fn unsent_match(pattern: &str, selection: &Selection, start: &Path) -> Option<PathBuf> {
    if !pattern.contains('/') {
        let pattern = glob::Pattern::new(pattern).ok()?;
        let mut omitted = selection
            .omitted
            .keys()
            .filter(|it| it.parent() == Some(start));
        let matches = |path: &Path| {
            path.file_name()
                .is_some_and(|it| pattern.matches_path(it.as_ref()))
        };
        return omitted
            .find(|it| matches(it) && is_unsent(selection, it))
            .cloned();
    }
    let top = glob::Pattern::escape(selection.root.join(start).to_str()?);
    let matches = glob::glob(&format!("{}/{pattern}", top.trim_end_matches('/'))).ok()?;
    matches.take(MATCHES_MAX).flatten().find_map(|path| {
        let path = path.strip_prefix(&selection.root).ok()?;
        is_unsent(selection, path).then(|| path.to_owned())
    })
}

/// An earlier result that is too large to send, and has one of these names in a computed directory.
fn large_result(names: &BTreeSet<String>, selection: &Selection) -> Option<String> {
    let bare = names.iter().filter(|it| !it.contains('/'));
    let (patterns, plain): (Vec<_>, BTreeSet<_>) = (
        bare.clone()
            .filter(|it| it.contains('*'))
            .take(PATTERNS_MAX)
            .flat_map(|it| glob::Pattern::new(it))
            .collect(),
        bare.map(String::as_str).collect(),
    );
    let is_named = |name: &str| plain.contains(name) || patterns.iter().any(|it| it.matches(name));
    let path = selection.omitted.keys().take(MATCHES_MAX).find(|path| {
        (path.file_name().and_then(|it| it.to_str())).is_some_and(is_named)
            && is_unsent(selection, path)
            && result_mark::is_on(&selection.root.join(path))
    })?;
    Some(format!(
        "the command may use the earlier result {0}, which is ignored and too large to send; if it reads, extends or deletes it, add `!/{0}` to .allotignore",
        path.display()
    ))
}

fn dangling_link(selection: &Selection) -> Option<String> {
    let links = selection
        .entries
        .iter()
        .filter(|(_, it)| !it.target.is_empty());
    links.take(MATCHES_MAX).find_map(|(link, _)| {
        let target = selection.root.join(as_path(link)).canonicalize().ok()?;
        let target = (target.strip_prefix(&selection.root).ok()).filter(|it| is_unsent(selection, it))?;
        Some(format!(
            "the link {0} leads to {1}, which is left out; if the command reads it, add `!/{1}` to .allotignore",
            as_path(link).display(),
            target.display()
        ))
    })
}

/// The note on the first such file. The command starts in the project's directory `start`.
pub(crate) fn note(texts: &[Vec<u8>], selection: &Selection, start: &Path) -> Option<String> {
    if !may_lack_files(selection, start) {
        return None;
    }
    let current = selection.root.join(start).join("").display().to_string();
    // The words of a map's line that have a replacement string are sent with each input.
    let (line, scripts) = texts.split_first()?;
    let is_fixed = |word: &&[u8]| !word.contains(&b'{') || word.contains(&b'$');
    let line = Vec::from_iter(line.split(|it| *it == b' ').filter(is_fixed)).join(&b' ');
    let lines = (scripts.iter().chain([&line])).flat_map(|it| it.split(|it| *it == b'\n'));
    let all = BTreeSet::from_iter(lines.flat_map(|it| patterns(it, &current)));
    let (patterns, names): (Vec<_>, Vec<_>) = all.iter().partition(|it| it.contains('*'));
    let mut patterns = patterns.into_iter().filter(|it| {
        let directory = fixed_directory(it);
        !it.contains('/')
            || directory.file_name().is_some() && may_lack_files(selection, &start.join(directory))
    });
    let matched = patterns.by_ref().take(PATTERNS_MAX).find_map(|pattern| {
        let path = unsent_match(pattern, selection, start)?;
        let line = match pattern.contains('/') {
            true => start.join(fixed_directory(pattern)).join(""),
            false => start.join(pattern),
        };
        Some(format!(
            "the command mentions {pattern}, but {} is left out; if it reads such files, add `!/{}` to .allotignore",
            path.display(),
            line.display()
        ))
    });
    matched.or_else(|| dangling_link(selection)).or_else(|| {
        let paths = names.into_iter().map(|it| start.join(it));
        let mut paths = paths.filter(|it| is_unsent(selection, it)).take(MATCHES_MAX);
        let path = paths.find(|it| selection.root.join(it).is_file())?;
        Some(format!(
            "the command mentions {0}, but that is left out; if it reads, extends or deletes it, add `!/{0}` to .allotignore",
            path.display()
        ))
    })
    .or_else(|| large_result(&all, selection))
}
