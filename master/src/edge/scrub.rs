//! Checks a running master's files at rest, and writes damaged ones again from memory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_client::disk::{DiskFaultKind, DiskMonitor, ScrubPace, drop_cache};
use allotment_raft::store::{DiskDirectory, RaftStoreError, StoreExtent};
use tokio::sync::{mpsc, watch};
use tracing::warn;

use super::access::cert_renewal::MasterSealingKeys;
use super::data_dir::{LOG_DIRECTORY, store_missing_secret};
use super::replica::{LeadershipView, ReplicaHandle, ToReplica};
use super::spare_copy;

/// How long a rewrite gets before the log is checked again.
const REWRITE_TIME: Duration = Duration::from_secs(2);

/// Restores the small files from their spare copy. Blocks.
pub(super) fn repair_small_files(directory: &Path, disk: &DiskMonitor) {
    let repaired = spare_copy::repair(directory);
    if !repaired.is_empty() {
        let names = repaired.join(" and ");
        disk.report_repaired(&format!(
            "{names} was missing or differed from the spare copy, and has been repaired"
        ));
    }
}

/// Runs until the replica loop has ended.
pub(super) async fn run(
    directory: PathBuf,
    disk: DiskMonitor,
    handle: ReplicaHandle,
    keys: MasterSealingKeys,
) {
    let (path, monitor, replica) = (directory.clone(), disk.clone(), handle.inbox.downgrade());
    let builder = std::thread::Builder::new().name("scrub".to_owned());
    let view = handle.view.clone();
    if let Err(error) = builder.spawn(move || scrub(&path, &monitor, &replica, &view, &keys)) {
        warn!(%error, "cannot start the thread that checks the registry's files");
    }
    let (mut view, mut stored) = (handle.view, None);
    loop {
        let others = other_masters(&view.borrow_and_update());
        disk.set_replicated(!others.is_empty());
        if stored.replace(others.clone()).as_ref() != Some(&others) {
            let (directory, disk) = (directory.clone(), disk.clone());
            let update = move || {
                repair_small_files(&directory, &disk);
                spare_copy::store_other_masters(&directory, &others)
            };
            if let Ok(Err(error)) = tokio::task::spawn_blocking(update).await {
                warn!(%error, "cannot store the other masters' addresses");
                stored = None;
            }
        }
        if view.changed().await.is_err() {
            return;
        }
    }
}

/// The first master in a view is this one.
fn other_masters(view: &LeadershipView) -> Vec<String> {
    view.masters.get(1..).unwrap_or_default().to_vec()
}

fn scrub(
    directory: &Path,
    disk: &DiskMonitor,
    replica: &mpsc::WeakSender<ToReplica>,
    view: &watch::Receiver<LeadershipView>,
    keys: &MasterSealingKeys,
) {
    let (mut pace, log) = (ScrubPace::default(), directory.join(LOG_DIRECTORY));
    let running = || replica.upgrade().filter(|it| !it.is_closed());
    loop {
        pace.wait_for_next_pass();
        while let Some(replica) = running() {
            // A log without its master's identity could not be used, so none is written.
            if directory.try_exists().is_ok_and(|it| !it) {
                let detail = "the data directory has been deleted or moved; move it back, or run \
                              `allot backup` before this master stops";
                disk.report(DiskFaultKind::Damaged, detail);
                break;
            }
            // The first failure may come from a snapshot that replaces the files meanwhile.
            match verify(&log).or_else(|_| verify(&log)) {
                Ok(len) => {
                    disk.on_repaired();
                    repair_small_files(directory, disk);
                    if let Some(secret) = keys.secret_in_use()
                        && let Err(error) = store_missing_secret(directory, secret)
                    {
                        warn!(%error, "cannot write the deleted secret again");
                    }
                    // The stored addresses may be damaged.
                    let others = other_masters(&view.borrow());
                    let _next_time = spare_copy::store_other_masters(directory, &others);
                    drop(replica);
                    pace.on_read(len as u64);
                    break;
                }
                Err(error) => {
                    disk.report(DiskFaultKind::Damaged, &detail_of(&error));
                    let _stopping = replica.blocking_send(ToReplica::Damaged);
                    std::thread::sleep(REWRITE_TIME);
                }
            }
        }
        if running().is_none() {
            return;
        }
    }
}

/// Reads the log and the snapshot from the disk itself, and returns their size.
fn verify(log: &Path) -> Result<usize, RaftStoreError> {
    // This creates the directory again if it was deleted, so that the log can be rewritten.
    let Ok((mut directory, entries)) =
        DiskDirectory::open(log).and_then(|it| Ok((it, std::fs::read_dir(log)?)))
    else {
        return Ok(0);
    };
    let mut has_log = false;
    for entry in entries.flatten() {
        has_log |= entry.file_name().as_encoded_bytes().starts_with(b"log-");
        let _unreadable = std::fs::File::open(entry.path()).map(|it| drop_cache(&it, 0, 0));
    }
    if !has_log {
        return Err(RaftStoreError::Io {
            action: "find",
            file: format!("in `{LOG_DIRECTORY}`"),
            source: std::io::ErrorKind::NotFound.into(),
        });
    }
    StoreExtent::read(&mut directory).map_or(Ok(0), |extent| extent.verify(&mut directory))
}

/// The error without its advice, which does not apply to a master that repairs itself.
pub(super) fn detail_of(error: &RaftStoreError) -> String {
    match error {
        RaftStoreError::Damaged {
            file,
            offset,
            reason,
        } => format!("{file} at byte {offset}: {reason}"),
        RaftStoreError::Io { source, .. } => format!("{error}: {source}"),
    }
}
