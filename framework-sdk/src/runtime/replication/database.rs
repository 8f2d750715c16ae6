//! Keys and values in the database of a [`ReplicatedDirectory`].

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use redb::{ReadableTable as _, TableDefinition};

use super::backend::DatabaseCommitter;
use super::directory::ReplicatedDirectory;
use crate::default_role;
use crate::runtime::{Entries, KeyValue, Storage, StorageContext, StorageError};

const RECORDS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("records");
const FORMAT_KEY: &str = "format";
const FORMAT: &[u8] = b"1";
/// The core keeps everything in memory, so the database is only written.
const CACHE_LEN: usize = 8 * 1024 * 1024;

/// A [`Storage`] for more, or more frequent, records than the masters' store should hold. The keys
/// `format` and `default-role` are reserved.
#[derive(Debug, Clone)]
pub struct ReplicatedDatabase {
    database: Arc<redb::Database>,
    committer: DatabaseCommitter,
}

impl ReplicatedDatabase {
    /// `None` if another process has it open.
    fn read(directory: &ReplicatedDirectory) -> anyhow::Result<Option<(Self, Entries)>> {
        let (database, committer) = match directory.open_database(CACHE_LEN) {
            Err(redb::DatabaseError::DatabaseAlreadyOpen) => return Ok(None),
            opened => opened?,
        };
        let (transaction, mut entries) = (database.begin_write()?, Entries::new());
        {
            let mut table = transaction.open_table(RECORDS)?;
            let format = table.insert(FORMAT_KEY, FORMAT)?;
            ensure!(
                format.is_none_or(|it| it.value() == FORMAT),
                "a later version of allot wrote it; use that version"
            );
            for entry in table.iter()? {
                let (key, value) = entry?;
                if key.value() != FORMAT_KEY {
                    entries.push((key.value().to_owned(), value.value().to_vec()));
                }
            }
        }
        committer.commit(transaction)?;
        let database = Arc::new(database);
        Ok(Some((
            Self {
                database,
                committer,
            },
            entries,
        )))
    }

    fn write(&self, groups: Vec<Vec<KeyValue>>) -> anyhow::Result<()> {
        let transaction = self.database.begin_write()?;
        {
            let mut table = transaction.open_table(RECORDS)?;
            for (key, value) in groups.into_iter().flatten() {
                ensure!(
                    key != FORMAT_KEY,
                    "the key {FORMAT_KEY:?} is reserved; rename the record"
                );
                match value {
                    Some(value) => table.insert(key.as_str(), value.as_slice())?,
                    None => table.remove(key.as_str())?,
                };
            }
        }
        Ok(self.committer.commit(transaction)?)
    }
}

impl Storage for ReplicatedDatabase {
    type Location = ReplicatedDirectory;
    type Stored = Entries;
    type Record = KeyValue;

    const IS_LOCKED: bool = true;

    async fn open(
        directory: &ReplicatedDirectory,
        context: StorageContext<'_>,
    ) -> Result<(Self, Entries), StorageError> {
        let (shared, path) = (directory.clone(), directory.root().display());
        let opened = tokio::task::spawn_blocking(move || Self::read(&shared)).await;
        let opened = opened.unwrap_or_else(|panic| Err(panic.into()));
        let opened = opened.with_context(|| format!("cannot use the data directory {path}"))?;
        let (mut database, mut entries) = opened.ok_or_else(|| {
            StorageError::Taken(format!(
                "another process holds the lock on {path}; stop it, and this one takes over"
            ))
        })?;
        if let Some(role) = context.role.choose_from(&mut entries) {
            let choice = (default_role::KEY.to_owned(), Some(role));
            database.commit(vec![vec![choice]]).await?;
        }
        Ok((database, entries))
    }

    /// All groups are one transaction.
    async fn commit(&mut self, groups: Vec<Vec<KeyValue>>) -> Result<(), StorageError> {
        let database = self.clone();
        let written = tokio::task::spawn_blocking(move || database.write(groups)).await;
        let written = written.unwrap_or_else(|panic| Err(panic.into()));
        Ok(written.context(
            "cannot write the database; free space or repair the disk, then start the framework again",
        )?)
    }
}
