//! A master's data directory: the lock file, the member identity, the secret and the Raft log.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions, TryLockError};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_files::internal::replace_with_spare;
use allotment_raft::store::{
    DiskDirectory, InitialRaftState, RaftStore, RaftStoreError, RecoveredRaftState, StoreExtent,
};
use allotment_types::Timestamp;
use serde::{Deserialize, Serialize};

use super::legacy_registry;
use crate::internal::core::registry::MasterRegistry;
use crate::internal::replica::{RegistryReplica, ReplicaEffect, entry};

pub(super) const IDENTITY_FILE: &str = "member.json";
pub(super) const SECRET_FILE: &str = "secret";
pub(super) const LOG_DIRECTORY: &str = "raft";
/// The log of a cluster that was bootstrapped by mistake.
const DISCARDED_LOG_DIRECTORY: &str = "raft.misbegun";
/// The last log that was damaged or had lost entries.
const DAMAGED_LOG_DIRECTORY: &str = "raft.damaged";
/// A shorter secret could be guessed.
const SECRET_LEN_MIN: usize = 16;

/// The size in bytes of the log and the snapshot in a data directory. Blocks.
pub(super) fn registry_bytes(data_dir: &Path) -> u64 {
    let files = std::fs::read_dir(data_dir.join(LOG_DIRECTORY))
        .into_iter()
        .flatten();
    // Compaction may delete a file meanwhile.
    let sizes = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
    sizes.sum()
}

/// The reason that a master's data directory is unusable.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The directory cannot be created or opened.
    #[error("cannot use the data directory {}; {}", folder.display(), advice(source))]
    Folder {
        /// The directory.
        folder: PathBuf,
        /// The operating system's error.
        #[source]
        source: std::io::Error,
    },
    /// Another process is using the directory.
    #[error(
        "another master is running on the data directory {}; stop it or choose another directory",
        folder.display()
    )]
    InUse {
        /// The directory.
        folder: PathBuf,
    },
    /// The member identity file is invalid.
    #[error("{} is damaged: {what}; restore it or move the whole directory aside", file.display())]
    Identity {
        /// The file.
        file: PathBuf,
        /// A description of the problem.
        what: String,
    },
    /// The log cannot be read or written.
    #[error("cannot use the registry in {}", folder.display())]
    Store {
        /// The log's directory.
        folder: PathBuf,
        /// The underlying error, with the file, the position and a remedy.
        #[source]
        source: RaftStoreError,
    },
    /// A backup or a legacy registry cannot be read.
    #[error("cannot read {}: {what}", file.display())]
    Earlier {
        /// The file.
        file: PathBuf,
        /// A description of the problem and a remedy.
        what: String,
    },
    /// The log's contents are invalid.
    #[error("cannot use the registry")]
    Member {
        /// The cause and a remedy.
        #[source]
        source: allotment_raft::MemberError,
    },
    /// A thread cannot be spawned.
    #[error("cannot start the thread that writes the registry")]
    Thread {
        /// The operating system's error.
        #[source]
        source: std::io::Error,
    },
    /// The directory already contains a registry.
    #[error(
        "{} already contains a registry; move it aside or choose another directory",
        folder.display()
    )]
    Occupied {
        /// The directory.
        folder: PathBuf,
    },
    /// The secret is too short or contains unprintable bytes.
    #[error(
        "the secret has {len} bytes; use one line of at least {SECRET_LEN_MIN} printable bytes, without spaces"
    )]
    Secret {
        /// The secret's length in bytes.
        len: usize,
    },
}

/// The remedy to suggest when a directory is unusable.
fn advice(error: &std::io::Error) -> &'static str {
    match error.kind() {
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
            "free up disk space and restart the master; no data is lost"
        }
        _ => "create it or choose another",
    }
}

/// The cluster and member that a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MemberIdentity {
    pub(super) cluster_id: String,
    /// The member id in hexadecimal, as the CLI prints it.
    id: String,
    /// The members' addresses by id, used until the log provides them.
    pub(super) members: BTreeMap<String, String>,
    /// Clusters whose registry this one took over.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) succeeds: Vec<String>,
}

