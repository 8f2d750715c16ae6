//! The core's records in one redb table. The database's lock excludes other processes.

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allotment_framework_sdk::default_role;
use allotment_framework_sdk::runtime::{Entries, KeyValue, Storage, StorageContext, StorageError};
use anyhow::{Context as _, ensure};
use redb::{ReadableTable as _, TableDefinition};

const FILE: &str = "functions.redb";
/// Names the cluster that the directory belongs to.
const CLUSTER_FILE: &str = "cluster";
const RECORDS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("records");
const FORMAT_KEY: &str = "format";
const FORMAT: &[u8] = b"1";
/// The core keeps everything in memory, so the database is only written.
const CACHE_LEN: usize = 8 * 1024 * 1024;

#[derive(Debug)]
pub(super) struct FunctionsDatabase(Arc<redb::Database>);

pub(super) fn cluster(directory: &Path) -> Option<String> {
    let text = fs::read_to_string(directory.join(CLUSTER_FILE)).ok()?;
    Some(text.trim().to_owned()).filter(|id| !id.is_empty())
}

/// `None` if another process has it open.
fn read(
    directory: &Path,
    cluster_id: Option<String>,
) -> anyhow::Result<Option<(redb::Database, Entries)>> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    let mut options = fs::File::options();
    options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600);
    options.open(directory.join(FILE))?;
    let database = match redb::Builder::new()
        .set_cache_size(CACHE_LEN)
        .create(directory.join(FILE))
    {
        Err(redb::DatabaseError::DatabaseAlreadyOpen) => return Ok(None),
        opened => opened?,
    };
    let (transaction, mut entries) = (database.begin_write()?, Entries::new());
    {
        let mut table = transaction.open_table(RECORDS)?;
        let format = table
            .insert(FORMAT_KEY, FORMAT)?
            .map(|it| it.value().to_vec());
        ensure!(
            format.is_none_or(|it| it == FORMAT),
            "a later version of allot wrote it; use that version"
        );
        for entry in table.iter()? {
            let (key, value) = entry?;
            if key.value() != FORMAT_KEY {
                entries.push((key.value().to_owned(), value.value().to_vec()));
            }
        }
    }
    transaction.commit()?;
    if let Some(id) = cluster_id.filter(|_| cluster(directory).is_none()) {
        fs::write(directory.join(CLUSTER_FILE), id)?;
    }
    fs::File::open(directory)?.sync_all()?;
    Ok(Some((database, entries)))
}

fn write(database: &redb::Database, groups: Vec<Vec<KeyValue>>) -> anyhow::Result<()> {
    let transaction = database.begin_write()?;
    {
        let mut table = transaction.open_table(RECORDS)?;
        for (key, value) in groups.into_iter().flatten() {
            match value {
                Some(value) => table.insert(key.as_str(), value.as_slice())?,
                None => table.remove(key.as_str())?,
            };
        }
    }
    Ok(transaction.commit()?)
}

impl Storage for FunctionsDatabase {
    type Location = PathBuf;
    type Stored = Entries;
    type Record = KeyValue;

    const IS_LOCKED: bool = true;

    async fn open(
        directory: &PathBuf,
        opening: StorageContext<'_>,
    ) -> Result<(Self, Entries), StorageError> {
        let (path, cluster) = (directory.clone(), opening.store.cluster());
        let opened = tokio::task::spawn_blocking(move || read(&path, cluster)).await;
        let display_path = directory.display();
        let opened = opened.unwrap_or_else(|panic| Err(panic.into()));
        let opened =
            opened.with_context(|| format!("cannot use the data directory {display_path}"))?;
        let (database, mut entries) = opened.ok_or_else(|| {
            StorageError::Taken(format!(
                "another process holds the lock on {display_path}; stop it, and this one takes over"
            ))
        })?;
        let mut database = Self(Arc::new(database));
        if let Some(role) = opening.role.choose_from(&mut entries) {
            database
                .commit(vec![vec![(default_role::KEY.to_owned(), Some(role))]])
                .await?;
        }
        Ok((database, entries))
    }

    /// All groups are one transaction.
    async fn commit(&mut self, groups: Vec<Vec<KeyValue>>) -> Result<(), StorageError> {
        let database = Arc::clone(&self.0);
        let written = tokio::task::spawn_blocking(move || write(&database, groups)).await;
        let written = written.unwrap_or_else(|panic| Err(panic.into()));
        Ok(written.context("cannot write the database; free space or repair the disk, then start the functions framework again")?)
    }
}
