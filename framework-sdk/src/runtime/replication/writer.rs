//! Applies a leader's changes to a follower's directory. It blocks.
//!
//! The directory is a valid state at every instant, also after a power failure:
//! - The initial differences go to a journal, which is applied only when it is complete and durable,
//!   and applied again after a crash.
//! - Later database writes are synced where the leader synced them, so the database recovers as
//!   the leader's would.
//! - A file is renamed into place when it is complete and durable.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use allotment_client::disk::{DiskFaultKind, DiskSpace};
use allotment_files::internal::sync_directory;
use allotment_proto::allot::replication_change::Change;
use allotment_proto::allot::{ReplicaEntry, ReplicaInstall, ReplicationBatch, ReplicationChange};
use bytes::Bytes;
use prost::Message as _;

use super::checked_file::{CheckedFile, open_private, read_hint};
use super::error::ReplicationError;
use super::local::{remove_any, unless_missing};
use super::position::Position;
use super::tree::{DataTree, TreeListing, block_digest, path_from_wire};

const PARTIAL_JOURNAL: &str = "journal.partial";
pub(super) const JOURNAL: &str = "journal";
/// The directory of the files that are not installed yet.
const UPLOADS: &str = "uploads";
/// Uploads leave this much space, because a master may share the disk.
const FREE_BYTES_MIN: u64 = 16 << 20;

#[derive(Debug)]
pub(super) struct ReplicaWriter {
    tree: DataTree,
    /// The database, or a stand-in. Its lock excludes a leader and other writers.
    database: File,
    /// The same file, once the inventory has read it.
    checked: Option<Arc<CheckedFile>>,
    /// The position at the last barrier.
    position: Position,
    /// Receives the changes until the first barrier.
    journal: Option<BufWriter<File>>,
    is_database_dirty: bool,
    dirty_directories: BTreeSet<PathBuf>,
}

impl Drop for ReplicaWriter {
    fn drop(&mut self) {
        self.checked.iter().for_each(|file| file.close());
    }
}