impl MemberIdentity {
    pub(super) fn new(
        cluster_id: &str,
        id: u64,
        members: impl IntoIterator<Item = (u64, String)>,
    ) -> Self {
        let members = members.into_iter();
        Self {
            cluster_id: cluster_id.to_owned(),
            id: format!("{id:x}"),
            members: members
                .map(|(id, address)| (format!("{id:x}"), address))
                .collect(),
            succeeds: Vec::new(),
        }
    }

    /// Sets the predecessor clusters, whose agents and frameworks now belong to this cluster.
    pub(super) fn with_predecessors(mut self, clusters: Vec<String>) -> Self {
        self.succeeds = clusters;
        self
    }

    pub(super) fn id(&self) -> u64 {
        u64::from_str_radix(&self.id, 16).unwrap_or_default()
    }

    /// The other members' addresses, by id.
    pub(super) fn others(&self) -> BTreeMap<u64, String> {
        let members = self.members.iter().filter_map(|(id, address)| {
            let id = u64::from_str_radix(id, 16).ok()?;
            (id != self.id()).then(|| (id, address.clone()))
        });
        members.collect()
    }
}

/// The member identity, Raft log and recovered state of an open data directory.
#[derive(Debug)]
pub(super) struct MemberDiskState {
    pub(super) identity: MemberIdentity,
    pub(super) store: RaftStore,
    pub(super) recovered: RecoveredRaftState,
}

/// Makes the registry inaccessible to other users, even if an earlier version left it readable. The
/// directory itself may be shared, so its mode is unchanged.
fn make_private(directory: &Path) -> std::io::Result<()> {
    let log = std::fs::read_dir(directory.join(LOG_DIRECTORY))
        .into_iter()
        .flatten();
    let log = log.flatten().map(|entry| entry.path());
    let registry_paths =
        [LOG_DIRECTORY, "registry.redb", "registry.redb.imported"].map(|name| directory.join(name));
    log.chain(registry_paths)
        .try_for_each(|path| allotment_security::private::restrict(&path))
}

/// A data directory, locked exclusively for the lifetime of this value.
#[derive(Debug)]
pub(super) struct MasterDataDir {
    path: PathBuf,
    _lock: File,
}

impl MasterDataDir {
    pub(super) fn lock(path: &Path) -> Result<Self, RegistryError> {
        let to_error = |source| RegistryError::Folder {
            folder: path.to_owned(),
            source,
        };
        std::fs::create_dir_all(path).map_err(to_error)?;
        make_private(path).map_err(to_error)?;
        let file = File::create(path.join("master.lock")).map_err(to_error)?;
        match allotment_types::lock_soon(&file) {
            Ok(()) => Ok(Self {
                path: path.to_owned(),
                _lock: file,
            }),
            Err(TryLockError::WouldBlock) => Err(RegistryError::InUse {
                folder: path.to_owned(),
            }),
            Err(TryLockError::Error(source)) => Err(to_error(source)),
        }
    }

    fn log_directory(&self) -> PathBuf {
        self.path.join(LOG_DIRECTORY)
    }

    fn open_log(&self) -> Result<Box<DiskDirectory>, RegistryError> {
        let directory = self.log_directory();
        DiskDirectory::open(&directory)
            .map(Box::new)
            .map_err(|source| RegistryError::Folder {
                folder: directory,
                source,
            })
    }

    fn map_store_error(&self) -> impl FnOnce(RaftStoreError) -> RegistryError + use<> {
        let directory = self.log_directory();
        move |source| RegistryError::Store {
            folder: directory,
            source,
        }
    }

    /// Loads the state of an earlier run. Returns `None` for a new directory.
    pub(super) fn open(&self) -> Result<Option<MemberDiskState>, RegistryError> {
        if !self.log_directory().exists() {
            return Ok(None);
        }
        let mut log = self.open_log()?;
        if let Some(extent) = StoreExtent::read(&mut *log) {
            extent.verify(&mut *log).map_err(self.map_store_error())?;
        }
        let Some((store, recovered)) = RaftStore::open(log).map_err(self.map_store_error())? else {
            return Ok(None);
        };
        Ok(Some(MemberDiskState {
            identity: self.identity()?,
            store,
            recovered,
        }))
    }

