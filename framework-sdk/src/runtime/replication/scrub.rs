//! Reads a replica's data at rest, slowly and for as long as it leads or follows.

use std::path::Path;
use std::sync::{Arc, Weak};

use allotment_client::disk::{DiskFaultKind, ScrubPace};
use tokio::sync::oneshot;
use tracing::debug;

use super::checked_file::CheckedFile;
use super::directory::{ReplicatedDirectory, SharedDirectory};
use super::error::ReplicationError;
use super::lock;
use super::rescue::DELETED;
use super::tree::BLOCK_LEN;

impl ReplicatedDirectory {
    /// Starts the scrubbing thread. Returns only if the single copy of a database is damaged.
    pub(super) async fn scrub(self) -> ReplicationError {
        let (shared, (found, is_found)) = (Arc::downgrade(&self.0), oneshot::channel());
        let scrub_forever = move || {
            let mut pace = ScrubPace::default();
            while shared.strong_count() > 0 {
                pace.wait_for_next_pass();
                if let Some(Err(error)) = pass(&shared, &mut pace) {
                    return drop(found.send(error));
                }
            }
        };
        let builder = std::thread::Builder::new().name("scrub".to_owned());
        if let Err(error) = builder.spawn(scrub_forever) {
            return ReplicationError::io("start a thread to check", self.root())(error);
        }
        match is_found.await {
            Ok(error) => error,
            Err(_) => std::future::pending().await,
        }
    }
}

/// The directory and its database, while this process is the one that writes to them.
fn owned(shared: &Weak<SharedDirectory>) -> Option<(ReplicatedDirectory, Arc<CheckedFile>)> {
    let directory = ReplicatedDirectory(shared.upgrade()?);
    let file = lock(&directory.0.scrubbed).upgrade();
    Some((directory, file.filter(|file| !file.is_closed())?))
}

/// `None` if it was interrupted. The monitor gets what it finds.
fn pass(
    shared: &Weak<SharedDirectory>,
    pace: &mut ScrubPace,
) -> Option<Result<(), ReplicationError>> {
    for offset in (0..).step_by(BLOCK_LEN) {
        let (directory, file) = owned(shared)?;
        if let Some(Err(error)) = directory.log().map(|log| log.rescue_if_deleted()) {
            return Some(Err(error));
        }
        if file.is_deleted(&directory.0.tree.main_file()) && directory.has_substitute() {
            (directory.0.tree.disk).report(DiskFaultKind::Damaged, DELETED);
            return None;
        }
        if offset >= file.len() {
            break;
        }
        if file.scrub_block(offset).is_err() && !file.is_closed() {
            let fault = directory.0.tree.disk.content_fault();
            let fault = fault.filter(|_| !directory.has_substitute())?;
            let advice = "start it again, which checks whether the damaged page is in use; if it \
                          is, restore a backup";
            let advice = advice.to_owned();
            return Some(Err(ReplicationError::NoIntactCopy { fault, advice }));
        }
        drop((directory, file));
        pace.on_read(BLOCK_LEN as u64);
    }
    let tree = owned(shared)?.0.0.tree.clone();
    for path in tree.files_below(Path::new("")).ok()? {
        owned(shared)?;
        if let Err(error) = tree.check_file(&path, Some(pace)) {
            debug!(%error, "a file did not pass its check");
        }
    }
    let (directory, _) = owned(shared)?;
    tree.scrub_checksums();
    tree.scrub_identity(&directory.local()).ok()?;
    directory.forget_deleted_damage();
    Some(Ok(()))
}
