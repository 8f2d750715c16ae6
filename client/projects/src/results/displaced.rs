//! Explains why a result has got another name than the one that its command wrote.

use std::path::PathBuf;

use crate::archive::ResultHeader;
use crate::files::{FileStamp, as_path, split};
use crate::notes::ResultNote;

/// What is known about such a result, and about the entry that has its name.
#[expect(clippy::struct_excessive_bools, reason = "these are independent facts")]
pub(super) struct DisplacedResult<'a> {
    pub(super) header: &'a ResultHeader,
    /// The path that it has got.
    pub(super) placed: &'a [u8],
    pub(super) existing: Option<FileStamp>,
    pub(super) submitted_ns: i64,
    /// Whether it would add to `.ssh` or to the hidden files of a home directory.
    pub(super) is_guarded: bool,
    pub(super) is_of_failure: bool,
    /// Whether the existing file belongs to another user, and cannot become the result.
    pub(super) is_denied: bool,
    /// Why the existing file could not be kept, or be given room for the result.
    pub(super) unkept: Option<std::io::Error>,
    pub(super) has_journal: bool,
    /// Whether its directory is behind a link that leaves the project.
    pub(super) is_outside: bool,
}

impl DisplacedResult<'_> {
    pub(super) fn note(&self) -> ResultNote {
        let header = self.header;
        let (path, placed) = (as_path(&header.path).into(), as_path(self.placed).into());
        if let Some(error) = &self.unkept {
            return ResultNote::Unkept(path, placed, error.to_string());
        }
        let is_sent_as_file = self.existing.is_some_and(|it| it.kind().is_symlink())
            && rustix::fs::FileType::from_raw_mode(header.mode).is_file()
            && header.base_mode.is_some();
        let note: fn(PathBuf, PathBuf) -> ResultNote = match self.existing {
            _ if self.is_guarded => ResultNote::Hidden,
            _ if split(self.placed).0 != split(&header.path).0 => ResultNote::Blocked,
            _ if self.is_of_failure => ResultNote::Failed,
            Some(it) if it.kind().is_dir() => ResultNote::Directory,
            _ if self.is_denied && !is_sent_as_file => ResultNote::Denied,
            _ if self.has_journal => ResultNote::Journal,
            _ if self.is_outside || is_sent_as_file => ResultNote::Outside,
            Some(it) if header.base.is_none() && it.changed_ns < self.submitted_ns => {
                ResultNote::Unsent
            }
            _ => ResultNote::Conflict,
        };
        note(path, placed)
    }
}
