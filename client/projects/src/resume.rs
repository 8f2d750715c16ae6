//! Lets a job's next run start with what its interrupted run has written.

use std::fs::File;
use std::io::{self, Read};

use crate::archive::{self, EntryData, ResultHeader};
use crate::checkout::Checkout;

/// The interrupted run's archive of results, in the next run's sandbox.
pub const RESUMED_FILE: &str = ".allot.resumed";

/// Applies an archive to an updated checkout. Its changes count as those of the next task.
///
/// # Errors
/// The archive is damaged, or the directory cannot be changed.
pub fn resume(checkout: &mut Checkout, root: &File, archive: &mut dyn Read) -> io::Result<()> {
    let manifest = checkout.manifest().clone();
    let tree = checkout.tree();
    if archive::read_start(archive)? {
        while let Some(change) = ResultHeader::read(archive)? {
            let mut data = EntryData::new(archive, change.len)?;
            tree.repeat(root, &change, &mut data)?;
            io::copy(&mut data, &mut io::sink())?;
        }
    }
    tree.expect_manifest(&manifest);
    Ok(())
}
