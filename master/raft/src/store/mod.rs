//! The log and its snapshots on disk.
//!
//! `snapshot-N` holds the state up to entry N, and `log-N` the hard state and the entries that
//! follow. Writes that wait together become one block and one sync (group commit). A new snapshot
//! starts a new pair of files, and the old pair is removed once the new one is durable. So after a
//! crash the pair with the greatest number is the valid one, and only the last block of its log may
//! be torn.
//!
//! This is a custom format rather than redb: 64 writes in flight cost one append and one sync here,
//! and a simulator can tear a file of blocks. `master/benches/registry.rs` compares the two.

mod block;
mod directory;

use std::io;

use allotment_files::internal::is_draft;
use allotment_proto::allot;
use prost::Message as _;
use raft::eraftpb::{Entry, HardState, Snapshot};

use crate::member::RaftWrite;
use crate::wire;

pub use directory::{DiskDirectory, MemoryDirectory, StoreDirectory};

const SNAPSHOT_MAGIC: &[u8; 8] = b"aSnap\0\0\x01";
const SNAPSHOT_HEADER_LEN: usize = 12;

/// Why bytes are not a valid snapshot or backup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotDecodeError {
    #[error("invalid snapshot header")]
    Header,
    #[error("checksum mismatch")]
    Checksum,
    #[error(transparent)]
    Encoding(#[from] prost::DecodeError),
    #[error(transparent)]
    Content(#[from] wire::RaftWireError),
}

/// The reason why the store cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RaftStoreError {
    /// Reading or writing failed.
    #[error("cannot {action} the log file {file}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file's name.
        file: String,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
    /// The bytes differ from those written, so it is unsafe to serve from them.
    #[error(
        "{file} is damaged at byte {offset}: {reason}; if other masters are running, move the data \
         directory aside and rejoin the cluster, otherwise restore a backup"
    )]
    Damaged {
        /// The file's name.
        file: String,
        /// The byte offset of the damage.
        offset: usize,
        /// A description of the damage.
        reason: String,
    },
}

fn io_error<'a>(
    action: &'static str,
    file: &'a str,
) -> impl FnOnce(io::Error) -> RaftStoreError + 'a {
    move |source| RaftStoreError::Io {
        action,
        file: file.to_owned(),
        source,
    }
}

/// The state that a store recovered from disk.
#[derive(Debug, Clone, Default)]
pub struct RecoveredRaftState {
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) hard_state: HardState,
    pub(crate) entries: Vec<Entry>,
}

impl RecoveredRaftState {
    /// Treats every entry as committed, for a member that is the only one left of its group.
    pub fn commit_all(&mut self) {
        let last = self.entries.last().map_or(0, |entry| entry.index);
        self.hard_state.commit = self.hard_state.commit.max(last);
    }
}

/// What a store had made durable at one time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreExtent {
    log: String,
    n_blocks: u64,
}

impl StoreExtent {
    /// The file that holds it, beside the log. It needs no sync, because an older extent is true too.
    pub const FILE: &'static str = "extent";

    /// The contents of [`Self::FILE`]. Their length is constant.
    pub fn encode(&self) -> String {
        let fields = format!("{} {:016x}", self.log, self.n_blocks);
        format!("{fields} {:08x}\n", crc32fast::hash(fields.as_bytes()))
    }

    /// `None` if the file is missing or invalid.
    pub fn read(directory: &mut dyn StoreDirectory) -> Option<Self> {
        let text = String::from_utf8(directory.read(Self::FILE).ok()?).ok()?;
        let mut fields = text.split(' ');
        let extent = Self {
            log: fields.next()?.to_owned(),
            n_blocks: u64::from_str_radix(fields.next()?, 16).ok()?,
        };
        (extent.encode() == text).then_some(extent)
    }

