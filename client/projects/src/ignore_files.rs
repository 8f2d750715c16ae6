//! The patterns of `.gitignore` and `.allotignore` that apply to a directory.

use std::path::Path;
use std::rc::Rc;

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder, gitconfig_excludes_path};

use crate::selection::ProjectError;

/// What the patterns say about a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IgnoreVerdict {
    Included,
    Ignored,
    /// `.allotignore` includes it by its name, which also overrides the built-in rules. A wildcard
    /// could do that by accident.
    Forced,
}

/// Each list has the outermost file first.
#[derive(Debug, Clone, Default)]
pub(crate) struct IgnoreFiles {
    own: Vec<Rc<Gitignore>>,
    git: Vec<Rc<Gitignore>>,
}

impl IgnoreFiles {
    /// The files above `root`, up to the top of its Git repository.
    pub(crate) fn above(root: &Path) -> Result<Self, ProjectError> {
        let mut files = Self::default();
        let Some(top) = root.ancestors().find(|it| it.join(".git").exists()) else {
            return Ok(files);
        };
        let excludes = gitconfig_excludes_path().into_iter();
        for path in excludes.chain([top.join(".git/info/exclude")]) {
            files.git.extend(read(top, &path)?);
        }
        let below = Vec::from_iter(root.ancestors().take_while(|it| *it != top));
        for directory in below.into_iter().rev() {
            files = files.entering(directory.parent().unwrap_or(top))?;
            // An ignored directory is no part of the repository, whose `*` would leave it empty.
            if files.verdict(directory, true) == IgnoreVerdict::Ignored {
                return Ok(Self::default());
            }
        }
        Ok(files)
    }

    /// Adds the files in `directory`.
    pub(crate) fn entering(mut self, directory: &Path) -> Result<Self, ProjectError> {
        (self.own).extend(read(directory, &directory.join(".allotignore"))?);
        (self.git).extend(read(directory, &directory.join(".gitignore"))?);
        Ok(self)
    }

    pub(crate) fn verdict(&self, path: &Path, is_directory: bool) -> IgnoreVerdict {
        let own = self.own.iter().rev().map(|it| (it, true));
        for (file, is_own) in own.chain(self.git.iter().rev().map(|it| (it, false))) {
            match file.matched(path, is_directory) {
                Match::None => {}
                Match::Ignore(_) => return IgnoreVerdict::Ignored,
                Match::Whitelist(glob) if is_own && !glob.original().contains('*') => {
                    return IgnoreVerdict::Forced;
                }
                Match::Whitelist(_) => break,
            }
        }
        IgnoreVerdict::Included
    }
}

/// Reads the patterns for `directory`. The library's own reader would not accept UTF-16.
fn read(directory: &Path, path: &Path) -> Result<Option<Rc<Gitignore>>, ProjectError> {
    if !path.is_file() {
        return Ok(None);
    }
    let invalid = |error: Box<dyn std::error::Error + Send + Sync>| ProjectError::IgnoreFile {
        path: path.to_owned(),
        error,
    };
    let bytes = std::fs::read(path).map_err(|it| invalid(it.into()))?;
    let text = allotment_types::text::decode_with_comments(&bytes, "#");
    let mut builder = GitignoreBuilder::new(directory);
    for line in text.map_err(|it| invalid(it.into()))?.split(['\r', '\n']) {
        // Git has no alternatives in braces, and an invalid pattern of its own matches nothing.
        let line = line.replace("\\{", "{").replace("\\}", "}");
        let added = builder.add_line(None, &line.replace('{', "\\{").replace('}', "\\}"));
        if path.ends_with(".allotignore") {
            added.map_err(|it| invalid(it.into()))?;
        }
    }
    let patterns = builder.build().map_err(|it| invalid(it.into()))?;
    Ok(Some(Rc::new(patterns)))
}