    pub(super) fn open_extent(&self) -> std::io::Result<File> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(0o600);
        options.open(self.log_directory().join(StoreExtent::FILE))
    }

    pub(super) fn identity(&self) -> Result<MemberIdentity, RegistryError> {
        let file = self.path.join(IDENTITY_FILE);
        let damaged = |reason: String| RegistryError::Identity {
            file: file.clone(),
            what: reason,
        };
        let text = std::fs::read_to_string(&file).map_err(|e| damaged(e.to_string()))?;
        let identity: MemberIdentity =
            serde_json::from_str(&text).map_err(|e| damaged(e.to_string()))?;
        if identity.id() == 0 {
            return Err(damaged(format!(
                "{:?} is not a valid member id",
                identity.id
            )));
        }
        Ok(identity)
    }

    /// Bootstraps a single-member cluster from the legacy registry if there is one, and otherwise
    /// from `initial_registry`.
    pub(super) fn bootstrap(
        &self,
        address: &str,
        initial_registry: MasterRegistry,
    ) -> Result<MemberDiskState, RegistryError> {
        let old = legacy_registry::find(&self.path)?;
        if let (None, Ok(earlier)) = (&old, self.identity()) {
            tracing::warn!(
                "{} has lost the registry of cluster {}, so this master starts a new, empty cluster; \
                 to get the earlier one back, stop it, and restore a backup or --join another master",
                self.path.display(),
                earlier.cluster_id
            );
        }
        let registry = match &old {
            Some(file) => legacy_registry::read(file)?,
            None => initial_registry,
        };
        let state = entry::encode_registry(registry, Timestamp::ZERO);
        let member_state = self.bootstrap_from(address, state, Vec::new())?;
        if let Some(file) = old {
            legacy_registry::mark_imported(&file)?;
        }
        Ok(member_state)
    }

    /// Bootstraps a single-member cluster from an encoded registry, as the successor of the
    /// clusters in `succeeds`.
    fn bootstrap_from(
        &self,
        address: &str,
        state: bytes::Bytes,
        succeeds: Vec<String>,
    ) -> Result<MemberDiskState, RegistryError> {
        let cluster_id = uuid::Uuid::new_v4().to_string();
        let id = new_id();
        let identity = MemberIdentity::new(&cluster_id, id, [(id, address.to_owned())]);
        let identity = identity.with_predecessors(succeeds);
        self.init_member(
            identity,
            Some(InitialRaftState::single_member(id, address, state)),
        )
    }

    /// Initializes the directory for a member that joins an existing cluster.
    pub(super) fn init_joined(
        &self,
        identity: MemberIdentity,
    ) -> Result<MemberDiskState, RegistryError> {
        self.init_member(identity, None)
    }

    fn init_member(
        &self,
        identity: MemberIdentity,
        initial_state: Option<InitialRaftState>,
    ) -> Result<MemberDiskState, RegistryError> {
        // Write the identity first: a log without an identity would be unusable.
        self.write_identity(&identity)?;
        let log = self.open_log()?;
        let (store, recovered) =
            RaftStore::create(log, initial_state).map_err(self.map_store_error())?;
        Ok(MemberDiskState {
            identity,
            store,
            recovered,
        })
    }

    fn write_identity(&self, identity: &MemberIdentity) -> Result<(), RegistryError> {
        let text = serde_json::to_string_pretty(identity).unwrap_or_default();
        self.write(IDENTITY_FILE, &text)
    }

    /// Records that the agents and frameworks of `cluster` now belong to this directory's cluster.
    pub(super) fn add_predecessor(
        &self,
        identity: &mut MemberIdentity,
        cluster: &str,
    ) -> Result<(), RegistryError> {
        if identity.cluster_id == cluster || identity.succeeds.iter().any(|c| c == cluster) {
            return Ok(());
        }
        identity.succeeds.push(cluster.to_owned());
        self.write_identity(identity)
    }

    /// Resets the directory, because its cluster was bootstrapped by mistake and is empty. The most
    /// recent such log is preserved.
    pub(super) fn discard_bootstrap(&self) -> Result<(), RegistryError> {
        self.move_log_to(DISCARDED_LOG_DIRECTORY)
    }

    /// Keeps the log for an operator, in place of the last such log.
    pub(super) fn set_damaged_log_aside(&self) -> Result<(), RegistryError> {
        match self.log_directory().exists() {
            true => self.move_log_to(DAMAGED_LOG_DIRECTORY),
            false => Ok(()),
        }
    }

    fn move_log_to(&self, name: &str) -> Result<(), RegistryError> {
        let archive_path = self.path.join(name);
        let moved = match std::fs::remove_dir_all(&archive_path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => std::fs::rename(self.log_directory(), &archive_path),
        };
        let directory = archive_path;
        moved.map_err(|source| RegistryError::Folder {
            folder: directory,
            source,
        })
    }

    /// Renames the log of a removed member, so that the directory can be initialized again.
    pub(super) fn archive_log(&self, member_state: MemberDiskState) -> Result<(), RegistryError> {
        let archive_path = self.path.join(format!(
            "{LOG_DIRECTORY}.removed-{}",
            member_state.identity.id
        ));
        drop(member_state);
        std::fs::rename(self.log_directory(), &archive_path).map_err(|source| {
            RegistryError::Folder {
                folder: archive_path.clone(),
                source,
            }
        })
    }

    /// Returns the given secret, or else the stored one.
    pub(super) fn secret(&self, configured: Option<&str>) -> Result<Option<String>, RegistryError> {
        let file = self.path.join(SECRET_FILE);
        let stored = match std::fs::read_to_string(&file) {
            Ok(text) => Some(text),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(source) => {
                let directory = file;
                return Err(RegistryError::Folder {
                    folder: directory,
                    source,
                });
            }
        };
        let Some(secret) = configured.map(ToOwned::to_owned).or_else(|| stored.clone()) else {
            return Ok(None);
        };
        let secret = secret.trim().to_owned();
        if !is_valid_secret(secret.as_bytes()) {
            let len = secret.len();
            return Err(RegistryError::Secret { len });
        }
        if stored.as_ref().is_none_or(|stored| stored.trim() != secret) {
            if let Some(stored) = stored {
                let folder = self.path.clone();
                let kept = allotment_files::internal::keep_earlier(&file, stored.as_bytes())
                    .map_err(|source| RegistryError::Folder { folder, source })?;
                let kept = kept.display();
                tracing::warn!("--secret-file has another secret; the earlier one is in {kept}");
            }
            self.write(SECRET_FILE, &secret)?;
        }
        Ok(Some(secret))
    }

    /// Returns the secret, generating one if there is none, so that other masters can join.
    pub(super) fn ensure_secret(&self, configured: Option<&str>) -> Result<String, RegistryError> {
        if let Some(secret) = self.secret(configured)? {
            return Ok(secret);
        }
        create_secret(&self.path)
    }

    fn write(&self, name: &str, text: &str) -> Result<(), RegistryError> {
        write_private(&self.path, name, text)
    }
}

