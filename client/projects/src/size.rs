//! The limits of a project, and the files that exceed them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use crate::files::{self, as_path};
use crate::omission::{OmissionCause, is_other_version};
use crate::result_mark;
use crate::selection::{ProjectError, Selection};
use crate::snapshot::Snapshot;
use crate::{ENTRIES_MAX, PROJECT_LEN_MAX, format_size};

/// How many files and directories an error names.
const LARGEST_MAX: usize = 3;

/// A directory that exceeds a limit, and what contributes most to that.
#[derive(Debug)]
pub struct ExcessiveSize {
    root: PathBuf,
    /// `None` if there are too many files to add them up.
    len: Option<u64>,
    files: Vec<(PathBuf, u64)>,
    /// Directories at the top, with their bytes, or without `len` their numbers of files.
    directories: Vec<(PathBuf, u64)>,
}

impl fmt::Display for ExcessiveSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (root, limit) = (self.root.display(), PROJECT_LEN_MAX >> 20);
        match self.len.map(format_size) {
            Some(size) => write!(f, "{root} has {size}, and a project's limit is {limit} MiB")?,
            None => write!(f, "{root} has more than a project's {ENTRIES_MAX} files")?,
        }
        let file =
            |(path, len): &(PathBuf, u64)| format!("{} ({})", path.display(), format_size(*len));
        let directory = |(path, n): &(PathBuf, u64)| match self.len {
            Some(_) => format!("{}/ ({})", path.display(), format_size(*n)),
            None => format!("{}/ ({n} files or more)", path.display()),
        };
        let all = (self.files.iter().map(file)).chain(self.directories.iter().map(directory));
        write!(f, "; the largest are {}", Vec::from_iter(all).join(", "))
    }
}

impl Selection {
    pub(crate) fn check_size(&self) -> Result<(), ProjectError> {
        let files = self
            .entries
            .iter()
            .filter(|(_, it)| it.stamp.kind().is_file());
        let files = files.map(|(path, it)| (path.as_slice(), it.stamp.len));
        let len = files
            .clone()
            .fold(0, |sum, (_, len)| len.saturating_add(sum));
        let len = (self.entries.len() <= ENTRIES_MAX).then_some(len);
        if len.is_some_and(|it| it <= PROJECT_LEN_MAX) {
            return Ok(());
        }
        let mut directories = BTreeMap::<&[u8], u64>::new();
        for (path, file_len) in files.clone().filter(|(path, _)| path.contains(&b'/')) {
            let top = files::names(path).next().unwrap_or_default();
            let sum = directories.entry(top).or_default();
            *sum = sum.saturating_add(len.map_or(1, |_| file_len));
        }
        let largest = |mut all: Vec<(&[u8], u64)>| {
            all.sort_by_key(|(_, n)| Reverse(*n));
            let first = all.into_iter().take(LARGEST_MAX);
            Vec::from_iter(first.map(|(path, n)| (as_path(path).to_owned(), n)))
        };
        Err(ProjectError::TooLarge(Box::new(ExcessiveSize {
            root: self.root.clone(),
            len,
            files: largest(files.collect()),
            directories: largest(directories.into_iter().collect()),
        })))
    }
}

/// Whether a snapshot lacks an ignored file that is an earlier result.
pub fn lacks_results(snapshot: &Snapshot) -> bool {
    let ignored = (snapshot.omitted.iter()).filter(|(path, cause)| {
        **cause == OmissionCause::Ignored && !is_other_version(path.as_os_str().as_encoded_bytes())
    });
    (ignored.map(|(path, _)| snapshot.root.join(path)))
        .any(|it| result_mark::is_on(&it) && it.is_file())
}