    /// Reads all of it, while the store may append. Without it, damage to the last blocks would pass
    /// for a torn write. Returns the bytes read, which are none if a later snapshot has replaced it.
    ///
    /// # Errors
    /// It is damaged or unreadable.
    pub fn verify(&self, directory: &mut dyn StoreDirectory) -> Result<usize, RaftStoreError> {
        let names = directory.list().map_err(io_error("list", "directory"))?;
        let newest = names.iter().filter_map(|name| index_of(name, "log-")).max();
        if newest > index_of(&self.log, "log-") {
            return Ok(0);
        }
        let damaged = |offset, reason| RaftStoreError::Damaged {
            file: self.log.clone(),
            offset,
            reason,
        };
        let bytes = directory
            .read(&self.log)
            .map_err(io_error("read", &self.log))?;
        let scanned = block::scan(&bytes.into());
        let (blocks, end) = scanned.map_err(|it| damaged(it.offset, it.reason))?;
        if (blocks.len() as u64) < self.n_blocks {
            return Err(damaged(
                end,
                "a block that was synced is missing".to_owned(),
            ));
        }
        let base = index_of(&self.log, "log-").filter(|base| *base > 0);
        let snapshot = base
            .map(|base| read_snapshot(directory, base))
            .transpose()?;
        Ok(end + snapshot.map_or(0, |it| it.data.len()))
    }
}

/// An open store.
#[derive(Debug)]
pub struct RaftStore {
    directory: Box<dyn StoreDirectory>,
    /// The name of the current log file.
    log: String,
    blocks: u64,
    buffer: Vec<u8>,
}

fn log_name(index: u64) -> String {
    format!("log-{index:016x}")
}

fn snapshot_name(index: u64) -> String {
    format!("snapshot-{index:016x}")
}

fn index_of(name: &str, kind: &str) -> Option<u64> {
    let digits = name.strip_prefix(kind)?;
    u64::from_str_radix(digits, 16).ok()
}

impl RaftStore {
    /// Opens and reads the store in `directory`. Returns `None` if there is no store yet.
    ///
    /// # Errors
    /// [`RaftStoreError`]. Nothing was changed in that case.
    pub fn open(
        mut directory: Box<dyn StoreDirectory>,
    ) -> Result<Option<(Self, RecoveredRaftState)>, RaftStoreError> {
        let names = directory.list().map_err(io_error("list", "directory"))?;
        let newest = names.iter().filter_map(|name| index_of(name, "log-")).max();
        let Some(base) = newest else {
            return Ok(None);
        };
        let name = log_name(base);
        let bytes = directory.read(&name).map_err(io_error("read", &name))?;
        let len = bytes.len();
        let (blocks, end) =
            block::scan(&bytes.into()).map_err(|damage| RaftStoreError::Damaged {
                file: name.clone(),
                offset: damage.offset,
                reason: damage.reason,
            })?;
        let n_blocks = u64::try_from(blocks.len()).unwrap_or(u64::MAX);
        let snapshot = match base {
            0 => None,
            base => Some(read_snapshot(&mut *directory, base)?),
        };
        let recovered = recover(&name, base, snapshot, blocks)?;
        if end < len {
            directory
                .truncate(&name, end)
                .map_err(io_error("truncate the incomplete end of", &name))?;
        }
        let mut store = Self {
            directory,
            log: name,
            blocks: n_blocks,
            buffer: Vec::new(),
        };
        store.remove_obsolete_files(&names)?;
        Ok(Some((store, recovered)))
    }

    /// Creates a store. `first` is the state of a group's first member. A joining member starts
    /// without one and receives a snapshot.
    ///
    /// # Errors
    /// [`RaftStoreError::Io`].
    pub fn create(
        directory: Box<dyn StoreDirectory>,
        first: Option<InitialRaftState>,
    ) -> Result<(Self, RecoveredRaftState), RaftStoreError> {
        let mut store = Self {
            directory,
            log: String::new(),
            blocks: 0,
            buffer: Vec::new(),
        };
        let mut recovered = RecoveredRaftState::default();
        match first {
            Some(InitialRaftState(snapshot)) => {
                recovered.hard_state = HardState {
                    term: snapshot.get_metadata().term,
                    commit: snapshot.get_metadata().index,
                    ..HardState::default()
                };
                store.start_log(Some(&snapshot), &recovered.hard_state, &[])?;
                recovered.snapshot = Some(snapshot);
            }
            None => store.start_log(None, &recovered.hard_state, &[])?,
        }
        Ok((store, recovered))
    }

