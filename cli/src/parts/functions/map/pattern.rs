//! Expands a file name pattern as a shell does. `glob::glob` would skip names that are not UTF-8.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use glob::{MatchOptions, Pattern};

/// The matches in alphabetical order. A name that the shell has expanded is not expanded again.
pub(super) fn expand(pattern: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if pattern.exists() {
        return Ok(vec![pattern.into()]);
    }
    let mut paths = vec![PathBuf::new()];
    for part in pattern.strip_prefix(".").unwrap_or(pattern) {
        let text = part.to_string_lossy();
        let matcher =
            Pattern::new(&text).with_context(|| format!("invalid pattern {pattern:?}"))?;
        if text == "**" {
            let mut level = paths.clone();
            while !level.is_empty() {
                level = children(&level, &Pattern::new("*")?)?;
                level.retain(|path| path.is_dir() && !is_link_to_ancestor(path));
                paths.extend_from_slice(&level);
            }
        } else if text.contains(['*', '?', '[']) {
            paths = children(&paths, &matcher)?;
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

fn children(directories: &[PathBuf], pattern: &Pattern) -> anyhow::Result<Vec<PathBuf>> {
    let options = MatchOptions {
        require_literal_leading_dot: true,
        ..MatchOptions::new()
    };
    let mut found = Vec::new();
    for directory in directories {
        let entries = match Path::new(".").join(directory).read_dir() {
            Err(error)
                if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) =>
            {
                continue;
            }
            other => other.with_context(|| format!("cannot read {}", directory.display()))?,
        };
        for entry in entries {
            let name = entry?.file_name();
            if pattern.matches_with(&name.to_string_lossy(), options) {
                found.push(directory.join(name));
            }
        }
    }
    Ok(found)
}
