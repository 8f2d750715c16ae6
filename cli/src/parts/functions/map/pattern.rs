//! Expands a file name pattern as a shell does. `glob::glob` would skip names that are not UTF-8.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use glob::{MatchOptions, Pattern};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum InputSyntax {
    Pattern,
    Name,
}

/// The files of all `--input` words. A name that the shell has expanded is not expanded again.
pub(super) fn expand_all(
    words: &[PathBuf],
    syntax: Option<InputSyntax>,
) -> anyhow::Result<Vec<PathBuf>> {
    let named = BTreeSet::from_iter(words.iter().map(|it| it.strip_prefix(".").unwrap_or(it)));
    let (mut files, mut listings) = (Vec::new(), Listings::default());
    for word in words {
        match syntax {
            Some(InputSyntax::Name) => files.push(word.clone()),
            None if word.exists() => {
                // After a shell's expansion, the other matches are among the words too.
                let matches = expand(word, &mut listings).unwrap_or_default();
                if let Some(other) = matches.iter().find(|it| !named.contains(it.as_path())) {
                    bail!(
                        "--input {word:?} is ambiguous: it names a file, and as a pattern it matches \
                         {other:?}; pass `--input-as pattern` or `--input-as name`"
                    );
                }
                files.push(word.clone());
            }
            Some(InputSyntax::Pattern) | None => files.extend(expand(word, &mut listings)?),
        }
    }
    Ok(files)
}

/// The matches in alphabetical order.
fn expand(pattern: &Path, listings: &mut Listings) -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = vec![PathBuf::new()];
    for part in pattern.strip_prefix(".").unwrap_or(pattern) {
        let text = part.to_string_lossy();
        let matcher =
            Pattern::new(&text).with_context(|| format!("invalid pattern {pattern:?}"))?;
        if text == "**" {
            let mut level = paths.clone();
            while !level.is_empty() {
                level = listings.children(&level, &Pattern::new("*")?)?;
                level.retain(|path| path.is_dir() && !is_link_to_ancestor(path));
                paths.extend_from_slice(&level);
            }
        } else if text.contains(['*', '?', '[']) {
            paths = listings.children(&paths, &matcher)?;
        } else {
            paths.iter_mut().for_each(|path| path.push(part));
        }
    }
    let only_directories = pattern.as_os_str().as_encoded_bytes().ends_with(b"/");
    paths.retain(|path| path.symlink_metadata().is_ok() && (!only_directories || path.is_dir()));
    ensure!(
        !paths.is_empty(),
        "no file matches {pattern:?}; check --input"
    );
    paths.sort();
    paths.dedup();
    Ok(paths)
}

/// Whether this is a link to a directory on its own path.
fn is_link_to_ancestor(path: &Path) -> bool {
    let resolved = |path: &Path| Path::new(".").join(path).canonicalize().ok();
    path.is_symlink()
        && path
            .ancestors()
            .skip(1)
            .any(|it| resolved(it) == resolved(path))
}

/// The sorted names in each directory that was read. Thousands of words can look like patterns, as
/// `frame1[a].png` does.
#[derive(Default)]
struct Listings(BTreeMap<PathBuf, BTreeSet<OsString>>);

impl Listings {
    fn children(
        &mut self,
        directories: &[PathBuf],
        pattern: &Pattern,
    ) -> anyhow::Result<Vec<PathBuf>> {
        let options = MatchOptions {
            require_literal_leading_dot: true,
            ..MatchOptions::new()
        };
        let literal = pattern
            .as_str()
            .split(['*', '?', '[', char::REPLACEMENT_CHARACTER])
            .next();
        let (prefix, mut found) = (literal.unwrap_or_default(), Vec::new());
        for directory in directories {
            if !self.0.contains_key(directory) {
                self.0.insert(directory.clone(), names_in(directory)?);
            }
            let names = (self.0[directory].range(OsString::from(prefix)..))
                .take_while(|it| it.as_encoded_bytes().starts_with(prefix.as_bytes()))
                .filter(|it| pattern.matches_with(&it.to_string_lossy(), options));
            found.extend(names.map(|it| directory.join(it)));
        }
        Ok(found)
    }
}

fn names_in(directory: &Path) -> anyhow::Result<BTreeSet<OsString>> {
    match Path::new(".").join(directory).read_dir() {
        Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
            Ok(BTreeSet::new())
        }
        entries => (entries.with_context(|| format!("cannot read {}", directory.display()))?)
            .map(|entry| Ok(entry?.file_name()))
            .collect(),
    }
}
