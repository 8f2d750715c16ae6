//! The durable queue: one redb database in the data directory, with one transaction per turn of the
//! event loop.
//!
//! Event-log text is persisted here, together with the log file's length, before it is appended to
//! the file. After a crash, each text is checked at its offset and appended only if it is missing
//! or torn. The database and the log therefore never disagree on whether a job is complete. Text
//! that cannot be written, because the disk is full or the directory is unavailable, stays here
//! until the write succeeds.
//!
//! - `load`: recovers the queue, if this version supports its format.
//! - `logs`: event log files. `remote_logs`: those on other machines. `backlog`: their unsent text.
//! - `reader`: history queries. `lookup`: those of Slurm's commands.

pub(crate) mod backlog;
mod load;
pub(crate) mod logs;
mod lookup;
mod outbox;
mod reader;
mod remote_logs;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{File, OpenOptions, Permissions, TryLockError};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allotment_files::internal::{FileMode, create_once, replace};
use allotment_framework_sdk::runtime::replication::{DatabaseCommitter, ReplicatedDirectory};
use redb::{
    Database, Durability, ReadableTable as _, ReadableTableMetadata as _, TableDefinition,
    WriteTransaction,
};

use crate::internal::core::event_log::TEXT_MAX;
use crate::internal::core::job::JobKey;
use crate::internal::core::record::{QueueRecord, StoredQueue};
use crate::old_form::OldForm;
use load::{ACCOUNT_PREFIX, FACTORY_PREFIX, FORMAT, FORMAT_KEY, FORMAT_PLAIN, SCHEDULE_PREFIX};
use logs::{EventLogFiles, OutboxText};

pub use reader::{HistoryJob, HistoryReader};

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const CLUSTERS: TableDefinition<'_, u32, &[u8]> = TableDefinition::new("clusters");
/// Clusters with unfinished jobs.
const LIVE: TableDefinition<'_, u32, ()> = TableDefinition::new("live");
const JOBS: TableDefinition<'_, (u32, u32), &[u8]> = TableDefinition::new("jobs");
const HISTORY: TableDefinition<'_, (u32, u32), &[u8]> = TableDefinition::new("history");
/// The history in order of completion.
const ORDER: TableDefinition<'_, u64, (u32, u32)> = TableDefinition::new("order");
/// The finished jobs that are left in the queue. They stay in `HISTORY` when they are pruned from
/// `ORDER`.
const LEFT_IN_QUEUE: TableDefinition<'_, u64, (u32, u32)> = TableDefinition::new("left");
/// The unsuccessful jobs that other jobs depend on. It exists once there is one.
const FAILURES: TableDefinition<'_, (u32, u32), ()> = TableDefinition::new("failures");
/// Event-log text that may not be in its file yet.
const OUTBOX: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("outbox");

pub(crate) const DATABASE_FILE: &str = "queue.redb";
/// The file that holds the id of the Allotment cluster.
const CLUSTER_ID_FILE: &str = "cluster";
const FRAMEWORK: &str = "framework";
const NEXT_CLUSTER: &str = "next_cluster";
/// No later entry of the history has a lower sequence number. It exists once an entry was deleted.
const NEXT_SEQUENCE: &str = "next_sequence";
/// The data directory of the process that wrote the outbox. Each replica has its own.
const DIRECTORY: &str = "directory";

/// The size of redb's cache. It can be small because the queue itself is held in memory.
const CACHE_BYTES: usize = 8 * 1024 * 1024;
/// The amount of log text after which the log files are synced and the text is removed from the
/// outbox.
const OUTBOX_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The data directory cannot be used, or a write failed.
#[derive(Debug, thiserror::Error)]
pub enum QueueStoreError {
    /// Another process holds the directory's lock.
    #[error("{} is in use by another process; stop it or choose another directory", .0.display())]
    InUse(PathBuf),
    /// A file system operation failed.
    #[error("{action} {}: {source}", path.display())]
    Io {
        /// The failed operation, such as "cannot open".
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A database operation failed.
    #[error("{action}: {source}")]
    Database {
        /// The failed operation.
        action: &'static str,
        /// The underlying error.
        source: Box<redb::Error>,
    },
    /// A later version wrote the queue in a format that this version does not support.
    #[error(
        "the queue has format {found}, and this version of Allotment reads up to format \
         {FORMAT}; start the version that wrote it or a later one, or choose another directory"
    )]
    NewerFormat {
        /// The stored format version.
        found: u32,
    },
    /// A record cannot be decoded.
    #[error(
        "the database contains a {kind} that cannot be read ({source}); restore it from a backup"
    )]
    Corrupt {
        /// The kind of record.
        kind: &'static str,
        /// The decoding error.
        source: prost::DecodeError,
    },
}

