//! Reads a checkout: its changes as an archive of results, and whether the rest is intact.

use std::fs::File;
use std::io::{self, BufWriter, Write};

use allotment_files::internal::{Draft, FileMode};

use crate::archive::{self, ResultHeader};
use crate::checkout::Checkout;
use crate::files::FileStamp;
use crate::place::ProjectPlace;
use crate::resume::{INTERRUPTED_FILE, INTERRUPTED_REMARK};
use crate::returned::ReturnedPaths;
use crate::task::RESULTS_FILE;
use crate::tracked::{WHOLE, open_result};

const UNFINISHED_REMARK: &str =
    "these are the files as the task has them now; one that it is still writing is incomplete";

/// As [`Checkout::write_results`], with `remarks` for the user.
///
/// # Errors
/// The directory cannot be read, or the archive cannot be written.
pub fn write_results(
    checkout: &mut Checkout,
    root: &File,
    sandbox: &File,
    mut remarks: Vec<String>,
) -> io::Result<bool> {
    let mut changes = checkout.changes(root, &ReturnedPaths::read(sandbox))?;
    if changes.iter().any(|it| it.mode != 0)
        && FileStamp::at(sandbox, INTERRUPTED_FILE.as_bytes())?.is_some()
    {
        remarks.insert(0, INTERRUPTED_REMARK.to_owned());
    }
    changes.splice(..0, remarks.into_iter().map(ResultHeader::remark));
    if changes.is_empty() {
        return Ok(false);
    }
    let mut draft = BufWriter::new(Draft::create_in(sandbox, RESULTS_FILE, FileMode::Private)?);
    write_archive(root, changes, &mut draft)?;
    draft.into_inner()?.commit().map(|_| true)
}

/// Sends the archive of what differs from the snapshot now. It needs no room on the disk.
///
/// # Errors
/// The directory cannot be read, a file shrinks meanwhile, or `out` fails.
pub fn stream_results(
    checkout: &mut Checkout,
    root: &File,
    sandbox: &File,
    out: &mut dyn Write,
) -> io::Result<()> {
    let returned = ReturnedPaths::read(sandbox);
    let mut changes = checkout.changes(root, &returned)?;
    // It is not known yet whether everything comes back. The remark keeps what these files replace.
    if changes.iter().any(|it| it.mode != 0 && it.base.is_some()) {
        changes.insert(0, ResultHeader::remark(UNFINISHED_REMARK.to_owned()));
    }
    returned.add(sandbox, &changes);
    write_archive(root, changes, out)
}

fn write_archive(root: &File, changes: Vec<ResultHeader>, out: &mut dyn Write) -> io::Result<()> {
    out.write_all(&archive::MAGIC)?;
    for mut header in changes.into_iter().chain([ResultHeader::default()]) {
        match open_result(root, &mut header)? {
            Some(mut file) => archive::write_entry(out, &header, &mut file)?,
            None => archive::write_entry(out, &header, &mut io::empty())?,
        }
    }
    out.flush()
}

/// Reads the whole checkout, so that its next update replaces the files that the disk has damaged.
/// Returns their number.
///
/// # Errors
/// The directory cannot be listed.
pub fn verify(checkout: &mut Checkout, root: &File) -> io::Result<usize> {
    checkout.tree().verify(root, WHOLE)
}

impl Checkout {
    /// The entries of its archive.
    fn changes(&mut self, root: &File, returned: &ReturnedPaths) -> io::Result<Vec<ResultHeader>> {
        let mut changes = self.tree().changes(root, &[WHOLE])?;
        if changes.iter().any(ResultHeader::is_hint) {
            ProjectPlace::of(self.manifest()).drop_unknown_hints(&mut changes);
        }
        returned.undo(root, self.manifest(), &mut changes);
        Ok(changes)
    }
}
