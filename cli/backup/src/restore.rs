//! Turns a backup into the data directories of a new cluster's first machine.
//!
//! The file's checksums are verified before anything is written.
//! The master's directory is filled last, so an
//! interrupted restore has no registry to start from.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufReader, BufWriter};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use allotment_batch::internal::core::QueueRecord;
use allotment_batch::internal::store::QueueStore;
use allotment_framework_sdk::runtime::replication::FORCE_START_FILE;
use allotment_master::internal::core::registry::MasterRegistry;

use crate::cipher::Passphrase;
use crate::error::BackupError;
use crate::manifest::{BackupManifest, BackupPartKind, STATEFUL_FRAMEWORKS};
use crate::registry::{self, OldAgents};
use crate::{archive, audit, contents};

const MASTER_DIRECTORY: &str = "master";
/// How many cluster numbers a restored queue skips, because the lost queue may have assigned them
/// after the backup. It covers a day with ten submissions a second.
const CLUSTER_NUMBER_GAP: u32 = 1_000_000;

/// The settings of a restore.
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    pub file: PathBuf,
    pub passphrase: Option<Passphrase>,
    /// The parent of the data directories `master`, `batch`, `functions` and `pools`.
    pub root: PathBuf,
    /// The new master's `host:port`. It records its real address when it starts.
    pub master_address: String,
    pub old_agents: OldAgents,
    /// The principal with which each framework of a secured cluster will subscribe, by name.
    pub principals: BTreeMap<String, String>,
}

/// The result of a restore.
#[derive(Debug)]
#[non_exhaustive]
pub struct RestoredCluster {
    pub manifest: BackupManifest,
    /// The Kubernetes objects, for [`crate::restore_kubernetes`].
    pub kubernetes: Option<PathBuf>,
    /// What the operator must know or still do.
    pub notes: Vec<String>,
}

/// Restores a backup below `options.root`. Blocks. After an error, nothing of it remains there.
///
/// # Errors
/// The file is unusable, a data directory is not empty, or a write fails.
pub fn restore(options: &RestoreOptions) -> Result<RestoredCluster, BackupError> {
    let manifest = archive::verify_checksums(&options.file, options.passphrase.as_ref())?;
    let parts = manifest.parts.iter().map(|part| part.path.as_str());
    let names = parts.chain(STATEFUL_FRAMEWORKS).chain([MASTER_DIRECTORY]);
    let targets: Vec<PathBuf> = names.map(|name| options.root.join(name)).collect();
    // An empty directory may be a mount point, so it is filled and not replaced.
    targets.iter().try_for_each(|it| check_unused(it))?;
    let (existing, new): (Vec<_>, Vec<_>) = targets.iter().partition(|target| target.exists());
    let restored = fill(options, &targets);
    if restored.is_err() {
        // The first error is the one to report.
        let existing = existing.into_iter().filter_map(|it| entries_of(it).ok());
        for path in existing.flatten().chain(new.into_iter().cloned()) {
            let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        }
    }
    restored
}

/// Verifies a backup, and writes its parts unchanged into a new or empty directory. Blocks.
///
/// # Errors
/// As [`restore`].
pub fn extract(
    file: &Path,
    passphrase: Option<&Passphrase>,
    directory: &Path,
) -> Result<BackupManifest, BackupError> {
    check_unused(directory)?;
    archive::verify_checksums(file, passphrase)?;
    let created = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory);
    created.map_err(BackupError::writing(directory))?;
    let mut input = File::open(file).map_err(BackupError::reading(file))?;
    let manifest = archive::read(file, &mut input, passphrase, Some(directory))?;
    // The parts stay after an error, because the others may be intact.
    contents::check(file, directory, &manifest).map(|()| manifest)
}

fn check_unused(directory: &Path) -> Result<(), BackupError> {
    if directory.exists() && !entries_of(directory).is_ok_and(|it| it.is_empty()) {
        let directory = directory.to_owned();
        return Err(BackupError::Occupied { directory });
    }
    Ok(())
}

/// The entries of a directory, except the one that a new file system has.
fn entries_of(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| !path.ends_with("lost+found"));
    Ok(paths)
}

fn fill(options: &RestoreOptions, targets: &[PathBuf]) -> Result<RestoredCluster, BackupError> {
    let RestoreOptions { file, root, .. } = options;
    fs::create_dir_all(root).map_err(BackupError::writing(root))?;
    let mut input = File::open(file).map_err(BackupError::reading(file))?;
    let manifest = archive::read(file, &mut input, options.passphrase.as_ref(), Some(root))?;
    contents::check(file, root, &manifest)?;
    let mut notes = Vec::new();
    if let Some(problem) = contents::secret_problem(root)? {
        notes.push(format!(
            "this backup {problem}; until the master gets the right one in its --secret-file \
             (/etc/allot/secret after `allot setup`), it issues no certificates and reads no secrets"
        ));
    }
    for part in (manifest.parts.iter()).filter(|part| part.kind == BackupPartKind::Framework) {
        let (name, directory) = (&part.name, root.join(&part.path));
        if let Some(next) = skip_cluster_numbers(&directory)? {
            notes.push(format!("new jobs of {name} are numbered from {next}"));
        }
        let marker = directory.join(FORCE_START_FILE);
        fs::write(&marker, "").map_err(BackupError::writing(&marker))?;
        if !STATEFUL_FRAMEWORKS.contains(&name.as_str()) {
            let directory = directory.display();
            notes.push(format!(
                "start the framework {name} yourself, with --data {directory}"
            ));
        }
    }
    let n_gone = restore_master(options, &manifest)?;
    if n_gone > 0 {
        notes.push(format!(
            "the agents of the backup ({n_gone}) are marked as gone, and their tasks start again \
             on new agents"
        ));
    }
    notes.extend(notes_on_absent_data(&manifest, root));
    for target in targets.iter().filter(|target| target.exists()) {
        sync_tree(target).map_err(BackupError::writing(target))?;
    }
    (File::open(root).and_then(|it| it.sync_all())).map_err(BackupError::writing(root))?;
    let kubernetes = Some(root.join(BackupPartKind::Kubernetes.path("")));
    Ok(RestoredCluster {
        manifest,
        kubernetes: kubernetes.filter(|file| file.exists()),
        notes,
    })
}