impl QueueStoreError {
    /// Whether another process has the database open, which may be temporary.
    pub fn is_in_use(&self) -> bool {
        match self {
            Self::InUse(_) => true,
            Self::Database { source, .. } => matches!(**source, redb::Error::DatabaseAlreadyOpen),
            Self::Io { .. } | Self::NewerFormat { .. } | Self::Corrupt { .. } => false,
        }
    }
}

fn database_error<E: Into<redb::Error>>(action: &'static str) -> impl FnOnce(E) -> QueueStoreError {
    move |error| QueueStoreError::Database {
        action,
        source: Box::new(error.into()),
    }
}

const WRITE: &str = "cannot write to the queue's database";
const READ: &str = "cannot read the queue's database";

/// The write side of the queue's database. There is one per process.
#[derive(Debug)]
pub struct QueueStore {
    db: Arc<Database>,
    committer: DatabaseCommitter,
    history_max: u64,
    history_len: u64,
    live: BTreeSet<u32>,
    logs: EventLogFiles,
    /// The absolute path of the spool, with a final slash.
    spool: String,
    next_text: u64,
    /// The outbox entries that were written to their files but not yet synced, by file.
    unsynced: BTreeMap<String, Vec<u64>>,
    unsynced_bytes: usize,
    /// The paths of those files.
    unsynced_paths: BTreeSet<PathBuf>,
    /// The outbox entries that are not yet written, by file and in order.
    unwritten: BTreeMap<String, VecDeque<u64>>,
    remote: remote_logs::RemoteLogs,
    /// Held for as long as the process uses the directory.
    _lock: File,
}

impl QueueStore {
    /// Returns the name of the queue in `directory`, which identifies it in leader election.
    /// Creates the name and the directory if they are missing.
    ///
    /// # Errors
    /// [`QueueStoreError::Io`].
    pub fn name(directory: &Path) -> Result<String, QueueStoreError> {
        let io = |action, path: &Path| {
            let path = path.to_owned();
            move |source| QueueStoreError::Io {
                action,
                path,
                source,
            }
        };
        std::fs::create_dir_all(directory).map_err(io("cannot create", directory))?;
        let path = directory.join("name");
        if !path.exists() {
            let name = uuid::Uuid::new_v4().to_string();
            create_once(&path, name.as_bytes(), FileMode::Umask)
                .map_err(io("cannot write", &path))?;
        }
        let name = std::fs::read_to_string(&path).map_err(io("cannot read", &path))?;
        Ok(name.trim().to_owned())
    }

    /// The id of the Allotment cluster that the queue in `directory` belongs to, if known. It is
    /// stored outside the database because standbys need it too.
    pub fn cluster(directory: &Path) -> Option<String> {
        let text = std::fs::read_to_string(directory.join(CLUSTER_ID_FILE)).ok()?;
        Some(text.trim().to_owned()).filter(|id| !id.is_empty())
    }

    /// Persists the id of the Allotment cluster that the queue in `directory` belongs to.
    ///
    /// # Errors
    /// [`QueueStoreError::Io`].
    pub fn persist_cluster_id(directory: &Path, cluster: &str) -> Result<(), QueueStoreError> {
        if Self::cluster(directory).as_deref() == Some(cluster) {
            return Ok(());
        }
        let file = directory.join(CLUSTER_ID_FILE);
        let written = replace(&file, cluster.as_bytes(), FileMode::Umask);
        written.map_err(|source| QueueStoreError::Io {
            action: "cannot write",
            path: file,
            source,
        })
    }

