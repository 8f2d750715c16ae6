//! The patterns of `.gitignore` and `.allotignore` that apply to a directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::git::GitRepository;
use crate::selection::ProjectError;

const OWN_FILE: &str = ".allotignore";

/// Whether a file with this name has patterns.
pub(crate) fn is_ignore_file(name: &[u8]) -> bool {
    name == OWN_FILE.as_bytes() || name == b".gitignore"
}

/// What the patterns say about a path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum IgnoreVerdict {
    #[default]
    Included,
    /// `.allotignore` excludes it.
    Excluded,
    /// Git ignores it. If it is a directory, Git may still track files in it.
    Ignored,
    /// `.allotignore` includes it by its name, which also overrides the built-in rules. A wildcard
    /// could do that by accident.
    Forced,
}

/// One `.allotignore`.
#[derive(Debug)]
struct OwnPatterns {
    all: Gitignore,
    /// Its lines without `!`.
    excluding: Gitignore,
    /// Its lines with `!` as absolute paths, which may have wildcards.
    included: Vec<PathBuf>,
}

/// Each list has the outermost file first.
#[derive(Debug, Clone, Default)]
pub(crate) struct IgnoreFiles {
    own: Vec<Arc<OwnPatterns>>,
    git: Vec<Arc<Gitignore>>,
    repository: Option<Arc<GitRepository>>,
    /// The verdict of the directory, which holds for the entries that `.allotignore` does not name.
    inherited: IgnoreVerdict,
}

impl IgnoreFiles {
    /// The rules for the entries of `directory`, from the top of its Git repository downwards.
    pub(crate) fn of(directory: &Path) -> Result<Self, ProjectError> {
        let top = directory.ancestors().find(|it| it.join(".git").exists());
        let top = top.unwrap_or(directory);
        let mut rules = Self::default().entering(top, IgnoreVerdict::Included)?;
        let below = Vec::from_iter(directory.ancestors().take_while(|it| *it != top));
        for next in below.into_iter().rev() {
            let verdict = rules.verdict(next, true);
            // An ignored directory is no part of the repository, whose `*` would leave it empty.
            if matches!(verdict, IgnoreVerdict::Excluded | IgnoreVerdict::Ignored) {
                return Self::default().entering(directory, IgnoreVerdict::Included);
            }
            rules = rules.entering(next, verdict)?;
        }
        Ok(rules)
    }

    /// Whether an `.allotignore` above this path includes it by its name.
    pub(crate) fn forces(root: &Path, path: &Path, is_directory: bool) -> bool {
        let top = root.ancestors().find(|it| it.join(".git").exists());
        let above = path.ancestors().skip(1);
        let above = above.take_while(|it| it.starts_with(top.unwrap_or(root)));
        let mut own = Vec::from_iter(above.filter_map(|it| OwnPatterns::read(it).ok()?));
        own.reverse();
        let rules = Self {
            own,
            ..Self::default()
        };
        rules.verdict(path, is_directory) == IgnoreVerdict::Forced
    }

    /// The rules for the entries of a directory that has this verdict.
    pub(crate) fn entering(
        mut self,
        directory: &Path,
        verdict: IgnoreVerdict,
    ) -> Result<Self, ProjectError> {
        let is_excluded = |it: &Arc<OwnPatterns>| it.excluding.matched(directory, true).is_ignore();
        self.inherited = match verdict {
            // After `/*`, the line `!/src` only undoes that one, and Git's patterns still apply.
            IgnoreVerdict::Forced if self.own.iter().any(is_excluded) => IgnoreVerdict::Included,
            IgnoreVerdict::Included if self.inherited == IgnoreVerdict::Forced => self.inherited,
            _ => verdict,
        };
        self.own.extend(OwnPatterns::read(directory)?);
        if let Some(repository) = GitRepository::at(directory) {
            // A submodule has only its own patterns.
            if self.is_tracked(directory) {
                self.git.clear();
                if self.inherited == IgnoreVerdict::Ignored {
                    self.inherited = IgnoreVerdict::Included;
                }
            }
            for path in repository.exclude_files() {
                self.git.extend(git_patterns(directory, &path)?);
            }
            self.repository = Some(Arc::new(repository));
        }
        (self.git).extend(git_patterns(directory, &directory.join(".gitignore"))?);
        Ok(self)
    }

