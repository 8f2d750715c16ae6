//! Persisted network state for the next agent.
//!
//! There is one file per container, and one for the agent's address range. Container files are
//! written atomically, so a killed agent never leaves a partial one. After a power failure only the
//! state of CNI plugins needs cleanup, so only their records are synced to disk.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use allotment_files::internal::{FileMode, replace, replace_unsynced};
use tracing::warn;

use crate::assignments::{ContainerNetworkRecord, NetworkProvider};
use crate::error::NetworkStoreError;
use crate::subnet::Subnet;

#[derive(Debug)]
pub(crate) struct NetworkStateStore {
    directory: PathBuf,
}

impl NetworkStateStore {
    pub(crate) fn open(directory: &Path) -> Result<Self, NetworkStoreError> {
        let containers = directory.join("containers");
        let created = fs::create_dir_all(&containers)
            .and_then(|()| fs::set_permissions(directory, fs::Permissions::from_mode(0o700)))
            .and_then(|()| directory.canonicalize());
        let directory = created.map_err(|error| NetworkStoreError::Open {
            path: directory.to_owned(),
            error,
        })?;
        Ok(Self { directory })
    }

    /// The canonical path of the state directory.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// All persisted container records.
    pub(crate) fn records(
        &self,
    ) -> Result<BTreeMap<String, ContainerNetworkRecord>, NetworkStoreError> {
        let directory = self.directory.join("containers");
        let read_error = |error| NetworkStoreError::Read {
            path: directory.clone(),
            error,
        };
        let mut records = BTreeMap::new();
        for entry in fs::read_dir(&directory).map_err(read_error)? {
            let entry = entry.map_err(read_error)?;
            let Ok(container) = entry.file_name().into_string() else {
                continue;
            };
            let record = fs::read(entry.path()).map_err(read_error)?;
            match serde_json::from_slice(&record) {
                Ok(record) if is_id(&container) => drop(records.insert(container, record)),
                // A partial file: a temporary file, or the result of a power failure.
                _ => drop(fs::remove_file(entry.path())),
            }
        }
        Ok(records)
    }

    /// As [`NetworkStateStore::records`], but read-only, for a process that does not own the
    /// directory.
    pub(crate) fn peek(directory: &Path) -> BTreeMap<String, ContainerNetworkRecord> {
        let entries = fs::read_dir(directory.join("containers"))
            .into_iter()
            .flatten();
        let read = |entry: fs::DirEntry| {
            let record = serde_json::from_slice(&fs::read(entry.path()).ok()?).ok()?;
            let container = entry.file_name().into_string().ok()?;
            is_id(&container).then_some((container, record))
        };
        entries.flatten().filter_map(read).collect()
    }

    pub(crate) fn write(
        &self,
        container: &str,
        record: &ContainerNetworkRecord,
    ) -> Result<(), NetworkStoreError> {
        let file = self.file(container);
        let write = || {
            let bytes = serde_json::to_vec(record)?;
            if matches!(record.by, NetworkProvider::Plugins(_)) {
                replace(&file, &bytes, FileMode::Umask)
            } else {
                replace_unsynced(&file, &bytes, FileMode::Umask)
            }
        };
        write().map_err(|error: io::Error| NetworkStoreError::Write { path: file, error })
    }

    pub(crate) fn remove(&self, container: &str) {
        let file = self.file(container);
        if let Err(error) = fs::remove_file(&file)
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(file = %file.display(), %error, "cannot delete a container's network record");
        }
    }

    fn file(&self, container: &str) -> PathBuf {
        self.directory.join("containers").join(container)
    }

    /// The agent's range of addresses, if it ever had one.
    pub(crate) fn subnet(&self) -> Option<Subnet> {
        let text = fs::read_to_string(self.directory.join("subnet")).ok()?;
        text.trim().parse().ok()
    }

    pub(crate) fn write_subnet(&self, subnet: Subnet) -> Result<(), NetworkStoreError> {
        let file = self.directory.join("subnet");
        let written = fs::write(&file, format!("{subnet}\n"));
        written.map_err(|error| NetworkStoreError::Write { path: file, error })
    }

    /// The network namespace and boot in which an agent enabled IP forwarding.
    pub(crate) fn forwarding(&self) -> Option<String> {
        fs::read_to_string(self.directory.join("forwarding")).ok()
    }

    pub(crate) fn write_forwarding(&self, instance: Option<&str>) -> io::Result<()> {
        let file = self.directory.join("forwarding");
        match instance {
            Some(instance) if self.forwarding().as_deref() == Some(instance) => Ok(()),
            Some(instance) => fs::write(file, instance),
            None => fs::remove_file(file),
        }
    }

    /// The position at which the search for a free address continues. Losing it only means that an
    /// address is reused sooner.
    pub(crate) fn next(&self) -> u8 {
        let text = fs::read_to_string(self.directory.join("next")).unwrap_or_default();
        text.parse().unwrap_or_default()
    }

    pub(crate) fn write_next(&self, next: u8) {
        let _ = fs::write(self.directory.join("next"), next.to_string());
    }
}

/// Whether a container name is valid both here and for CNI plugins.
pub(crate) fn is_id(container: &str) -> bool {
    let is_letter = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
    container.starts_with(|first: char| first.is_ascii_alphanumeric())
        && container.len() <= 200
        && container.chars().all(is_letter)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn records_are_recovered_and_partial_files_are_not() {
        let directory = tempfile::tempdir().unwrap();
        let store = NetworkStateStore::open(directory.path()).unwrap();
        let record = ContainerNetworkRecord {
            by: NetworkProvider::Agent(Ipv4Addr::new(10, 213, 7, 2)),
            ports: Vec::new(),
            scope: Default::default(),
            ends: false,
        };
        store.write("one", &record).unwrap();
        store.write("two", &record).unwrap();
        store.remove("two");
        store.remove("never");
        fs::write(directory.path().join("containers/.three"), "{").unwrap();
        fs::write(directory.path().join("containers/four"), "").unwrap();
        let store = NetworkStateStore::open(directory.path()).unwrap();
        let records = store.records().unwrap();
        assert_eq!(records.keys().collect::<Vec<_>>(), ["one"]);
        let files = fs::read_dir(directory.path().join("containers")).unwrap();
        assert_eq!(files.count(), 1);
        assert_eq!((store.subnet(), store.next()), (None, 0));
        let subnet = "10.213.7.0/24".parse().unwrap();
        store.write_subnet(subnet).unwrap();
        store.write_next(9);
        assert_eq!((store.subnet(), store.next()), (Some(subnet), 9));
    }

    #[test]
    fn container_names_cannot_escape_the_directory() {
        for right in ["0b7e-1", "a.b_c"] {
            assert!(is_id(right), "{right}");
        }
        for wrong in ["", ".", "../x", "a/b", "-a", &"a".repeat(201)] {
            assert!(!is_id(wrong), "{wrong}");
        }
    }

    #[test]
    fn a_record_from_before_host_addresses_is_read() {
        let directory = tempfile::tempdir().unwrap();
        let store = NetworkStateStore::open(directory.path()).unwrap();
        let old = r#"{"by":{"Agent":"10.213.7.2"},"ports":[{"host_port":8080,"container_port":80,"protocol":"tcp"}]}"#;
        fs::write(store.file("web"), old).unwrap();
        let record = &store.records().unwrap()["web"];
        assert_eq!(record.ports[0].host_ip, None);
        assert_eq!(serde_json::to_string(record).unwrap(), old);
    }
}