    /// Makes all of `writes` durable, in order, and blocks until they are synced.
    ///
    /// After an error the store must not be used again: only the next start can determine what is
    /// on the disk.
    ///
    /// # Errors
    /// [`RaftStoreError::Io`].
    pub fn write(&mut self, writes: &[RaftWrite]) -> Result<(), RaftStoreError> {
        let mut block = allot::RaftBlock::default();
        let mut any = false;
        for write in writes {
            if let Some(state) = &write.hard_state {
                block.hard_state = Some(wire::hard_state_to_wire(state));
                any = true;
            }
            any |= !write.entries.is_empty();
            block
                .entries
                .extend(write.entries.iter().map(wire::entry_to_wire));
            if let Some((snapshot, state, after)) = &write.snapshot {
                // The new log holds everything that the block would.
                block = allot::RaftBlock::default();
                any = false;
                self.start_log(Some(snapshot), state, after)?;
            }
        }
        if !any {
            return Ok(());
        }
        self.buffer.clear();
        block::encode(&mut self.buffer, self.blocks, &block);
        let name = self.log.as_str();
        self.directory
            .append(name, &self.buffer)
            .map_err(io_error("append to", name))?;
        self.directory.sync(name).map_err(io_error("sync", name))?;
        self.blocks += 1;
        if self.buffer.capacity() > 4 * 1024 * 1024 {
            self.buffer = Vec::new();
        }
        Ok(())
    }

    /// What is durable now.
    pub fn extent(&self) -> StoreExtent {
        StoreExtent {
            log: self.log.clone(),
            n_blocks: self.blocks,
        }
    }

    fn start_log(
        &mut self,
        snapshot: Option<&Snapshot>,
        state: &HardState,
        after: &[Entry],
    ) -> Result<(), RaftStoreError> {
        let base = snapshot.map_or(0, |snapshot| snapshot.get_metadata().index);
        if let Some(snapshot) = snapshot {
            let name = snapshot_name(base);
            let bytes = encode_snapshot(snapshot);
            self.directory
                .create(&name, &bytes)
                .map_err(io_error("write", &name))?;
        }
        let block = allot::RaftBlock {
            hard_state: Some(wire::hard_state_to_wire(state)),
            entries: after.iter().map(wire::entry_to_wire).collect(),
            base_index: Some(base),
        };
        let mut bytes = Vec::new();
        block::encode(&mut bytes, 0, &block);
        let name = log_name(base);
        self.directory
            .create(&name, &bytes)
            .map_err(io_error("write", &name))?;
        self.log = name;
        self.blocks = 1;
        let names = self
            .directory
            .list()
            .map_err(io_error("list", "directory"))?;
        self.remove_obsolete_files(&names)
    }

    /// Removes the files that the current log does not need.
    fn remove_obsolete_files(&mut self, names: &[String]) -> Result<(), RaftStoreError> {
        let base = index_of(&self.log, "log-").unwrap_or_default();
        for name in names {
            let index = index_of(name, "log-").or_else(|| index_of(name, "snapshot-"));
            // The drafts of release 0.3.0 and earlier end in `.new`.
            let unfinished = is_draft(name) || name.ends_with(".new");
            if unfinished || index.is_some_and(|index| index != base) {
                self.directory
                    .remove(name)
                    .map_err(io_error("remove", name))?;
            }
        }
        Ok(())
    }
}

/// The initial state of a group.
#[derive(Debug, Clone)]
pub struct InitialRaftState(pub(crate) Snapshot);

