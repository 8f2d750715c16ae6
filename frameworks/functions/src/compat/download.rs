//! The released receiver of a map's files.

use std::path::PathBuf;

use allotment_projects::internal::ResultNote;

use crate::internal::result_files::ResultFiles;
use crate::map::body::ResultBody;

/// How the user's directory differs from what a command has left on its worker.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "each message describes its variant")]
pub enum DownloadNote {
    #[error("{} was also written by another item, so this version is {}; put {{#}} into the name, or name the results with --return", .0.display(), .1.display())]
    Conflict(PathBuf, PathBuf),
    #[error("{} is unchanged, because its command failed; that command's version is {}", .0.display(), .1.display())]
    Failed(PathBuf, PathBuf),
    #[error("a command deleted its copy of {}, and yours stays; use --shared to work on your own files", .0.display())]
    NotDeleted(PathBuf),
    #[error("{} does not come back, because it is a special file or a link that replaces something or leads upwards; use --shared", .0.display())]
    Skipped(PathBuf),
}

/// The receiver of one map's files.
#[derive(Debug)]
pub struct Downloads {
    files: ResultFiles,
    /// The caller takes these.
    pub notes: Vec<DownloadNote>,
}

impl Downloads {
    /// For a map that starts now.
    pub fn new(directory: PathBuf, is_durable: bool) -> Self {
        let now = allotment_framework_sdk::runtime::now().as_nanos();
        let mut files = ResultFiles::new(directory, now, is_durable);
        files.follows_deletions = false;
        Self {
            files,
            notes: Vec::new(),
        }
    }

    /// Also keeps the files that have changed since this earlier time, in nanoseconds.
    pub fn keep_changes_since(&mut self, time: u64) {
        self.files.submitted_ns = self.files.submitted_ns.min(time);
    }

    /// Writes the files in a command's result, and returns the rest of it. Those of an `is_whole`
    /// result are complete.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn extract(
        &mut self,
        body: ResultBody,
        (number, is_success): (u64, bool),
        is_whole: bool,
    ) -> anyhow::Result<ResultBody> {
        let rest = self.files.extract(body, (number, is_success), is_whole);
        self.notes
            .extend(self.files.notes.drain(..).filter_map(|note| match note {
                ResultNote::Failed(path, other) => Some(DownloadNote::Failed(path, other)),
                ResultNote::NotDeleted(path) => Some(DownloadNote::NotDeleted(path)),
                ResultNote::Skipped(path, _) => Some(DownloadNote::Skipped(path)),
                note => {
                    (note.into_versions()).map(|(path, other)| DownloadNote::Conflict(path, other))
                }
            }));
        rest
    }
}
