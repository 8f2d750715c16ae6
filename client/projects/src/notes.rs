//! What a delivery tells the user.

use std::path::{Path, PathBuf};

use crate::replaced::KEPT_DAYS;

const NOTES_MAX: usize = 10;

/// How the user's directory differs from what the command has left. The second path is where the
/// command's version is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResultNote {
    #[error("{} stays, because it is not the version that the command got; the command's version is {}; unless yours is from you or from a later submission, give each command a file of its own", .0.display(), .1.display())]
    Conflict(PathBuf, PathBuf),
    #[error("{} is this command's version; it did not get that of an earlier submission, which is now {}; files that only that one has changed stay, so the two runs may be mixed", .0.display(), .1.display())]
    Overtaken(PathBuf, PathBuf),
    #[error("{} stays, because it is not the version that the command got; the command's version is {}; yours was not sent: if it is ignored, add `!/{}` to .allotignore, and if no project was sent, pass `--project .`", .0.display(), .1.display(), .0.display())]
    Unsent(PathBuf, PathBuf),
    #[error("{} stays, because it belongs to another user, and you may not write it or change its mode; the command's version is {}", .0.display(), .1.display())]
    Denied(PathBuf, PathBuf),
    #[error("{} stays, because it cannot be replaced with a copy in .allot-replaced ({}); the command's version is {}", .0.display(), .2, .1.display())]
    Unkept(PathBuf, PathBuf, String),
    #[error("{} is unchanged, because its command failed; that command's version is {}", .0.display(), .1.display())]
    Failed(PathBuf, PathBuf),
    #[error("{} is saved as {}, because a command may not add to the hidden files of a home directory or to .ssh", .0.display(), .1.display())]
    Hidden(PathBuf, PathBuf),
    #[error("{} is saved as {}, because you have a file or a link in the place of one of its directories; `allot run` and maps follow a link that has a line `!/LINK` in .allotignore, but a job needs a directory", .0.display(), .1.display())]
    Blocked(PathBuf, PathBuf),
    #[error("{} is saved as {}, because you still have a directory of that name", .0.display(), .1.display())]
    Directory(PathBuf, PathBuf),
    #[error("{} stays, because it is outside the project, behind a link; the command's version is {}; a larger --project can include the link's target", .0.display(), .1.display())]
    Outside(PathBuf, PathBuf),
    #[error("{} stays, because your journal beside it would damage the command's version, which is {}; close the database before you submit", .0.display(), .1.display())]
    Journal(PathBuf, PathBuf),
    #[error("{} is {}; its earlier version stays in {} for {KEPT_DAYS} days{}{}", path.display(), if !*is_deleted { "replaced" } else if crate::journals::database_of(path.as_os_str().as_encoded_bytes()).is_some() { "deleted or replaced with its database" } else { "deleted" }, kept.display(), with_others(*n_others), without(unseen))]
    Replaced {
        path: PathBuf,
        is_deleted: bool,
        n_others: usize,
        kept: PathBuf,
        /// Those of them that the command did not get.
        unseen: Vec<String>,
    },
    #[error("several commands wrote the same {}, each in its own copy; if they append to it or count in it, give each a file of its own", .0.display())]
    MadeTwice(PathBuf),
    #[error("{} was deleted or renamed here after the command got it, and comes back with the command's changes", .0.display())]
    Restored(PathBuf),
    #[error("the directory {} was deleted or renamed here after the command got it, and comes back with the command's files; only you can open it, until you run chmod", .0.display())]
    RestoredDirectory(PathBuf),
    #[error("{} has changed since the submission, but the results are newer; if it is an input, touch it, or the next run may take them as up to date", .0.display())]
    Edited(PathBuf),
    #[error("{} has the files of several runs, because a command that did not see it has created it again; if each should have a directory of its own, pass its name to the command", .0.display())]
    Merged(PathBuf),
    #[error("{} was a hard link, but arrives as a separate file; its other names do not change with it", .0.display())]
    Unlinked(PathBuf),
    #[error("the command deleted its copy of {}, and yours stays; later commands may get it again, unless you delete it", .0.display())]
    NotDeleted(PathBuf),
    #[error("{} stays as another command has changed it; if this one has put its earlier version back, as with `cp -p`, that is not repeated here, so give each command a file of its own", .0.display())]
    NotRestored(PathBuf),
    #[error("{} is a link to {}, which does not come back; let the command copy that into the project instead", .0.display(), .1.display())]
    Dangling(PathBuf, PathBuf),
    #[error("the directory {} stays writable, so that results can arrive in it; run chmod on it afterwards", .0.display())]
    Writable(PathBuf),
    #[error("{} does not come back ({})", .0.display(), .1)]
    Skipped(PathBuf, String),
    #[error("{0}")]
    Remark(String),
    #[error("there are {0} more notes like these")]
    More(usize),
}

impl ResultNote {
    /// The path that the command has written and the one that its version has got, if they differ.
    pub fn into_versions(self) -> Option<(PathBuf, PathBuf)> {
        match self {
            Self::Conflict(path, other)
            | Self::Unsent(path, other)
            | Self::Denied(path, other)
            | Self::Unkept(path, other, _)
            | Self::Failed(path, other)
            | Self::Hidden(path, other)
            | Self::Blocked(path, other)
            | Self::Directory(path, other)
            | Self::Outside(path, other)
            | Self::Journal(path, other) => Some((path, other)),
            _ => None,
        }
    }
}

/// Lists the first `n_max` names, and counts the others.
pub(crate) fn enumerate(names: &[String], n_max: usize) -> String {
    match names.split_at_checked(n_max) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

fn with_others(n: usize) -> String {
    match n {
        0 => String::new(),
        n => format!(", like those of {n} more replaced or deleted file(s)"),
    }
}

fn without(unseen: &[String]) -> String {
    unseen.first().map_or_else(String::new, |path| {
        let all = enumerate(unseen, NOTES_MAX);
        format!("; the command did not get {all}, so if it should add to that, restore it and add `!/{path}` to .allotignore, or pass `--project .` if none was sent")
    })
}

/// What a delivery has done.
#[derive(Debug, Default)]
pub struct ResultReport {
    pub n_files: u64,
    pub len: u64,
    pub notes: Vec<ResultNote>,
    /// The paths that the command has written, if its directory `shares_results`.
    pub paths: Vec<PathBuf>,
}

impl ResultReport {
    /// Adds a note, or only counts it if there are many.
    pub(crate) fn note(&mut self, note: ResultNote) {
        let is_full = self.notes.len() >= NOTES_MAX;
        match self.notes.last_mut() {
            Some(ResultNote::More(n)) => *n += 1,
            _ if is_full => self.notes.push(ResultNote::More(1)),
            _ => self.notes.push(note),
        }
    }

    /// All replaced results share the first note, so that no limit hides where they are.
    pub(crate) fn note_replaced(&mut self, path: PathBuf, is_deleted: bool, kept: PathBuf) {
        if let Some(ResultNote::Replaced { n_others, .. }) = self.notes.first_mut() {
            *n_others += 1;
            return;
        }
        let note = ResultNote::Replaced {
            path,
            is_deleted,
            n_others: 0,
            kept,
            unseen: Vec::new(),
        };
        self.notes.insert(0, note);
    }

    /// Adds to that note that the command did not get a version that it has replaced.
    pub(crate) fn note_unseen(&mut self, path: &Path) {
        if let Some(ResultNote::Replaced { unseen, .. }) = self.notes.first_mut() {
            unseen.push(path.display().to_string());
        }
    }
}