fn recover(
    name: &str,
    base: u64,
    snapshot: Option<Snapshot>,
    blocks: Vec<allot::RaftBlock>,
) -> Result<RecoveredRaftState, RaftStoreError> {
    let damaged = |reason: String| RaftStoreError::Damaged {
        file: name.to_owned(),
        offset: 0,
        reason,
    };
    if blocks.first().and_then(|block| block.base_index) != Some(base) {
        return Err(damaged(
            "its first block belongs to another file".to_owned(),
        ));
    }
    let mut recovered = RecoveredRaftState {
        snapshot,
        ..RecoveredRaftState::default()
    };
    for block in blocks {
        if let Some(state) = block.hard_state {
            recovered.hard_state = wire::hard_state_from_wire(state);
        }
        for entry in block.entries {
            let entry = wire::entry_from_wire(entry).map_err(|e| damaged(e.to_string()))?;
            let position = entry.index.checked_sub(base + 1);
            let position = position.and_then(|position| usize::try_from(position).ok());
            match position {
                Some(position) if position <= recovered.entries.len() => {
                    recovered.entries.truncate(position);
                    recovered.entries.push(entry);
                }
                _ => {
                    let last = base + u64::try_from(recovered.entries.len()).unwrap_or(u64::MAX);
                    let index = entry.index;
                    return Err(damaged(format!("entry {index} follows entry {last}")));
                }
            }
        }
    }
    Ok(recovered)
}

/// Encodes a snapshot file: magic, checksum, message. Backups have the same format.
pub(crate) fn encode_snapshot(snapshot: &Snapshot) -> Vec<u8> {
    let body = wire::snapshot_to_wire(snapshot);
    let mut bytes = Vec::with_capacity(SNAPSHOT_HEADER_LEN + body.encoded_len());
    bytes.extend_from_slice(SNAPSHOT_MAGIC);
    bytes.extend_from_slice(&[0; 4]);
    // Encoding fails only for lack of space, and a `Vec` grows as needed.
    let _ = body.encode(&mut bytes);
    let sum = crc32fast::hash(bytes.get(SNAPSHOT_HEADER_LEN..).unwrap_or_default());
    if let Some(header_fields) = bytes.get_mut(8..SNAPSHOT_HEADER_LEN) {
        header_fields.copy_from_slice(&sum.to_le_bytes());
    }
    bytes
}

/// Decodes the output of [`encode_snapshot`].
///
/// # Errors
/// A description of the defect in the bytes.
pub(crate) fn decode_snapshot(bytes: Vec<u8>) -> Result<Snapshot, SnapshotDecodeError> {
    let bytes = bytes::Bytes::from(bytes);
    if bytes.get(..8) != Some(SNAPSHOT_MAGIC) {
        return Err(SnapshotDecodeError::Header);
    }
    let sum = bytes.get(8..SNAPSHOT_HEADER_LEN).unwrap_or_default();
    let body = bytes.get(SNAPSHOT_HEADER_LEN..).unwrap_or_default();
    if crc32fast::hash(body).to_le_bytes() != *sum {
        return Err(SnapshotDecodeError::Checksum);
    }
    let body = bytes.slice(SNAPSHOT_HEADER_LEN.min(bytes.len())..);
    let snapshot = allot::RaftSnapshot::decode(body)?;
    Ok(wire::snapshot_from_wire(snapshot)?)
}

fn read_snapshot(
    directory: &mut dyn StoreDirectory,
    base: u64,
) -> Result<Snapshot, RaftStoreError> {
    let name = snapshot_name(base);
    let damaged = |reason| RaftStoreError::Damaged {
        file: name.clone(),
        offset: 0,
        reason,
    };
    let bytes = directory.read(&name).map_err(io_error("read", &name))?;
    let snapshot = decode_snapshot(bytes).map_err(|error| damaged(error.to_string()))?;
    let index = snapshot.get_metadata().index;
    if index != base {
        return Err(damaged(format!(
            "it contains the state up to entry {index}"
        )));
    }
    Ok(snapshot)
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    DiskDirectory as DiskFolder, InitialRaftState as First, MemoryDirectory as MemoryFolder,
    RaftStore as Store, RaftStoreError as StoreError, RecoveredRaftState as Recovered,
    StoreDirectory as Folder,
};
