//! A replica's identity and progress, in the subdirectory `replica` of its data directory.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use allotment_client::disk::DiskFaultKind;
use allotment_files::internal::{FileMode, create_once, replace, sync_directory};
use serde_json::Value;

use super::checksum_log::ChecksumLog;
use super::error::ReplicationError;
use super::file_check::CHECKSUMS_FILE;
use super::group::LocalReplica;
use super::tree::DataTree;

/// A file in the data directory that makes the next start use whatever the directory holds, in
/// place of the state that the masters know. It is deleted then.
pub const FORCE_START_FILE: &str = "force-start";
/// The subdirectory with everything that is specific to one replica.
pub(super) const PRIVATE_DIR: &str = "replica";
const ID_FILE: &str = "id";
const STATE_FILE: &str = "state.json";
/// An empty file in a replica with peers. It says that [`STATE_FILE`] and the checksums exist, so
/// that their loss is noticed.
const PEERS_MARKER: &str = "has-peers";

/// The fields that [`STATE_FILE`] has besides those of [`LocalReplica`]. Earlier versions drop them.
const ID_FIELD: &str = "id";
const CHECKSUM_FIELD: &str = "checksum";

/// The contents of [`STATE_FILE`].
enum StoredState {
    Missing,
    /// An earlier version wrote it.
    Unchecked(LocalReplica),
    /// It includes a copy of the id.
    Checked(LocalReplica),
    Damaged,
}

fn checksum_of(local: &LocalReplica) -> u32 {
    let fields = serde_json::json!([local.id, local.group, local.term, local.has_peers]);
    crc32fast::hash(fields.to_string().as_bytes())
}

fn parse_state(bytes: &[u8]) -> Option<StoredState> {
    let fields: Value = serde_json::from_slice(bytes).ok()?;
    let mut local: LocalReplica = serde_json::from_value(fields.clone()).ok()?;
    if fields[ID_FIELD].is_null() && fields[CHECKSUM_FIELD].is_null() {
        return Some(StoredState::Unchecked(local));
    }
    fields[ID_FIELD].as_str()?.clone_into(&mut local.id);
    (fields[CHECKSUM_FIELD] == checksum_of(&local)).then_some(StoredState::Checked(local))
}

fn is_valid_id(id: &str) -> bool {
    !id.is_empty() && id.bytes().all(|it| it.is_ascii_graphic())
}

/// Processes that share a data directory are one replica, so nothing here is cached.
impl DataTree {
    pub(super) fn private(&self, name: &str) -> PathBuf {
        self.root.join(PRIVATE_DIR).join(name)
    }

