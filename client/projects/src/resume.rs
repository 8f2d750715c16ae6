//! Lets a job's next run start with what its interrupted run has written.

use std::fs::File;
use std::io::{self, Read};

use crate::archive::{self, EntryData, ResultHeader};
use crate::checkout::Checkout;
use crate::files::as_path;
use crate::notes::ResultNote;
use crate::returned::ReturnedPaths;
use crate::tracked::FileVersion;

/// The interrupted run's archive of results, in the next run's sandbox.
pub const RESUMED_FILE: &str = ".allot.resumed";
/// The sandbox file that says that a task was told to stop.
pub const INTERRUPTED_FILE: &str = ".allot.interrupted";
pub(crate) const INTERRUPTED_REMARK: &str =
    "the command was interrupted, so a file that it was writing may be incomplete";
const RESUMED_REMARK: &str = "it has started again with the files of an interrupted run, and without your later edits; if the program cannot resume, check its results";

/// Applies an archive to an updated checkout. Its changes count as those of the next task, and so
/// do the remarks that are returned.
///
/// # Errors
/// The archive is damaged, or the directory cannot be changed.
pub fn resume(
    checkout: &mut Checkout,
    root: &File,
    sandbox: &File,
    archive: &mut dyn Read,
) -> io::Result<Vec<String>> {
    let (manifest, mut changes) = (checkout.manifest().clone(), Vec::new());
    if archive::read_start(archive)? {
        while let Some(change) = ResultHeader::read(archive)? {
            let mut data = EntryData::new(archive, change.len)?;
            let version = FileVersion {
                mode: change.mode,
                len: change.len,
                modified_ns: change.modified_ns,
                contents: Some(change.target.clone()),
            };
            if change.skipped.is_none() {
                (checkout.tree()).repeat(root, &change.path, version, &mut data)?;
            }
            io::copy(&mut data, &mut io::sink())?;
            changes.push(change);
        }
    }
    ReturnedPaths::read(sandbox).add(sandbox, &changes);
    checkout.tree().expect_manifest(&manifest);
    let skipped = changes
        .into_iter()
        .filter(|it| !it.is_hint())
        .filter_map(|it| Some((it.path, it.skipped?)));
    let remarks = skipped.map(|(path, text)| match path == archive::REMARK_NAME {
        true => text,
        false => ResultNote::Skipped(as_path(&path).to_owned(), text).to_string(),
    });
    let remarks = remarks.filter(|it| it != INTERRUPTED_REMARK);
    Ok(remarks.chain([RESUMED_REMARK.to_owned()]).collect())
}
