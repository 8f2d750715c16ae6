//! Takes one backup: collects it, writes and verifies its file, applies the retention, and records
//! the success with the masters.

use std::fs::{DirBuilder, File};
use std::io::{self, Read, Seek as _, Write};
use std::num::NonZeroUsize;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use allotment_files::internal::{Draft, FileMode};
use allotment_operator::ClusterClient;
use allotment_proto::allot::store_client::StoreClient;
use allotment_proto::allot::{StoreCommitRequest, StoreOperation};
use anyhow::Context as _;
use jiff::Timestamp;
use serde::Serialize;
use tempfile::TempDir;

use crate::cipher::Passphrase;
use crate::collect::PartCollector;
use crate::error::BackupError;
use crate::manifest::{BackupManifest, BackupPartKind, ExcludedData, FORMAT};
use crate::retention::BackupCondition;
use crate::{archive, retention};

/// The namespace and key of the last complete backup in the masters' store.
const LAST_BACKUP: (&str, &str) = ("allotment/backups", "last");

/// Where a backup is written.
#[derive(Debug, Clone)]
pub enum BackupTarget {
    /// This file, which is replaced.
    File(PathBuf),
    /// A file in this directory, named after the time. With `keep`, older backups are deleted.
    Directory {
        path: PathBuf,
        keep: Option<NonZeroUsize>,
    },
}

/// The settings of a backup.
#[derive(Debug, Clone)]
pub struct BackupOptions {
    pub target: BackupTarget,
    pub passphrase: Option<Passphrase>,
    /// Whether an unavailable part gives a partial backup instead of an error.
    pub allows_missing: bool,
}

/// A backup file and its contents.
#[derive(Debug, Clone, Serialize)]
pub struct BackupReport {
    pub file: PathBuf,
    /// The size of the file.
    pub bytes: u64,
    pub encrypted: bool,
    #[serde(flatten)]
    pub manifest: BackupManifest,
    /// The older backups that the retention deleted.
    pub deleted: Vec<PathBuf>,
}

/// Backs up the running cluster. `volumes` are listed in the manifest as not included.
///
/// The parts pass through a private directory in `$TMPDIR` or `/var/tmp`. The file appears under
/// its name only after it was synced and read back. Dropping the future removes both.
///
/// # Errors
/// A part is unavailable, the caller is no administrator, or a file cannot be written.
pub async fn create(
    ctx: &ClusterClient,
    options: &BackupOptions,
    volumes: impl Future<Output = Vec<ExcludedData>>,
) -> Result<BackupReport, BackupError> {
    let directory = target_directory(&options.target)?;
    // The file's name is known only after the collection, but an unwritable directory fails now.
    let draft = Draft::create(&directory.join("allot-backup"), FileMode::Private);
    let draft = draft.map_err(BackupError::writing(&directory))?;
    let staging = archive::scratch_directory()?;

    let started_at = Timestamp::now();
    let manifest = BackupManifest {
        format: FORMAT,
        version: allotment_proto::VERSION.to_owned(),
        started_at: started_at.as_second(),
        not_included: ExcludedData::of_every_cluster().into(),
        ..BackupManifest::default()
    };
    let (staging, mut manifest) = collect(ctx.clone(), staging, manifest).await?;
    let is_complete = manifest.missing.is_empty();
    if !is_complete && !options.allows_missing {
        let parts = manifest.missing;
        return Err(BackupError::Unavailable { parts });
    }
    manifest.not_included.extend(volumes.await);

    let name = retention::file_name(started_at, is_complete);
    let file = match &options.target {
        BackupTarget::File(file) => {
            std::path::absolute(file).map_err(BackupError::writing(file))?
        }
        BackupTarget::Directory { .. } => directory.join(&name),
    };
    let waiter = Arc::new(());
    let (passphrase, weak_waiter) = (options.passphrase.clone(), Arc::downgrade(&waiter));
    let writing = move || {
        write_draft(
            draft,
            &weak_waiter,
            passphrase.as_ref(),
            staging.path(),
            manifest,
        )
    };
    let written = tokio::task::spawn_blocking(writing).await;
    let (mut draft, manifest) = written.context("the backup's writer failed")??;
    let unwritable = BackupError::writing(&file);
    draft.set_destination(&file);
    let persisted = draft.commit().map_err(unwritable)?;
    let bytes = persisted.metadata().map_err(unwritable)?.len();

    let deleted = match options.target {
        BackupTarget::Directory {
            keep: Some(keep), ..
        } => {
            let written = (name.as_str(), &manifest);
            delete_expired(ctx, &directory, written, keep, options.passphrase.as_ref())?
        }
        BackupTarget::Directory { keep: None, .. } | BackupTarget::File(_) => Vec::new(),
    };
    if is_complete {
        let unrecorded = || {
            format!(
                "{} is complete, but the masters have not recorded it",
                file.display()
            )
        };
        (record_success(ctx, &file, bytes).await).with_context(unrecorded)?;
    }
    Ok(BackupReport {
        file,
        bytes,
        encrypted: options.passphrase.is_some(),
        manifest,
        deleted,
    })
}

/// Fills the staging directory, on a runtime of its own. Dropping that runtime waits for a
/// download's last write, which would otherwise race with the directory's removal after a signal.
async fn collect(
    ctx: ClusterClient,
    staging: TempDir,
    mut manifest: BackupManifest,
) -> Result<(TempDir, BackupManifest), BackupError> {
    let (_waiter, cancelled) = tokio::sync::oneshot::channel::<()>();
    let collecting = move || -> Result<_, BackupError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.context("cannot start the backup's runtime")?;
        let collector = PartCollector {
            ctx: &ctx,
            staging: staging.path(),
            manifest: &mut manifest,
        };
        let collected = runtime.block_on(async {
            tokio::select! {
                collected = collector.collect() => collected,
                _ = cancelled => Err(anyhow::anyhow!("the backup was cancelled").into()),
            }
        });
        drop(runtime);
        collected.map(|()| (staging, manifest))
    };
    let collected = tokio::task::spawn_blocking(collecting).await;
    collected.context("the backup's collector failed")?
}