    /// Creates the identity if it is missing, or if the database that it stood for is.
    pub(super) fn initialize(&self) -> Result<LocalReplica, ReplicationError> {
        let directory = self.root.join(PRIVATE_DIR);
        let created = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory);
        created.map_err(ReplicationError::io("create", &directory))?;
        let path = self.private(ID_FILE);
        if !path.exists() {
            let id = uuid::Uuid::new_v4().simple().to_string();
            let done = create_once(&path, id.as_bytes(), FileMode::Umask);
            let done = done.and_then(|()| sync_directory(&self.root));
            done.map_err(ReplicationError::io("write", &path))?;
        }
        let local = self.repair_identity()?;
        if local.term > 0 && !local.has_data {
            let (group, has_peers) = (local.group, local.has_peers);
            // The files of a member stay, so they need their checksums.
            let mut local = if has_peers {
                self.renew_identity()?
            } else {
                self.reset()?
            };
            if has_peers {
                // It still belongs to its group, as a new member.
                (local.group, local.has_peers) = (group, has_peers);
                self.disk
                    .report(DiskFaultKind::Damaged, "the database is missing or empty");
                self.save(&local)?;
            }
            return Ok(local);
        }
        Ok(local)
    }

    /// Restores the id from the state's copy of it. If both are damaged, it takes a new one.
    fn repair_identity(&self) -> Result<LocalReplica, ReplicationError> {
        let (mut local, path) = (self.load()?, self.private(ID_FILE));
        if let StoredState::Unchecked(_) = self.stored_state() {
            // An earlier version has changed the files without their checksums.
            let _read_only = self.delete_checksums();
        }
        if !is_valid_id(&local.id) {
            local.id = uuid::Uuid::new_v4().simple().to_string();
        }
        if fs::read(&path).ok().as_deref() != Some(local.id.as_bytes()) {
            replace(&path, local.id.as_bytes(), FileMode::Umask)
                .map_err(ReplicationError::io("write", &path))?;
        }
        Ok(local)
    }

    /// Writes the id and the state again if they are damaged. `known` is what they held before.
    pub(super) fn scrub_identity(&self, known: &LocalReplica) -> Result<(), ReplicationError> {
        let id = fs::read(self.private(ID_FILE)).unwrap_or_default();
        let detail = match self.stored_state() {
            StoredState::Damaged => {
                self.save(known)?;
                "replica/state.json was missing or had a wrong checksum, and has been repaired"
            }
            StoredState::Checked(local) if local.id.as_bytes() != id => {
                "replica/id had changed, and has been repaired"
            }
            _ => return Ok(()),
        };
        self.repair_identity()?;
        self.disk.report_repaired(detail);
        Ok(())
    }

    pub(super) fn has_peers_marker(&self) -> bool {
        self.private(PEERS_MARKER).exists()
    }

    fn delete_checksums(&self) -> Result<(), ReplicationError> {
        let path = self.private(CHECKSUMS_FILE);
        let unmarked = unless_missing(fs::remove_file(self.private(PEERS_MARKER)));
        (unmarked.and_then(|_| ChecksumLog::delete(&path)))
            .map_err(ReplicationError::io("remove", &path))
    }

    fn stored_state(&self) -> StoredState {
        match unless_missing(fs::read(self.private(STATE_FILE))) {
            Ok(None) if self.has_peers_marker() => StoredState::Damaged,
            Ok(None) => StoredState::Missing,
            Ok(Some(bytes)) => parse_state(&bytes).unwrap_or(StoredState::Damaged),
            Err(_) => StoredState::Damaged,
        }
    }

    /// Leaves the group, and takes a new identity.
    pub(super) fn reset(&self) -> Result<LocalReplica, ReplicationError> {
        self.delete_checksums()?;
        self.renew_identity()
    }

    fn renew_identity(&self) -> Result<LocalReplica, ReplicationError> {
        for name in [STATE_FILE, ID_FILE] {
            let path = self.private(name);
            unless_missing(fs::remove_file(&path))
                .map_err(ReplicationError::io("remove", &path))?;
        }
        self.reload_checksums();
        self.initialize()
    }

    pub(super) fn load(&self) -> Result<LocalReplica, ReplicationError> {
        let with_id = |local| {
            let path = self.private(ID_FILE);
            let id = fs::read(&path).map_err(ReplicationError::io("read", &path))?;
            let id = String::from_utf8_lossy(&id).into_owned();
            Ok::<_, ReplicationError>(LocalReplica { id, ..local })
        };
        let mut local = match self.stored_state() {
            StoredState::Checked(local) => local,
            StoredState::Unchecked(local) => with_id(local)?,
            StoredState::Missing => with_id(LocalReplica::default())?,
            // The masters' record then decides, by the id.
            StoredState::Damaged => with_id(LocalReplica {
                has_peers: true,
                ..LocalReplica::default()
            })?,
        };
        local.has_data = match self.database_path() {
            Some(database) => {
                let found = unless_missing(fs::metadata(&database));
                let found = found.map_err(ReplicationError::io("read", &database))?;
                found.is_some_and(|metadata| metadata.len() > 0)
            }
            None => local.term > 0 || !self.scan(Path::new(""))?.is_empty(),
        };
        Ok(local)
    }

    pub(super) fn save(&self, local: &LocalReplica) -> Result<(), ReplicationError> {
        let path = self.private(STATE_FILE);
        let mut fields = serde_json::json!(local);
        fields[ID_FIELD] = local.id.as_str().into();
        fields[CHECKSUM_FIELD] = checksum_of(local).into();
        let saved = replace(&path, fields.to_string().as_bytes(), FileMode::Umask);
        let saved = saved.and_then(|()| {
            match (local.has_peers, self.has_peers_marker()) {
                (true, true) | (false, false) => return Ok(()),
                (true, false) => (self.rewrite_checksums())
                    .and_then(|()| fs::write(self.private(PEERS_MARKER), ""))?,
                (false, true) => drop(unless_missing(fs::remove_file(self.private(PEERS_MARKER)))?),
            }
            sync_directory(&self.private(""))
        });
        saved.map_err(ReplicationError::io("write", &path))
    }
}

/// `None` if the path, or a directory above it, does not exist.
pub(super) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

pub(super) fn remove_any(path: &Path) -> io::Result<()> {
    match unless_missing(fs::symlink_metadata(path))? {
        Some(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Some(_) => fs::remove_file(path),
        None => Ok(()),
    }
}
