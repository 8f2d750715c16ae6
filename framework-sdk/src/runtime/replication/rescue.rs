//! Saves the only copy of a database that was deleted or replaced while its leader has it open.

use std::io::{self, Write as _};
use std::path::Path;

use allotment_client::disk::DiskFaultKind;
use allotment_files::internal::{Draft, FileMode, next_earlier_file};

use super::checked_file::CheckedFile;
use super::directory::ReplicatedDirectory;
use super::error::ReplicationError;
use super::lock;
use super::log::ChangeLog;
use super::tree::{BLOCK_LEN, DataTree};

/// The detail of the fault.
pub(super) const DELETED: &str = "the database has been deleted or replaced";

impl ChangeLog {
    /// Fails if the database has lost its name and no other replica is in sync. It then ends the
    /// term, and writes the open file's contents to a new one. Blocks.
    pub(super) fn rescue_if_deleted(&self) -> Result<(), ReplicationError> {
        let Some((file, path)) = self.opened_file().zip(self.tree.database_path()) else {
            return Ok(());
        };
        let has_substitute =
            || (self.lock().tracker.as_ref()).is_some_and(|it| it.group().n_in_sync() > 1);
        if !file.is_deleted(&path) || has_substitute() {
            return Ok(());
        }
        let mut outcome = lock(&self.tree.rescue);
        if outcome.is_none() {
            self.tree.disk.report(DiskFaultKind::Damaged, DELETED);
            let fault = self.tree.disk.content_fault();
            // In this order, a commit that is under way either fails or is in the copy.
            self.abandon();
            let _order = lock(&self.order);
            let advice = save(file, &path).unwrap_or_else(|error| {
                let path = path.display();
                format!("{path} cannot be written again ({error}), so restore a backup")
            });
            *outcome = fault.zip(Some(advice));
        }
        drop(outcome);
        self.tree.check_not_rescued()
    }
}

impl DataTree {
    /// Blocks while the database is being copied.
    fn check_not_rescued(&self) -> Result<(), ReplicationError> {
        let outcome = lock(&self.rescue).clone();
        outcome.map_or(Ok(()), |(fault, advice)| {
            Err(ReplicationError::NoIntactCopy { fault, advice })
        })
    }
}

impl ReplicatedDirectory {
    /// Fails if a rescue has ended the term. It waits for the copy, which an exit would interrupt.
    pub(in crate::runtime) async fn check_not_rescued(&self) -> Result<(), ReplicationError> {
        self.0.tree.run(DataTree::check_not_rescued).await
    }
}

/// Returns what the operator must do next. It overwrites no file that has taken the name.
fn save(file: &CheckedFile, path: &Path) -> io::Result<String> {
    let mut draft = Draft::create(path, FileMode::Private)?;
    for offset in (0..file.len()).step_by(BLOCK_LEN) {
        draft.write_all(&file.read_block(offset)?)?;
    }
    if !path.try_exists()? {
        draft.commit()?;
        return Ok(format!(
            "{} has been written again with every acknowledged change, so start it again",
            path.display()
        ));
    }
    let kept = next_earlier_file(path);
    draft.set_destination(&kept);
    draft.commit()?;
    let (kept, path) = (kept.display(), path.display());
    Ok(format!(
        "every acknowledged change has been saved in {kept}; to continue with them, run `mv {kept} \
         {path}`, and start it again"
    ))
}