pub(super) fn is_valid_secret(secret: &[u8]) -> bool {
    secret.len() >= SECRET_LEN_MIN && secret.iter().all(u8::is_ascii_graphic)
}

/// Writes the secret again if its file and the spare have both been deleted.
pub(super) fn store_missing_secret(directory: &Path, secret: &str) -> Result<(), RegistryError> {
    if let Ok(false) = directory.join(SECRET_FILE).try_exists() {
        write_private(directory, SECRET_FILE, secret)?;
        tracing::warn!("`{SECRET_FILE}` was deleted, and has been written again from memory");
    }
    Ok(())
}

/// Creates the masters' secret in the data directory of a master that has none.
pub(super) fn create_secret(directory: &Path) -> Result<String, RegistryError> {
    let random = || uuid::Uuid::new_v4().simple().to_string();
    let secret = format!("{}{}", random(), random());
    write_private(directory, SECRET_FILE, &secret)?;
    Ok(secret)
}

/// Durably writes a small file that only its owner can read, and its spare copy.
fn write_private(directory: &Path, name: &str, text: &str) -> Result<(), RegistryError> {
    let file = directory.join(name);
    let written = replace_with_spare(&file, format!("{text}\n").as_bytes());
    written.map_err(|source| RegistryError::Folder {
        folder: file,
        source,
    })
}

/// Generates a member id. It is random, so that a new member is never mistaken for a removed one.
pub(super) fn new_id() -> u64 {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    (high ^ low).max(1)
}

