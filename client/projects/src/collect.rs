//! Reads a checkout: its changes as an archive of results, and whether the rest is intact.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Read as _, Write};

use allotment_files::internal::{Draft, FileMode};
use rustix::fs::OFlags;

use crate::archive::{self, ResultHeader};
use crate::checkout::Checkout;
use crate::files::{self, FileStamp};
use crate::task::RESULTS_FILE;
use crate::tracked::{WHOLE, open_result};

/// The sandbox file with the new paths that were fetched while the task ran. A NUL ends each.
const FETCHED_FILE: &[u8] = b".allot.fetched";
const FETCHED_LEN_MAX: u64 = 16 << 20;

/// As [`Checkout::write_results`], with `remarks` for the user.
///
/// # Errors
/// The directory cannot be read, or the archive cannot be written.
pub fn write_results(
    checkout: &mut Checkout,
    root: &File,
    sandbox: &File,
    remarks: Vec<String>,
) -> io::Result<bool> {
    let changes = checkout.changes(root, remarks, &fetched_paths(sandbox))?;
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
    let fetched = fetched_paths(sandbox);
    let changes = checkout.changes(root, Vec::new(), &fetched)?;
    let is_new = |it: &&ResultHeader| {
        let is_known = fetched.contains(&it.path) || checkout.manifest().get(&it.path).is_some();
        it.mode != 0 && it.skipped.is_none() && !is_known
    };
    let paths = changes
        .iter()
        .filter(is_new)
        .flat_map(|it| it.path.iter().copied().chain([0]));
    let paths = Vec::from_iter(paths);
    let _exists = files::create_entry(sandbox, FETCHED_FILE, 0o600);
    let list = files::open_entry(sandbox, FETCHED_FILE, OFlags::WRONLY | OFlags::APPEND);
    let _disk_is_full = list.and_then(|mut it| it.write_all(&paths));
    write_archive(root, changes, out)
}

fn fetched_paths(sandbox: &File) -> BTreeSet<Vec<u8>> {
    let mut bytes = Vec::new();
    let list = files::open_entry(sandbox, FETCHED_FILE, OFlags::RDONLY);
    let _never_fetched = list.and_then(|it| it.take(FETCHED_LEN_MAX).read_to_end(&mut bytes));
    let paths = bytes
        .split_inclusive(|it| *it == 0)
        .filter_map(|it| it.strip_suffix(&[0]));
    paths
        .filter(|it| files::is_enclosed(it))
        .map(<[u8]>::to_vec)
        .collect()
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
    /// The entries of its archive, with `remarks` for the user.
    fn changes(
        &mut self,
        root: &File,
        remarks: Vec<String>,
        fetched: &BTreeSet<Vec<u8>>,
    ) -> io::Result<Vec<ResultHeader>> {
        let mut changes = Vec::from_iter(remarks.into_iter().map(ResultHeader::remark));
        // The user already has these, so their deletion is news.
        let known = BTreeSet::from_iter(self.resumed.iter().chain(fetched));
        let is_gone = |path: &&Vec<u8>| FileStamp::at(root, path).is_ok_and(|it| it.is_none());
        changes.extend(
            known
                .into_iter()
                .rev()
                .filter(is_gone)
                .map(|path| ResultHeader {
                    path: path.clone(),
                    ..ResultHeader::default()
                }),
        );
        changes.extend(self.tree().changes(root, &[WHOLE])?);
        Ok(changes)
    }
}
