//! A resumed map skips its finished items, also if their files have changed. This tells the user.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use allotment_projects::command::mentioned;

use super::inputs::{MapInputLabel, MapItem};
use crate::queue::project::SentProject;

/// The job log of an earlier run.
pub(super) struct EarlierRun {
    joblog: PathBuf,
    ended: SystemTime,
    /// The map writes its results and its output after its log.
    own_inodes: Vec<u64>,
}

impl EarlierRun {
    /// This must precede the first write to the log.
    pub(super) fn of(joblog: &Path) -> Option<Self> {
        let results = joblog.with_added_extension("results");
        let own = [&results, Path::new("/dev/stdout"), Path::new("/dev/stderr")].into_iter();
        Some(Self {
            own_inodes: own
                .filter_map(|it| Some(it.metadata().ok()?.ino()))
                .collect(),
            ended: joblog.metadata().ok()?.modified().ok()?,
            joblog: joblog.to_owned(),
        })
    }

    fn is_edited(&self, path: &Path) -> bool {
        let file = path
            .metadata()
            .ok()
            .filter(|it| it.is_file() && !self.own_inodes.contains(&it.ino()));
        // The shell has just emptied a file for the output of a pipeline.
        file.is_some_and(|it| it.len() > 0 && it.modified().is_ok_and(|it| it > self.ended))
    }

    /// `change` says what has happened to a file.
    fn note(&self, path: &Path, change: &str) -> String {
        format!(
            "{} {change} since the last run, but finished items do not run again; to repeat them, delete {} or their lines in it",
            path.display(),
            self.joblog.display()
        )
    }

    pub(super) fn project_note(&self, project: &SentProject) -> Option<String> {
        let (root, mut files) = (&project.snapshot.root, project.snapshot.manifest.files());
        let (edited, _) = files.find(|(it, _)| self.is_edited(&root.join(it)))?;
        Some(self.note(edited, "is new or has changed"))
    }

    /// The note on a finished item. `missing` is one of its results that no longer exists.
    pub(super) fn item_note(&self, item: &MapItem, missing: Option<PathBuf>) -> Option<String> {
        if let Some(path) = missing {
            return Some(self.note(&path, "was deleted or moved"));
        }
        let mut words = mentioned(std::slice::from_ref(&item.command));
        if let MapInputLabel::Text(input) = &item.label {
            words.insert(input.clone());
        }
        let mut paths = words.iter().map(|it| Path::new(OsStr::from_bytes(it)));
        let edited = paths.find(|it| self.is_edited(it))?;
        Some(self.note(edited, "is new or has changed"))
    }
}