/// Makes a backup of the registry in the data directory of a master that is stopped, for when the
/// others have lost theirs. It includes the entries that may not have been committed. Blocks.
///
/// # Errors
/// [`RegistryError`] if the directory is in use, has no registry, or is damaged.
pub fn back_up_directory(data_dir: &Path) -> Result<Vec<u8>, RegistryError> {
    let missing = || RegistryError::Earlier {
        file: data_dir.to_owned(),
        what: "it has no registry; name a master's data directory".to_owned(),
    };
    if !data_dir.join(LOG_DIRECTORY).is_dir() {
        return Err(missing());
    }
    let mut state = MasterDataDir::lock(data_dir)?.open()?.ok_or_else(missing)?;
    state.recovered.commit_all();
    let (now, config) = (
        super::clock::now(),
        super::replica::member_config(state.identity.id(), Duration::from_secs(1)),
    );
    let loaded = RegistryReplica::new(config, now, state.recovered);
    let (replica, effects) = loaded.map_err(|source| RegistryError::Member { source })?;
    for effect in effects {
        if let ReplicaEffect::Failed(source) = effect {
            return Err(RegistryError::Member { source });
        }
    }
    let (registry, time) = replica.for_backup(now);
    let clusters = [vec![state.identity.cluster_id], state.identity.succeeds].concat();
    let frame = replica.member().backup_frame();
    Ok(frame.encode(entry::encode_registry(registry, time), clusters))
}

/// Decodes the whole of a backup of the registry.
///
/// # Errors
/// [`RegistryError::Earlier`].
pub fn verify_backup(backup: Vec<u8>) -> Result<(), RegistryError> {
    decode_backup(backup).map(drop)
}

pub(super) fn decode_backup(
    backup: Vec<u8>,
) -> Result<(MasterRegistry, Timestamp, Vec<String>), RegistryError> {
    let damaged = |reason| RegistryError::Earlier {
        file: PathBuf::from("the backup"),
        what: reason,
    };
    let (state, clusters) =
        InitialRaftState::decode_backup(backup).map_err(|error| damaged(error.to_string()))?;
    let (registry, time) =
        entry::decode_registry(state).map_err(|error| damaged(error.to_string()))?;
    Ok((registry, time, clusters))
}

/// Restores a registry from a backup into `data_dir`. Blocks.
///
/// The result is a new cluster with one master, which serves on `address` (it may move later) and
/// which other masters can join. The agents and frameworks of the backed-up cluster belong to the
/// new cluster.
///
/// # Errors
/// [`RegistryError`] if the directory is in use or already holds a registry, or the backup is
/// corrupt.
pub fn restore(data_dir: &Path, backup: Vec<u8>, address: &str) -> Result<(), RegistryError> {
    restore_edited(data_dir, backup, address, &mut |_| {})
}

/// Like [`restore`], but `edit` changes the registry before it is written.
///
/// # Errors
/// As [`restore`].
pub fn restore_edited(
    data_dir: &Path,
    backup: Vec<u8>,
    address: &str,
    edit: &mut dyn FnMut(&mut MasterRegistry),
) -> Result<(), RegistryError> {
    let directory = MasterDataDir::lock(data_dir)?;
    let occupied = || RegistryError::Occupied {
        folder: data_dir.to_owned(),
    };
    if directory.open()?.is_some() || legacy_registry::find(data_dir)?.is_some() {
        return Err(occupied());
    }
    let (mut registry, time, clusters) = decode_backup(backup)?;
    edit(&mut registry);
    directory.bootstrap_from(address, entry::encode_registry(registry, time), clusters)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_dir_persists_identity_and_secret() {
        let dir = tempfile::tempdir().unwrap();
        let directory = MasterDataDir::lock(dir.path()).unwrap();
        assert!(directory.open().unwrap().is_none());
        assert_eq!(directory.secret(None).unwrap(), None);
        let made = directory
            .bootstrap("a:1", MasterRegistry::default())
            .unwrap()
            .identity;
        let secret = directory.ensure_secret(None).unwrap();
        assert!(matches!(
            MasterDataDir::lock(dir.path()),
            Err(RegistryError::InUse { .. })
        ));
        drop(directory);
        let directory = MasterDataDir::lock(dir.path()).unwrap();
        assert_eq!(directory.open().unwrap().unwrap().identity, made);
        assert_eq!(directory.secret(None).unwrap(), Some(secret));
        assert!(matches!(
            directory.secret(Some("short")),
            Err(RegistryError::Secret { len: 5 })
        ));
    }
}