    pub(crate) fn verdict(&self, path: &Path, is_directory: bool) -> IgnoreVerdict {
        for file in self.own.iter().rev() {
            match file.all.matched(path, is_directory) {
                Match::None => {}
                Match::Ignore(_) => return IgnoreVerdict::Excluded,
                Match::Whitelist(glob) if glob.original().contains('*') => {
                    return IgnoreVerdict::Included;
                }
                Match::Whitelist(_) => return IgnoreVerdict::Forced,
            }
        }
        let is_ignored = match self.inherited {
            IgnoreVerdict::Excluded => return IgnoreVerdict::Excluded,
            IgnoreVerdict::Forced => false,
            IgnoreVerdict::Ignored => true,
            IgnoreVerdict::Included => (self.git.iter().rev())
                .map(|it| it.matched(path, is_directory))
                .find(|it| !it.is_none())
                .is_some_and(|it| it.is_ignore()),
        };
        match is_ignored && (is_directory || !self.is_tracked(path)) {
            true => IgnoreVerdict::Ignored,
            false => IgnoreVerdict::Included,
        }
    }

    fn is_tracked(&self, path: &Path) -> bool {
        self.repository.as_ref().is_some_and(|it| it.tracks(path))
    }

    /// Whether something is sent from a directory that this verdict leaves out.
    pub(crate) fn has_exception_below(&self, directory: &Path, verdict: IgnoreVerdict) -> bool {
        let mut included = self.own.iter().flat_map(|it| &it.included);
        included.any(|it| it.parent().is_some_and(|it| it.starts_with(directory)))
            || verdict == IgnoreVerdict::Ignored && self.is_tracked(directory)
    }
}

impl OwnPatterns {
    fn read(directory: &Path) -> Result<Option<Arc<Self>>, ProjectError> {
        let path = directory.join(OWN_FILE);
        let Some(text) = read(&path)? else {
            return Ok(None);
        };
        let lines = text.split(['\r', '\n']);
        let included = lines.clone().filter_map(|it| it.strip_prefix('!'));
        let included = included.map(|it| directory.join(it.trim_end().trim_start_matches('/')));
        Ok(Some(Arc::new(Self {
            included: included.collect(),
            excluding: compile(
                directory,
                &path,
                lines.clone().filter(|it| !it.starts_with('!')),
            )?,
            all: compile(directory, &path, lines)?,
        })))
    }
}

fn git_patterns(directory: &Path, path: &Path) -> Result<Option<Arc<Gitignore>>, ProjectError> {
    let patterns = read(path)?.map(|text| compile(directory, path, text.split(['\r', '\n'])));
    Ok(patterns.transpose()?.map(Arc::new))
}

fn invalid(
    path: &Path,
    error: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> ProjectError {
    ProjectError::IgnoreFile {
        path: path.to_owned(),
        error: error.into(),
    }
}

/// The library's own reader would not accept UTF-16.
fn read(path: &Path) -> Result<Option<String>, ProjectError> {
    if !path.is_file() {
        return Ok(None);
    }
    let bytes = std::fs::read(path).map_err(|it| invalid(path, it))?;
    let text = allotment_types::text::decode_with_comments(&bytes, "#");
    Ok(Some(text.map_err(|it| invalid(path, it))?.into_owned()))
}

/// The patterns for `directory` in these lines of the file at `path`.
fn compile<'a>(
    directory: &Path,
    path: &Path,
    lines: impl Iterator<Item = &'a str>,
) -> Result<Gitignore, ProjectError> {
    let mut builder = GitignoreBuilder::new(directory);
    for line in lines {
        // Git has no alternatives in braces, and an invalid pattern of its own matches nothing.
        let line = line.replace("\\{", "{").replace("\\}", "}");
        let added = builder.add_line(None, &line.replace('{', "\\{").replace('}', "\\}"));
        if path.ends_with(OWN_FILE) {
            added.map_err(|it| invalid(path, it))?;
        }
    }
    builder.build().map_err(|it| invalid(path, it))
}