fn notes_on_absent_data(manifest: &BackupManifest, root: &Path) -> Vec<String> {
    let missing = manifest.missing.iter().map(|part| {
        let marker = root.join(part.kind.path(&part.name)).join(FORCE_START_FILE);
        match part.kind {
            BackupPartKind::Framework => format!(
                "this backup is partial: {part}; take that directory from another backup or a \
                 replica, or leave it empty, and then create the file {}",
                marker.display()
            ),
            _ => format!("this backup is partial: {part}"),
        }
    });
    let volumes = (manifest.not_included.iter()).filter(|data| data.kind == "volume");
    let volumes = volumes.map(|it| format!("not in the backup: the volume {}", it.description));
    missing.chain(volumes).collect()
}

/// Leaves a gap in the job numbers, if `directory` holds a queue. Returns the next number.
fn skip_cluster_numbers(directory: &Path) -> Result<Option<u32>, BackupError> {
    if !directory.join("queue.redb").exists() {
        return Ok(None);
    }
    let failed = |cause| BackupError::Queue {
        directory: directory.to_owned(),
        cause,
    };
    let (mut store, queue) = QueueStore::open(directory, u64::MAX).map_err(failed)?;
    let next = queue.next_cluster.max(1);
    // Near the end of the numbers, half of the rest stays usable.
    let next = next + CLUSTER_NUMBER_GAP.min((u32::MAX - next) / 2);
    (store.commit(vec![QueueRecord::NextCluster(next)])).map_err(failed)?;
    Ok(Some(next))
}

/// Moves the masters' parts from the root into the master's directory. Returns the number of agents
/// that were marked as gone.
fn restore_master(
    options: &RestoreOptions,
    manifest: &BackupManifest,
) -> Result<usize, BackupError> {
    let directory = options.root.join(MASTER_DIRECTORY);
    let unwritable = BackupError::writing(&directory);
    let created = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory);
    created.map_err(unwritable)?;
    let extracted = |kind: BackupPartKind| -> Vec<PathBuf> {
        let parts = manifest.parts.iter().filter(|part| part.kind == kind);
        parts.map(|part| options.root.join(&part.path)).collect()
    };
    let (keys, logs) = (
        extracted(BackupPartKind::Keys),
        extracted(BackupPartKind::AuditLog),
    );
    for secret in &keys {
        fs::copy(secret, directory.join("secret")).map_err(unwritable)?;
    }
    merge_audit_logs(&logs, &directory.join("audit.log")).map_err(unwritable)?;
    let registry_file = options.root.join(BackupPartKind::Registry.path(""));
    let bytes = fs::read(&registry_file).map_err(BackupError::reading(&registry_file))?;
    let now = u64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or_default();
    let mut n_gone = 0;
    let mut edit = |old: &mut MasterRegistry| {
        n_gone = registry::adapt(old, options.old_agents, &options.principals, now);
    };
    allotment_master::edge::restore_edited(&directory, bytes, &options.master_address, &mut edit)
        .map_err(BackupError::Registry)?;
    for file in keys.iter().chain(&logs).chain([&registry_file]) {
        fs::remove_file(file).map_err(BackupError::writing(file))?;
    }
    Ok(n_gone)
}

fn merge_audit_logs(logs: &[PathBuf], to: &Path) -> io::Result<()> {
    let logs = logs.iter().map(|log| File::open(log).map(BufReader::new));
    let logs = logs.collect::<io::Result<Vec<_>>>()?;
    let out = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(to)?;
    audit::merge(logs, &mut BufWriter::new(out))
}

fn sync_tree(root: &Path) -> io::Result<()> {
    let entries = walkdir::WalkDir::new(root).into_iter();
    for entry in entries.filter_entry(|entry| entry.file_name() != "lost+found") {
        File::open(entry?.path())?.sync_all()?;
    }
    Ok(())
}

/// The commands that finish a restore which has left Kubernetes' objects in `file`.
pub(crate) fn kubernetes_advice(file: &Path) -> String {
    format!(
        "everything but Kubernetes is restored; finish with `allot kubernetes add` and `allot \
         kubernetes restore {}`",
        file.display()
    )
}