    /// Opens the database in `directory`, writes pending event-log text and loads the queue.
    ///
    /// # Errors
    /// [`QueueStoreError`]: the database is in use, not writable, corrupt, or from a later version.
    pub fn open(
        directory: &Path,
        history_max: u64,
    ) -> Result<(Self, StoredQueue), QueueStoreError> {
        Self::open_with(directory, history_max, || {
            let database = Database::builder()
                .set_cache_size(CACHE_BYTES)
                .create(directory.join(DATABASE_FILE))?;
            Ok((database, DatabaseCommitter::default()))
        })
    }

    /// As [`Self::open`], for the leader of a directory whose commits wait for its replicas.
    pub(crate) fn open_replicated(
        directory: &ReplicatedDirectory,
        history_max: u64,
    ) -> Result<(Self, StoredQueue), QueueStoreError> {
        Self::open_with(directory.root(), history_max, || {
            directory.open_database(CACHE_BYTES)
        })
    }

    fn open_with(
        directory: &Path,
        history_max: u64,
        open_database: impl FnOnce() -> Result<(Database, DatabaseCommitter), redb::DatabaseError>,
    ) -> Result<(Self, StoredQueue), QueueStoreError> {
        let io = |action, path: &Path| {
            let path = path.to_owned();
            move |source| QueueStoreError::Io {
                action,
                path,
                source,
            }
        };
        std::fs::create_dir_all(directory).map_err(io("cannot create", directory))?;
        let path = directory.join("lock");
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(io("cannot open", &path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(QueueStoreError::InUse(directory.to_owned()));
            }
            Err(TryLockError::Error(source)) => return Err(io("cannot lock", &path)(source)),
        }
        let (db, committer) =
            open_database().map_err(database_error("cannot open the queue's database"))?;
        // The database holds every user's environment variables. Errors are ignored: a file system
        // without permissions has no other users.
        let path = directory.join(DATABASE_FILE);
        let _ = std::fs::metadata(&path).and_then(|found| {
            std::fs::set_permissions(
                &path,
                Permissions::from_mode(found.permissions().mode() & 0o770),
            )
        });
        let mut store = Self {
            db: Arc::new(db),
            committer,
            unsynced_paths: BTreeSet::new(),
            history_max,
            history_len: 0,
            live: BTreeSet::new(),
            logs: EventLogFiles::default(),
            spool: String::new(),
            next_text: 0,
            unsynced: BTreeMap::new(),
            unsynced_bytes: 0,
            unwritten: BTreeMap::new(),
            remote: remote_logs::RemoteLogs::default(),
            _lock: lock,
        };
        store.check_format()?;
        store.create_tables()?;
        store
            .relocate_outbox(directory)
            .map_err(database_error(WRITE))?;
        store.recover_logs()?;
        let durable = store.load()?;
        Ok((store, durable))
    }

    /// Returns a handle for history queries.
    pub fn reader(&self) -> HistoryReader {
        HistoryReader {
            db: Arc::clone(&self.db),
            cached_cluster: Arc::default(),
        }
    }

