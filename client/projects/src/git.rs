//! The facts about a repository that only Git knows: its tracked files and its exclude files.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use ignore::gitignore::gitconfig_excludes_path;

use crate::files::as_path;

/// A working tree, which may be a linked one or a submodule.
#[derive(Debug)]
pub(crate) struct GitRepository {
    top: PathBuf,
    /// It is read when a pattern first matches, which many projects never need.
    tracked: OnceLock<BTreeSet<PathBuf>>,
}

impl GitRepository {
    /// The repository whose top is `directory`.
    pub(crate) fn at(directory: &Path) -> Option<Self> {
        directory.join(".git").exists().then(|| Self {
            top: directory.to_owned(),
            tracked: OnceLock::new(),
        })
    }

    /// Git's output, or `None` if it is not installed or rejects the repository.
    fn ask(&self, words: &[&str]) -> Option<Vec<u8>> {
        let mut git = Command::new("git");
        // A hook of another repository may have set these.
        for name in ["GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"] {
            git.env_remove(name);
        }
        git.args(["-c", "core.fsmonitor=false"]).args(words);
        let ended = git.current_dir(&self.top).stdin(Stdio::null()).output();
        ended
            .ok()
            .filter(|it| it.status.success())
            .map(|it| it.stdout)
    }

    /// The user's exclude file, and then the repository's.
    pub(crate) fn exclude_files(&self) -> impl Iterator<Item = PathBuf> {
        let configured = self.ask(&["config", "--null", "--path", "core.excludesFile"]);
        let configured = configured.map(|it| {
            let path = it.strip_suffix(&[0]).unwrap_or_default();
            self.top.join(as_path(path))
        });
        // In a linked tree or a submodule, `.git` is a file that names the directory.
        let follow = |file: PathBuf, prefix: &str| {
            let text = std::fs::read(&file).ok()?;
            let path = text.strip_prefix(prefix.as_bytes())?.trim_ascii();
            Some(file.parent()?.join(as_path(path)))
        };
        let own = follow(self.top.join(".git"), "gitdir:").unwrap_or_else(|| self.top.join(".git"));
        let common = follow(own.join("commondir"), "").unwrap_or(own);
        let of_user = configured.or_else(gitconfig_excludes_path);
        of_user.into_iter().chain([common.join("info/exclude")])
    }

    /// Whether Git tracks this path, or anything below it.
    pub(crate) fn tracks(&self, path: &Path) -> bool {
        let tracked = self.tracked.get_or_init(|| {
            let listed = self.ask(&["ls-files", "-z"]).unwrap_or_default();
            let paths = listed.split(|byte| *byte == 0).filter(|it| !it.is_empty());
            paths.map(|it| as_path(it).to_owned()).collect()
        });
        path.strip_prefix(&self.top).is_ok_and(|path| {
            let next = tracked.range(path.to_owned()..).next();
            !path.as_os_str().as_bytes().is_empty() && next.is_some_and(|it| it.starts_with(path))
        })
    }
}
