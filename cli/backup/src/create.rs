//! Takes one backup: collects it, writes and verifies its file, applies the retention, and records
//! the success with the masters.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File};
use std::io::{self, Read, Seek as _, Write};
use std::num::NonZeroUsize;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use allotment_files::internal::{Draft, FileMode};
use allotment_operator::ClusterClient;
use anyhow::Context as _;
use jiff::Timestamp;
use serde::Serialize;
use tempfile::TempDir;

use crate::cipher::Passphrase;
use crate::collect::PartCollector;
use crate::error::BackupError;
use crate::manifest::{BackupManifest, BackupPartKind, ExcludedData, FORMAT};
use crate::retention::ClusterHistory;
use crate::{archive, records, retention, rotation};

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
    let is_series = matches!(options.target, BackupTarget::Directory { .. });
    let manifest = BackupManifest {
        id: is_series.then(|| uuid::Uuid::new_v4().simple().to_string()),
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
    let time = match is_series {
        true => free_second(&directory, started_at).await,
        false => started_at,
    };
    let name = retention::file_name(time, is_complete);
    // The record comes first, so that a signal leaves no file without one.
    let recorded = match &manifest.id {
        Some(id) => records::add(ctx, id).await,
        None => Ok(BTreeSet::new()),
    };
    let file = match &options.target {
        BackupTarget::File(file) => {
            std::path::absolute(file).map_err(BackupError::writing(file))?
        }
        BackupTarget::Directory { .. } => directory.join(&name),
    };
    let unwritable = BackupError::writing(&file);
    draft.set_destination(&file);
    let persisted = draft.commit().map_err(unwritable)?;
    let bytes = persisted.metadata().map_err(unwritable)?.len();

    let unrecorded = || {
        let state = if is_complete { "complete" } else { "written" };
        let file = file.display();
        format!("{file} is {state}, but the masters have not recorded it")
    };
    let recorded = recorded.with_context(unrecorded)?;
    let deleted = match options.target {
        BackupTarget::Directory {
            keep: Some(keep), ..
        } => {
            let history = ClusterHistory {
                latest: &manifest,
                recorded: &recorded,
            };
            let (written, passphrase) = ((name.as_str(), history), options.passphrase.as_ref());
            rotation::delete_expired(ctx, &directory, written, keep, passphrase).await?
        }
        BackupTarget::Directory { keep: None, .. } | BackupTarget::File(_) => Vec::new(),
    };
    if is_complete {
        (records::set_last(ctx, &file, bytes).await).with_context(unrecorded)?;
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

/// Waits for a second in which the directory has no backup. A name from the future would not do,
/// because the next backup could then sort before this one.
async fn free_second(directory: &Path, mut time: Timestamp) -> Timestamp {
    let exists =
        |time, is_complete| (directory.join(retention::file_name(time, is_complete))).exists();
    while exists(time, true) || exists(time, false) {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        time = Timestamp::now();
    }
    time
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