    /// Persists `records` atomically and appends their event-log text.
    ///
    /// # Errors
    /// [`QueueStoreError`]. None of the records takes effect in that case.
    pub fn commit(&mut self, records: Vec<QueueRecord>) -> Result<(), QueueStoreError> {
        let mut texts: BTreeMap<String, Vec<OutboxText>> = BTreeMap::new();
        let mut txn = self.db.begin_write().map_err(database_error(WRITE))?;
        // One fsync per turn. All replies and messages are sent after it.
        txn.set_durability(Durability::Immediate)
            .map_err(database_error(WRITE))?;
        let mut ended = Vec::new();
        let written: Result<(), redb::Error> = (|| {
            let mut meta = txn.open_table(META)?;
            let mut clusters = txn.open_table(CLUSTERS)?;
            let mut live = txn.open_table(LIVE)?;
            let mut jobs = txn.open_table(JOBS)?;
            let mut history = txn.open_table(HISTORY)?;
            let mut order = txn.open_table(ORDER)?;
            let format = records.iter().map(load::format_of).max();
            let format = format.unwrap_or(FORMAT_PLAIN).to_be_bytes();
            if (meta.get(FORMAT_KEY)?)
                .is_none_or(|stored_format| *stored_format.value() < format[..])
            {
                meta.insert(FORMAT_KEY, format.as_slice())?;
            }
            for record in records {
                match record {
                    QueueRecord::NextCluster(next) => {
                        meta.insert(NEXT_CLUSTER, next.to_be_bytes().as_slice())?;
                    }
                    QueueRecord::Framework(Some(id)) => {
                        meta.insert(FRAMEWORK, id.as_str().as_bytes())?;
                    }
                    QueueRecord::Framework(None) => {
                        meta.remove(FRAMEWORK)?;
                    }
                    QueueRecord::Cluster(id, mut stored) => {
                        clusters.insert(id, encode(&mut *stored).as_slice())?;
                        live.insert(id, ())?;
                        self.live.insert(id);
                    }
                    QueueRecord::Factory(id, mut stored) => {
                        let key = format!("{FACTORY_PREFIX}{id}");
                        meta.insert(key.as_str(), encode(&mut *stored).as_slice())?;
                    }
                    QueueRecord::Job(key, mut stored) => {
                        jobs.insert(pair(key), encode(&mut *stored).as_slice())?;
                    }
                    QueueRecord::Ended(key, mut stored) => {
                        jobs.remove(pair(key))?;
                        history.insert(pair(key), encode(&mut *stored).as_slice())?;
                        let is_new = order.insert(stored.sequence, pair(key))?.is_none();
                        self.history_len += u64::from(is_new);
                        if stored.left {
                            txn.open_table(LEFT_IN_QUEUE)?
                                .insert(stored.sequence, pair(key))?;
                        }
                    }
                    QueueRecord::Dismissed(key, sequence) => {
                        let was_left = txn.open_table(LEFT_IN_QUEUE)?.remove(sequence)?.is_some();
                        if jobs.get(pair(key))?.is_some() {
                            // Readers continue after the last sequence number that they have seen.
                            let last = order.last()?.map(|(last, _)| last.value());
                            let next = load::next_sequence(&meta, last)?;
                            meta.insert(NEXT_SEQUENCE, next.to_be_bytes().as_slice())?;
                            history.remove(pair(key))?;
                            self.history_len -= u64::from(order.remove(sequence)?.is_some());
                        } else if was_left && order.insert(sequence, pair(key))?.is_none() {
                            // A job that is too old for the history is pruned next.
                            self.history_len += 1;
                        }
                    }
                    QueueRecord::ClusterEnded(id) => {
                        live.remove(id)?;
                        meta.remove(format!("{FACTORY_PREFIX}{id}").as_str())?;
                        ended.push(id);
                    }
                    QueueRecord::Failure(key) => {
                        txn.open_table(FAILURES)?.insert(pair(key), ())?;
                    }
                    QueueRecord::FailureForgotten(key) => {
                        txn.open_table(FAILURES)?.remove(pair(key))?;
                    }
                    QueueRecord::Account(name, mut stored) => {
                        let key = format!("{ACCOUNT_PREFIX}{name}");
                        meta.insert(key.as_str(), encode(&mut *stored).as_slice())?;
                    }
                    QueueRecord::Schedule(name, stored) => {
                        let key = format!("{SCHEDULE_PREFIX}{name}");
                        match stored {
                            Some(mut stored) => {
                                meta.insert(&*key, encode(&mut *stored).as_slice())?
                            }
                            None => meta.remove(&*key)?,
                        };
                    }
                    QueueRecord::Log {
                        path,
                        text,
                        user,
                        machine,
                    } => {
                        let machine = machine.as_deref();
                        let key = logs::log_key(&path, user.as_ref(), machine);
                        let rows = texts.entry(key).or_default();
                        let can_join = |last: &&mut OutboxText| {
                            last.text.len() < TEXT_MAX && last.machine.as_ref() == machine
                        };
                        match rows.last_mut().filter(can_join) {
                            Some(last) => last.text.push_str(&text),
                            None => rows.push(OutboxText {
                                path,
                                user,
                                text,
                                offset: 0,
                                machine: machine.cloned(),
                            }),
                        }
                    }
                }
            }
            Ok(())
        })();
        written.map_err(database_error(WRITE))?;
        for id in ended {
            self.live.remove(&id);
        }
        self.prune(&txn).map_err(database_error(WRITE))?;
        let synced = self.sync_logs_if_due(&txn).map_err(database_error(WRITE))?;
        let texts = self
            .put_outbox(&txn, texts)
            .map_err(database_error(WRITE))?;
        self.committer.commit(txn).map_err(database_error(WRITE))?;
        if let Some(failed) = synced {
            self.unsynced_bytes = 0;
            for (path, sequences) in std::mem::take(&mut self.unsynced) {
                if failed.contains(&path) {
                    // The retry detects text that did reach the file and does not write it again.
                    let unwritten = self.unwritten.entry(path).or_default();
                    for sequence in sequences.into_iter().rev() {
                        unwritten.push_front(sequence);
                    }
                }
            }
        }
        for (sequence, text) in texts {
            self.append(sequence, &text);
        }
        Ok(())
    }