impl ReplicaWriter {
    /// Locks the directory and completes an interrupted journal. `None` if it is in use.
    pub(super) fn open(tree: &DataTree) -> Result<Option<Self>, ReplicationError> {
        let path = tree.main_file();
        let database = open_private(&path).map_err(ReplicationError::io("open", &path))?;
        match database.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => {
                return Err(ReplicationError::io("lock", &path)(error));
            }
        }
        let mut writer = Self {
            tree: tree.clone(),
            database,
            checked: None,
            position: Position::default(),
            journal: None,
            is_database_dirty: false,
            dirty_directories: BTreeSet::new(),
        };
        let uploads = tree.private(UPLOADS);
        let recovered = writer.recover_journal().and_then(|()| {
            remove_any(&uploads)?;
            fs::create_dir(&uploads)?;
            writer.journal = Some(BufWriter::new(File::create(tree.private(PARTIAL_JOURNAL))?));
            Ok(())
        });
        recovered.map_err(ReplicationError::io("write to", &tree.root))?;
        Ok(Some(writer))
    }

    /// Completes a journal that a crash has interrupted, or discards one that is damaged.
    fn recover_journal(&mut self) -> io::Result<()> {
        match self.replay_journal() {
            Err(error) if DiskFaultKind::of(&error).is_none() => {
                let detail = "the journal of an interrupted catch-up cannot be applied";
                self.tree.disk.report(DiskFaultKind::Damaged, detail);
                remove_any(&self.tree.private(JOURNAL))
            }
            result => result,
        }
    }

    pub(super) fn checked_file(&self) -> Option<&Arc<CheckedFile>> {
        self.checked.as_ref()
    }

    pub(super) const fn position(&self) -> Position {
        self.position
    }

    /// The files, and the digests of the database's blocks.
    pub(super) fn inventory(&mut self) -> Result<(TreeListing, Vec<Bytes>), ReplicationError> {
        let listing = self.tree.inventory()?;
        // The leader will not send these again, but an earlier process may have left them unsynced.
        let directories = listing.iter().filter(|(_, stamp)| stamp.len.is_none());
        let directories = directories.map(|(path, _)| self.tree.root.join(path));
        self.dirty_directories = directories.chain([self.tree.root.clone()]).collect();
        let (path, mut digests) = (self.tree.main_file(), Vec::new());
        let mut visit =
            |block: Option<&[u8]>| digests.push(block.map(block_digest).unwrap_or_default());
        let checked = CheckedFile::open(&path, &self.tree.disk, &mut visit);
        self.checked = Some(Arc::new(
            checked.map_err(ReplicationError::io("read", &path))?,
        ));
        Ok((listing, digests))
    }

    /// Applies a batch, and returns its last barrier, which is then durable.
    pub(super) fn apply(
        &mut self,
        batch: ReplicationBatch,
    ) -> Result<Option<u64>, ReplicationError> {
        let mut barrier = None;
        for change in batch.changes {
            if let Some(Change::Barrier(number)) = change.change {
                barrier = Some(number);
            }
            let received = self.receive(change).inspect_err(|_| self.discard_uploads());
            received.map_err(ReplicationError::io("write to", &self.tree.root))?;
        }
        Ok(barrier)
    }

    /// Frees the space of changes that will never be applied.
    fn discard_uploads(&mut self) {
        self.journal = None;
        let _next_time = remove_any(&self.tree.private(PARTIAL_JOURNAL));
        if !self.tree.private(JOURNAL).exists() {
            let _next_time = remove_any(&self.tree.private(UPLOADS));
        }
    }

    fn receive(&mut self, message: ReplicationChange) -> io::Result<()> {
        let Some(change) = &message.change else {
            return Err(io::Error::other(
                "the leader sent an unknown change; upgrade this replica",
            ));
        };
        match change {
            Change::Upload(part) => {
                if DiskSpace::of(&self.tree.root).lacks(FREE_BYTES_MIN) {
                    return Err(nix::errno::Errno::ENOSPC.into());
                }
                let file = open_private(&self.upload_path(part.upload()))?;
                return file.write_all_at(&part.data, part.offset);
            }
            Change::Barrier(_) => return self.make_durable(),
            Change::Install(ReplicaInstall {
                entry,
                upload: Some(upload),
            }) if entry.path.is_empty() => {
                return fs::remove_file(self.upload_path(*upload));
            }
            Change::Install(ReplicaInstall { entry, upload }) => {
                self.destination(&entry.path)?;
                upload.map_or(Ok(()), |upload| self.finish_upload(upload, entry))?;
            }
            Change::Remove(path) => drop(self.destination(path)?),
            Change::Write(_) | Change::Resize(_) => {}
        }
        if let Some(journal) = &mut self.journal {
            let bytes = message.encode_to_vec();
            journal.write_all(&(bytes.len() as u64).to_le_bytes())?;
            return journal.write_all(&bytes);
        }
        self.perform(change)?.map_or(Ok(()), fs::remove_file)
    }

    fn upload_path(&self, upload: u64) -> PathBuf {
        self.tree.private(UPLOADS).join(upload.to_string())
    }

    fn destination(&self, path: &[u8]) -> io::Result<PathBuf> {
        let path = path_from_wire(path);
        if !self.tree.contains(path) {
            let reason =
                format!("the leader sent the unexpected path {path:?}; upgrade this replica");
            return Err(io::Error::other(reason));
        }
        Ok(self.tree.root.join(path))
    }

    fn finish_upload(&self, upload: u64, entry: &ReplicaEntry) -> io::Result<()> {
        let file = File::open(self.upload_path(upload))?;
        file.set_permissions(Permissions::from_mode(entry.mode & 0o777))?;
        file.set_modified(UNIX_EPOCH + Duration::from_nanos(entry.modified()))?;
        file.sync_all()
    }

    /// Changes the directory. Returns the upload that was installed, which a journal needs until
    /// it is deleted.
    fn perform(&mut self, change: &Change) -> io::Result<Option<PathBuf>> {
        match change {
            Change::Write(write) => {
                self.is_database_dirty = true;
                match &self.checked {
                    Some(file) => file.write(write.offset, &write.data)?,
                    None => self.database.write_all_at(&write.data, write.offset)?,
                }
            }
            Change::Resize(len) => {
                self.is_database_dirty = true;
                match &self.checked {
                    Some(file) => file.set_len(*len)?,
                    None => self.database.set_len(*len)?,
                }
            }
            Change::Remove(relative) => {
                let path = self.destination(relative)?;
                self.tree.remove(path_from_wire(relative))?;
                self.dirty_directories
                    .extend(path.parent().map(Path::to_owned));
            }
            Change::Install(ReplicaInstall {
                entry,
                upload: None,
            }) => {
                let path = self.destination(&entry.path)?;
                self.create_directory(&path)?;
                fs::set_permissions(&path, Permissions::from_mode(entry.mode & 0o777 | 0o700))?;
            }
            Change::Install(ReplicaInstall {
                entry,
                upload: Some(upload),
            }) => {
                let (path, upload) = (self.destination(&entry.path)?, self.upload_path(*upload));
                let parent = path.parent().unwrap_or(&path).to_owned();
                self.create_directory(&parent)?;
                if fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.is_dir()) {
                    remove_any(&path)?;
                }
                let link = self.tree.private(UPLOADS).join("link");
                remove_any(&link)?;
                fs::hard_link(&upload, &link)?;
                self.tree.install(&link, path_from_wire(&entry.path))?;
                self.dirty_directories.insert(parent);
                return Ok(Some(upload));
            }
            Change::Upload(_) | Change::Barrier(_) => {}
        }
        Ok(None)
    }

    /// Creates a directory and its parents, in place of whatever else has their names.
    fn create_directory(&mut self, path: &Path) -> io::Result<()> {
        let Some(parent) = path.parent().filter(|_| path != self.tree.root) else {
            return Ok(());
        };
        self.create_directory(parent)?;
        if !fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir()) {
            remove_any(path)?;
            DirBuilder::new().mode(0o700).create(path)?;
            self.dirty_directories.insert(parent.to_owned());
        }
        Ok(())
    }

    fn make_durable(&mut self) -> io::Result<()> {
        if let Some(journal) = self.journal.take() {
            journal.into_inner()?.sync_all()?;
            sync_directory(&self.tree.private(UPLOADS))?;
            fs::rename(
                self.tree.private(PARTIAL_JOURNAL),
                self.tree.private(JOURNAL),
            )?;
            sync_directory(&self.tree.private(""))?;
            return self.replay_journal();
        }
        if std::mem::take(&mut self.is_database_dirty) {
            match &self.checked {
                Some(file) => file.sync()?,
                None => self.database.sync_data()?,
            }
            self.position = read_hint(&self.database);
        }
        if self.dirty_directories.is_empty() {
            return Ok(());
        }
        for directory in std::mem::take(&mut self.dirty_directories) {
            unless_missing(sync_directory(&directory))?;
        }
        self.tree.sync_checksums()
    }

    /// Applies the complete journal, if there is one, and deletes it.
    fn replay_journal(&mut self) -> io::Result<()> {
        let path = self.tree.private(JOURNAL);
        let Some(file) = unless_missing(File::open(&path))? else {
            return Ok(());
        };
        let (mut journal, mut installed) = (BufReader::new(file), Vec::new());
        while !journal.fill_buf()?.is_empty() {
            let (mut len, mut bytes) = ([0; 8], Vec::new());
            journal.read_exact(&mut len)?;
            (&mut journal)
                .take(u64::from_le_bytes(len))
                .read_to_end(&mut bytes)?;
            if let Some(change) = ReplicationChange::decode(Bytes::from(bytes))?.change {
                installed.extend(self.perform(&change)?);
            }
        }
        self.is_database_dirty = true;
        self.dirty_directories.insert(self.tree.root.clone());
        self.make_durable()?;
        fs::remove_file(&path)?;
        sync_directory(&self.tree.private(""))?;
        installed.into_iter().try_for_each(fs::remove_file)
    }
}

impl DataTree {
    /// Completes a journal that a crash has interrupted. Returns false if the directory is in use.
    pub(super) fn complete_journal(&self) -> Result<bool, ReplicationError> {
        Ok(!self.private(JOURNAL).exists() || ReplicaWriter::open(self)?.is_some())
    }

    /// The position that this copy claims.
    pub(super) fn hint(&self) -> Position {
        File::open(self.main_file()).map_or_else(|_| Position::default(), |file| read_hint(&file))
    }
}
