//! Lets a job's next run start with what its interrupted run has written.

use std::fs::File;
use std::io::{self, Read};

use crate::archive::{self, EntryData, ResultHeader};
use crate::checkout::Checkout;
use crate::tracked::FileVersion;

/// The interrupted run's archive of results, in the next run's sandbox.
pub const RESUMED_FILE: &str = ".allot.resumed";

/// Applies an archive to an updated checkout. Its changes count as those of the next task.
///
/// # Errors
/// The archive is damaged, or the directory cannot be changed.
pub fn resume(checkout: &mut Checkout, root: &File, archive: &mut dyn Read) -> io::Result<()> {
    let manifest = checkout.manifest().clone();
    if archive::read_start(archive)? {
        while let Some(change) = ResultHeader::read(archive)? {
            let mut data = EntryData::new(archive, change.len)?;
            let version = FileVersion {
                mode: change.mode,
                len: change.len,
                modified_ns: change.modified_ns,
                contents: Some(change.target),
            };
            if change.skipped.is_none() {
                (checkout.tree()).repeat(root, &change.path, version, &mut data)?;
                if change.mode != 0 && manifest.get(&change.path).is_none() {
                    checkout.resumed.push(change.path);
                }
            }
            io::copy(&mut data, &mut io::sink())?;
        }
    }
    checkout.tree().expect_manifest(&manifest);
    Ok(())
}