    /// Removes the oldest finished jobs beyond the history limit. Entries of clusters with
    /// unfinished jobs are kept, because they record which jobs are done.
    fn prune(&mut self, txn: &WriteTransaction) -> Result<(), redb::Error> {
        const PRUNED_PER_TURN: usize = 2000;
        if self.history_len <= self.history_max {
            return Ok(());
        }
        let mut clusters = txn.open_table(CLUSTERS)?;
        let mut history = txn.open_table(HISTORY)?;
        let mut order = txn.open_table(ORDER)?;
        let left = txn.open_table(LEFT_IN_QUEUE)?;
        let mut touched = BTreeSet::new();
        for _ in 0..PRUNED_PER_TURN {
            if self.history_len <= self.history_max {
                break;
            }
            let Some((sequence, key)) = order.first()?.map(|(k, v)| (k.value(), v.value())) else {
                break;
            };
            if self.live.contains(&key.0) {
                break;
            }
            order.remove(sequence)?;
            if left.get(sequence)?.is_none() {
                history.remove(key)?;
            }
            touched.insert(key.0);
            self.history_len -= 1;
        }
        for cluster in touched {
            let range = (cluster, 0)..=(cluster, u32::MAX);
            if history.range(range)?.next().is_none() {
                clusters.remove(cluster)?;
            }
        }
        Ok(())
    }

    fn create_tables(&mut self) -> Result<(), QueueStoreError> {
        let created: Result<u64, redb::Error> = (|| {
            let txn = self.db.begin_write()?;
            let mut meta = txn.open_table(META)?;
            if meta.get(FORMAT_KEY)?.is_none() {
                meta.insert(FORMAT_KEY, FORMAT_PLAIN.to_be_bytes().as_slice())?;
            }
            drop(meta);
            txn.open_table(CLUSTERS)?;
            txn.open_table(LIVE)?;
            txn.open_table(JOBS)?;
            txn.open_table(HISTORY)?;
            txn.open_table(LEFT_IN_QUEUE)?;
            let history = txn.open_table(ORDER)?.len()?;
            txn.open_table(OUTBOX)?;
            txn.commit()?;
            Ok(history)
        })();
        self.history_len = created.map_err(database_error(WRITE))?;
        Ok(())
    }
}

fn encode<T: prost::Message + OldForm>(record: &mut T) -> Vec<u8> {
    record.add_old_form();
    record.encode_to_vec()
}

fn decode<T: prost::Message + OldForm + Default>(
    kind: &'static str,
    bytes: &[u8],
) -> Result<T, QueueStoreError> {
    let mut record =
        T::decode(bytes).map_err(|source| QueueStoreError::Corrupt { kind, source })?;
    record.remove_old_form();
    Ok(record)
}

fn pair(key: JobKey) -> (u32, u32) {
    (key.cluster, key.proc)
}

fn key_of((cluster, proc): (u32, u32)) -> JobKey {
    JobKey { cluster, proc }
}
