//! Imports the legacy registry: the single redb file of versions without replication. It is read
//! once, when the master creates its log, and then renamed.

use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};

use allotment_types::{AgentId, FrameworkId};
use prost::Message;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::data_dir::RegistryError;
use crate::internal::core::registry::{
    AgentRecord, FORMAT, FrameworkRecord, MasterRegistry, StoredEntry,
};

const FILE: &str = "registry.redb";

const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
const AGENTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("agents");
const FRAMEWORKS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("frameworks");
const STORE: TableDefinition<'_, (&str, &str), &[u8]> = TableDefinition::new("store");

/// The path of the legacy registry in `directory`, if there is one.
pub(super) fn find(directory: &Path) -> Result<Option<PathBuf>, RegistryError> {
    let file = directory.join(FILE);
    match file.try_exists() {
        Ok(exists) => Ok(exists.then_some(file)),
        Err(source) => Err(RegistryError::Folder {
            folder: file,
            source,
        }),
    }
}

/// Reads the whole legacy registry.
pub(super) fn read(file: &Path) -> Result<MasterRegistry, RegistryError> {
    // redb may panic on pages that were corrupted externally.
    let read = std::panic::catch_unwind(AssertUnwindSafe(|| read_all(file)));
    let read = read.unwrap_or_else(|_| Err("its pages are inconsistent".to_owned()));
    read.map_err(|reason| RegistryError::Earlier {
        file: file.to_owned(),
        what: format!(
            "{reason}; restore it from a backup, or move it aside to start with an empty cluster"
        ),
    })
}

/// Renames the file, so that it is preserved but never read again.
pub(super) fn mark_imported(file: &Path) -> Result<(), RegistryError> {
    let imported_path = file.with_extension("redb.imported");
    std::fs::rename(file, imported_path).map_err(|source| RegistryError::Folder {
        folder: file.to_owned(),
        source,
    })
}

fn error_text(error: impl Into<redb::Error>) -> String {
    error.into().to_string()
}

fn read_all(file: &Path) -> Result<MasterRegistry, String> {
    let database = Database::builder()
        .set_check_integrity_on_open(true)
        .open(file)
        .map_err(error_text)?;
    let transaction = database.begin_read().map_err(error_text)?;
    let mut registry = MasterRegistry::default();
    let meta = transaction.open_table(META).map_err(error_text)?;
    let read_meta = |key| {
        let value = meta.get(key).map_err(error_text)?;
        Ok::<_, String>(value.map_or(0, |value| value.value()))
    };
    let stored_format = read_meta("format")?;
    if stored_format > FORMAT {
        return Err(format!(
            "it has format {stored_format}, but this master supports only formats up to {FORMAT}"
        ));
    }
    registry.store_version = read_meta("store_version")?;
    let table = transaction.open_table(AGENTS).map_err(error_text)?;
    for row in table.iter().map_err(error_text)? {
        let (key, value) = row.map_err(error_text)?;
        let id = AgentId::parse(key.value()).map_err(|e| e.to_string())?;
        let record = AgentRecord::decode(value.value())
            .map_err(|e| format!("the record of agent {id} is unreadable: {e}"))?;
        registry.agents.insert(id, record);
    }
    let table = transaction.open_table(FRAMEWORKS).map_err(error_text)?;
    for row in table.iter().map_err(error_text)? {
        let (key, value) = row.map_err(error_text)?;
        let id = FrameworkId::parse(key.value()).map_err(|e| e.to_string())?;
        let record = FrameworkRecord::decode(value.value())
            .map_err(|e| format!("the record of framework {id} is unreadable: {e}"))?;
        registry.frameworks.insert(id, record);
    }
    let table = transaction.open_table(STORE).map_err(error_text)?;
    for row in table.iter().map_err(error_text)? {
        let (key, value) = row.map_err(error_text)?;
        let (namespace, key) = key.value();
        let entry = StoredEntry::decode(value.value())
            .map_err(|e| format!("the value of {namespace}/{key} is unreadable: {e}"))?;
        let namespace = registry.store.entry(namespace.into()).or_default();
        namespace.insert(key.into(), entry);
    }
    Ok(registry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_registry_is_imported_and_a_corrupt_one_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(FILE);
        assert_eq!(find(directory.path()).unwrap(), None);
        let database = Database::create(&file).unwrap();
        let transaction = database.begin_write().unwrap();
        {
            let mut meta = transaction.open_table(META).unwrap();
            meta.insert("format", FORMAT).unwrap();
            meta.insert("store_version", 4).unwrap();
            transaction.open_table(AGENTS).unwrap();
            transaction.open_table(FRAMEWORKS).unwrap();
            let mut store = transaction.open_table(STORE).unwrap();
            let entry = StoredEntry {
                version: 3,
                value: "v".into(),
                lease_ms: None,
            };
            store.insert(("web", "k"), &*entry.encode_to_vec()).unwrap();
        }
        transaction.commit().unwrap();
        drop(database);
        let registry = read(&find(directory.path()).unwrap().unwrap()).unwrap();
        assert_eq!(registry.store["web"]["k"].version, 3);
        assert_eq!(registry.store_version, 4);
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[..64].fill(7);
        std::fs::write(&file, bytes).unwrap();
        assert!(
            read(&file)
                .unwrap_err()
                .to_string()
                .contains("registry.redb")
        );
        mark_imported(&file).unwrap();
        assert_eq!(find(directory.path()).unwrap(), None);
    }
}