/// The absolute directory of the backup's file. A target directory is created.
fn target_directory(target: &BackupTarget) -> Result<PathBuf, BackupError> {
    match target {
        BackupTarget::File(file) => {
            let unwritable = BackupError::writing(file);
            // The rename would replace a device such as /dev/null.
            if file.metadata().is_ok_and(|it| !it.is_file()) {
                return Err(unwritable(io::Error::other("it is not a regular file")));
            }
            let mut directory = std::path::absolute(file).map_err(unwritable)?;
            directory.pop();
            Ok(directory)
        }
        BackupTarget::Directory { path, .. } => {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
            (created.and_then(|()| std::path::absolute(path))).map_err(BackupError::writing(path))
        }
    }
}

/// A file whose I/O fails once nobody waits for it, so that a signal does not wait for a large
/// backup to finish.
struct CancellableFile<'a>(File, &'a Weak<()>);

impl CancellableFile<'_> {
    fn file(&mut self) -> io::Result<&mut File> {
        if self.1.strong_count() == 0 {
            return Err(io::Error::other("the backup was cancelled"));
        }
        Ok(&mut self.0)
    }
}

impl Read for CancellableFile<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.file()?.read(into)
    }
}

impl Write for CancellableFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file()?.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file()?.flush()
    }
}

/// Writes the archive, syncs it and reads it back. Blocks.
fn write_draft(
    draft: Draft,
    waiter: &Weak<()>,
    passphrase: Option<&Passphrase>,
    staging: &Path,
    mut manifest: BackupManifest,
) -> Result<(Draft, BackupManifest), BackupError> {
    let path = draft.path().to_owned();
    let unwritable = BackupError::writing(&path);
    let open = || {
        let mut file = draft.file().try_clone()?;
        file.rewind().map(|()| CancellableFile(file, waiter))
    };
    let registry = staging.join(BackupPartKind::Registry.path(""));
    let bytes = std::fs::read(&registry).map_err(BackupError::reading(&registry))?;
    allotment_master::edge::verify_backup(bytes).context("the masters sent an invalid registry")?;
    let mut out = open().map_err(unwritable)?;
    archive::write(&mut out, passphrase, staging, &mut manifest).map_err(unwritable)?;
    out.0.sync_all().map_err(unwritable)?;
    let mut input = open().map_err(unwritable)?;
    let manifest = archive::read(&path, &mut input, passphrase, None)?;
    Ok((draft, manifest))
}

fn delete_expired(
    ctx: &ClusterClient,
    directory: &Path,
    (written, manifest): (&str, &BackupManifest),
    keep: NonZeroUsize,
    passphrase: Option<&Passphrase>,
) -> Result<Vec<PathBuf>, BackupError> {
    let entries = std::fs::read_dir(directory).map_err(BackupError::reading(directory))?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let (mut deleted, mut foreign, mut unknown) = (Vec::new(), Vec::new(), Vec::new());
    let mut verify = |name: &str| {
        // An earlier version may have written a complete backup that cannot be restored.
        let verified = match retention::is_complete(name) {
            true => archive::verify(&directory.join(name), passphrase),
            false => archive::verify_checksums(&directory.join(name), passphrase),
        };
        match verified {
            Ok(found) => {
                if found.cluster_id != manifest.cluster_id {
                    foreign.push((name.to_owned(), found.cluster_id.clone()));
                }
                BackupCondition::Intact(found)
            }
            Err(BackupError::Damaged { .. } | BackupError::NotABackup { .. }) => {
                BackupCondition::Damaged
            }
            Err(error) => {
                unknown.push((name.to_owned(), error));
                BackupCondition::Unknown
            }
        }
    };
    let expired = retention::expired(names.collect(), (written, manifest), keep, &mut verify);
    for (name, id) in foreign.iter().filter(|(name, _)| !expired.contains(name)) {
        ctx.note(&format!(
            "{} stays, because it is a backup of another cluster, {id}; delete it when you no \
             longer need it",
            directory.join(name).display()
        ));
    }
    if let Some((_, error)) = unknown.first() {
        let names = Vec::from_iter(unknown.iter().map(|(name, _)| name.as_str()));
        ctx.note(&format!(
            "these backups stay, because they cannot be verified: {}; delete them when you no \
             longer need them (the first gives: {error})",
            names.join(", ")
        ));
    }
    for name in expired {
        let file = directory.join(name);
        match std::fs::remove_file(&file) {
            // Another machine writes to the same directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(BackupError::writing(&file)(error)),
            Ok(()) => deleted.push(file),
        }
    }
    Ok(deleted)
}

async fn record_success(ctx: &ClusterClient, file: &Path, bytes: u64) -> anyhow::Result<()> {
    let record = serde_json::json!({
        "finished_at": Timestamp::now().as_second(),
        "file": file.to_string_lossy(),
        "host": allotment_operator::host::hostname(),
        "bytes": bytes,
    });
    let (namespace, key) = LAST_BACKUP;
    let request = StoreCommitRequest {
        namespace: namespace.to_owned(),
        operations: vec![StoreOperation {
            key: key.to_owned(),
            value: Some(record.to_string().into_bytes().into()),
            ..StoreOperation::default()
        }],
    };
    let committed = StoreClient::new(ctx.leader().await?).commit(request).await;
    committed.map(drop).map_err(|status| ctx.refused(&status))
}
