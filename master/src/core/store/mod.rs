//! The registry's key-value store: compare-and-swap commits, size limits, and leased keys that
//! expire unless they are written again.
//!
//! [`self::leases`] tracks when leases expire. The I/O edge tracks watchers.

mod leases;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use allotment_proto::allot;
use allotment_types::Timestamp;
use prost::Message as _;

use super::io::MasterRequestError;
use super::registry::{StoreChange, StoreNamespace, StoreRecord, StoredEntry};
use crate::access;
use leases::Leases;

/// The largest value, in bytes; the contract of `store.proto`.
pub(super) const VALUE_MAX: usize = 1024 * 1024;
/// The maximum total size of the keys and values of one namespace, in bytes.
pub(super) const NAMESPACE_MAX: usize = 64 * 1024 * 1024;
/// The longest namespace name or key, in bytes.
pub(super) const KEY_MAX: usize = 1024;
/// The maximum number of namespaces, which bounds the store's total size. There is one per
/// framework name, so few are needed.
pub(super) const NAMESPACES_MAX: usize = 64;
/// The shortest lease, in milliseconds: a renewal is a registry write and has to arrive in time.
const LEASE_MS_MIN: u64 = 100;
/// The longest lease, in milliseconds: a day. A key that should last longer needs no lease.
const LEASE_MS_MAX: u64 = 24 * 3600 * 1000;

/// Entries in key order.
type SortedStoreEntries = Vec<(Arc<str>, StoredEntry)>;

#[derive(Debug, Default)]
struct StoreNamespaceState {
    entries: StoreNamespace,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct RegistryKvStore {
    namespaces: BTreeMap<Arc<str>, StoreNamespaceState>,
    leases: Leases,
    version: u64,
}

fn size(key: &str, value: &[u8]) -> usize {
    key.len() + value.len()
}

impl RegistryKvStore {
    /// Recovers the store of an earlier leader. Every lease restarts in full at `now`, because its
    /// holder could not renew it while there was no leader.
    pub(super) fn new(
        namespaces: BTreeMap<Arc<str>, StoreNamespace>,
        version: u64,
        now: Timestamp,
    ) -> Self {
        let mut leases = Leases::default();
        for (namespace, entries) in &namespaces {
            for (key, entry) in entries {
                leases.set(namespace, key, entry.lease_ms, now);
            }
        }
        let spaces = namespaces
            .into_iter()
            .map(|(name, entries)| {
                let bytes = entries.iter().map(|(k, e)| size(k, &e.value)).sum();
                (name, StoreNamespaceState { entries, bytes })
            })
            .collect();
        Self {
            namespaces: spaces,
            leases,
            version,
        }
    }

    /// Applies all operations or none. The record must be durable before the version is returned to
    /// the client.
    pub(super) fn commit(
        &mut self,
        now: Timestamp,
        request: allot::StoreCommitRequest,
    ) -> Result<(u64, Option<StoreRecord>), MasterRequestError> {
        let namespace = request.namespace;
        check_name("namespace", &namespace)?;
        let namespace_state = self.namespaces.get(namespace.as_str());
        let mut keys = BTreeSet::new();
        let mut bytes = namespace_state.map_or(0, |namespace_state| namespace_state.bytes);
        for operation in &request.operations {
            let key = operation.key.as_str();
            check_name("key", key)?;
            if !keys.insert(key) {
                return Err(MasterRequestError::Invalid(format!(
                    "key {key:?} appears twice in one commit; remove the duplicate"
                )));
            }
            let existing =
                namespace_state.and_then(|namespace_state| namespace_state.entries.get(key));
            let version = existing.map_or(0, |entry| entry.version);
            if let Some(expected) = operation.expected_version
                && expected != version
            {
                return Err(MasterRequestError::Conflict(allot::StoreConflict {
                    key: key.to_owned(),
                    expected_version: expected,
                    found_version: version,
                }));
            }
            check_lease(operation)?;
            bytes -= existing.map_or(0, |entry| size(key, &entry.value));
            if let Some(value) = &operation.value {
                if value.len() > VALUE_MAX {
                    return Err(MasterRequestError::Exhausted(format!(
                        "the value of key {key:?} has {} bytes; the limit is {VALUE_MAX}",
                        value.len()
                    )));
                }
                bytes += size(key, value);
            }
        }
        if bytes > NAMESPACE_MAX {
            return Err(MasterRequestError::Exhausted(format!(
                "namespace {namespace:?} would hold {bytes} bytes, and the limit is \
                 {NAMESPACE_MAX}; delete keys first"
            )));
        }
        let is_internal = [
            access::SECRETS_NAMESPACE,
            super::network::NAMESPACE,
            super::LIMITS_NAMESPACE,
        ]
        .contains(&namespace.as_str());
        if namespace_state.is_none() && self.namespaces.len() >= NAMESPACES_MAX && !is_internal {
            return Err(MasterRequestError::Exhausted(format!(
                "the limit of {NAMESPACES_MAX} namespaces is reached; empty one before creating \
                 {namespace:?}"
            )));
        }
        if request.operations.is_empty() {
            return Ok((self.version, None));
        }
        self.version += 1;
        let changes = request.operations.into_iter().map(|operation| StoreChange {
            key: operation.key,
            value: operation.value,
            lease_ms: operation.lease_ms,
        });
        let record = StoreRecord {
            namespace,
            version: self.version,
            changes: changes.collect(),
        };
        self.apply(now, &record, bytes);
        Ok((self.version, Some(record)))
    }

    /// Deletes the keys whose leases have expired, and returns one record for each namespace.
    pub(super) fn expire(&mut self, now: Timestamp) -> Vec<StoreRecord> {
        let mut records = Vec::new();
        for (namespace, keys) in self.leases.take_expired(now) {
            self.version += 1;
            let mut bytes = self
                .namespaces
                .get(&namespace)
                .map_or(0, |namespace_state| namespace_state.bytes);
            let mut changes = Vec::with_capacity(keys.len());
            for key in keys {
                let namespace_state = self.namespaces.get(&namespace);
                let entry =
                    namespace_state.and_then(|namespace_state| namespace_state.entries.get(&key));
                bytes -= entry.map_or(0, |entry| size(&key, &entry.value));
                changes.push(StoreChange {
                    key: key.to_string(),
                    value: None,
                    lease_ms: None,
                });
            }
            let record = StoreRecord {
                namespace: namespace.to_string(),
                version: self.version,
                changes,
            };
            self.apply(now, &record, bytes);
            records.push(record);
        }
        records
    }

    /// When [`Self::expire`] next has work.
    pub(super) fn next_expiry(&self) -> Option<Timestamp> {
        self.leases.next_expiry()
    }

    /// Applies a validated record, after which the namespace holds `bytes`.
    fn apply(&mut self, now: Timestamp, record: &StoreRecord, bytes: usize) {
        let namespace = record.namespace.as_str();
        let name = match self.namespaces.get_key_value(namespace) {
            Some((name, _)) => Arc::clone(name),
            None => namespace.into(),
        };
        let namespace_state = self.namespaces.entry(Arc::clone(&name)).or_default();
        namespace_state.bytes = bytes;
        for change in &record.changes {
            let key: Arc<str> = change.key.as_str().into();
            self.leases.set(&name, &key, change.lease_ms, now);
            match &change.value {
                Some(value) => {
                    let entry = StoredEntry {
                        version: record.version,
                        value: value.clone(),
                        lease_ms: change.lease_ms,
                    };
                    namespace_state.entries.insert(key, entry);
                }
                None => {
                    namespace_state.entries.remove(&key);
                }
            }
        }
        if namespace_state.entries.is_empty() {
            self.namespaces.remove(&name);
        }
    }

    /// A watcher's initial entries, and the store version that they reflect.
    pub(super) fn watch(
        &self,
        request: allot::StoreWatchRequest,
    ) -> Result<(SortedStoreEntries, u64), MasterRequestError> {
        check_name("namespace", &request.namespace)?;
        let entries = self.list(&allot::StoreListRequest {
            namespace: request.namespace,
            prefix: request.prefix,
        });
        Ok((entries, self.version))
    }

    /// All entries of a namespace.
    pub(super) fn entries(&self, namespace: &str) -> &StoreNamespace {
        static EMPTY: StoreNamespace = StoreNamespace::new();
        self.namespaces
            .get(namespace)
            .map_or(&EMPTY, |namespace_state| &namespace_state.entries)
    }

    /// The names of the teams in the access table.
    pub(super) fn teams(&self) -> Vec<String> {
        let table = self.entries(access::NAMESPACE).get(access::KEY);
        let teams = table.and_then(|table| allot::AccessTableTeams::decode(&*table.value).ok());
        teams.unwrap_or_default().teams
    }

    /// The empty namespace has one entry without a value for each other namespace.
    pub(super) fn list(&self, request: &allot::StoreListRequest) -> SortedStoreEntries {
        if request.namespace.is_empty() {
            let entry = StoredEntry {
                version: self.version,
                value: bytes::Bytes::new(),
                lease_ms: None,
            };
            let names = self.namespaces.keys();
            let names = names.filter(|name| name.starts_with(&request.prefix));
            return names
                .map(|name| (Arc::clone(name), entry.clone()))
                .collect();
        }
        let Some(namespace_state) = self.namespaces.get(request.namespace.as_str()) else {
            return Vec::new();
        };
        let from = Bound::Included(request.prefix.as_str());
        namespace_state
            .entries
            .range::<str, _>((from, Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(&request.prefix))
            .map(|(key, entry)| (Arc::clone(key), entry.clone()))
            .collect()
    }
}

fn check_lease(operation: &allot::StoreOperation) -> Result<(), MasterRequestError> {
    let Some(lease_ms) = operation.lease_ms else {
        return Ok(());
    };
    let key = &operation.key;
    if operation.value.is_none() {
        return Err(MasterRequestError::Invalid(format!(
            "the deletion of key {key:?} cannot have a lease; omit the lease"
        )));
    }
    if !(LEASE_MS_MIN..=LEASE_MS_MAX).contains(&lease_ms) {
        return Err(MasterRequestError::Invalid(format!(
            "the lease of key {key:?} is {lease_ms} ms but must be between {LEASE_MS_MIN} and \
             {LEASE_MS_MAX} ms (a day)"
        )));
    }
    Ok(())
}

fn check_name(field: &str, name: &str) -> Result<(), MasterRequestError> {
    if name.is_empty() {
        return Err(MasterRequestError::Invalid(format!(
            "the {field} is empty; use at least one character"
        )));
    }
    if name.len() > KEY_MAX {
        return Err(MasterRequestError::Invalid(format!(
            "the {field} has {} bytes; the limit is {KEY_MAX}",
            name.len()
        )));
    }
    if name.contains('\0') {
        return Err(MasterRequestError::Invalid(format!(
            "the {field} {name:?} contains a NUL character; remove it"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, value: &'static [u8], expected: Option<u64>) -> allot::StoreOperation {
        allot::StoreOperation {
            key: key.to_owned(),
            value: Some(value.into()),
            expected_version: expected,
            lease_ms: None,
        }
    }

    fn commit(
        store: &mut RegistryKvStore,
        operations: Vec<allot::StoreOperation>,
    ) -> Result<u64, MasterRequestError> {
        let namespace = "services".to_owned();
        store
            .commit(
                Timestamp::ZERO,
                allot::StoreCommitRequest {
                    namespace,
                    operations,
                },
            )
            .map(|(version, _)| version)
    }

    fn list(store: &RegistryKvStore, prefix: &str) -> Vec<(String, u64)> {
        store
            .list(&allot::StoreListRequest {
                namespace: "services".to_owned(),
                prefix: prefix.to_owned(),
            })
            .into_iter()
            .map(|(key, entry)| (key.to_string(), entry.version))
            .collect()
    }

    #[test]
    fn commits_are_atomic() {
        let mut store = RegistryKvStore::new(BTreeMap::new(), 0, Timestamp::ZERO);
        assert_eq!(commit(&mut store, vec![put("a", b"1", Some(0))]), Ok(1));
        let refused = commit(
            &mut store,
            vec![put("b", b"1", None), put("a", b"2", Some(0))],
        );
        assert_eq!(
            refused.unwrap_err().to_string(),
            "key \"a\" was expected at version 0 but is at version 1; read it again and retry"
        );
        assert_eq!(list(&store, ""), [("a".to_owned(), 1)]);
        assert_eq!(
            commit(
                &mut store,
                vec![put("b", b"1", None), put("a", b"2", Some(1))]
            ),
            Ok(2)
        );
        assert_eq!(list(&store, "a"), [("a".to_owned(), 2)]);
    }

    #[test]
    fn a_deleted_key_never_returns_to_an_old_version() {
        let mut store = RegistryKvStore::new(BTreeMap::new(), 0, Timestamp::ZERO);
        commit(&mut store, vec![put("a", b"1", None)]).unwrap();
        let delete = allot::StoreOperation {
            key: "a".to_owned(),
            value: None,
            expected_version: Some(1),
            lease_ms: None,
        };
        commit(&mut store, vec![delete]).unwrap();
        assert_eq!(list(&store, ""), []);
        assert_eq!(commit(&mut store, vec![put("a", b"1", Some(0))]), Ok(3));
    }

    #[test]
    fn sizes_and_names_are_bounded() {
        let mut store = RegistryKvStore::new(BTreeMap::new(), 0, Timestamp::ZERO);
        let huge = allot::StoreOperation {
            key: "a".to_owned(),
            value: Some(vec![0; VALUE_MAX + 1].into()),
            expected_version: None,
            lease_ms: None,
        };
        assert!(matches!(
            commit(&mut store, vec![huge]),
            Err(MasterRequestError::Exhausted(_))
        ));
        let megabyte = bytes::Bytes::from(vec![0; VALUE_MAX]);
        let many = (0..65).map(|i| allot::StoreOperation {
            key: i.to_string(),
            value: Some(megabyte.clone()),
            expected_version: None,
            lease_ms: None,
        });
        assert!(matches!(
            commit(&mut store, many.collect()),
            Err(MasterRequestError::Exhausted(_))
        ));
        for key in ["", "a\0b", &"k".repeat(KEY_MAX + 1)] {
            let refused = commit(&mut store, vec![put(key, b"1", None)]);
            assert!(
                matches!(refused, Err(MasterRequestError::Invalid(_))),
                "{key:?}"
            );
        }
    }

    #[test]
    fn a_leased_key_expires_with_a_deletion_record() {
        let mut store = RegistryKvStore::new(BTreeMap::new(), 0, Timestamp::ZERO);
        let leased = allot::StoreOperation {
            lease_ms: Some(2000),
            ..put("a", b"1", None)
        };
        commit(&mut store, vec![leased, put("b", b"1", None)]).unwrap();
        assert_eq!(store.next_expiry(), Some(Timestamp::from_secs(2)));
        assert!(store.expire(Timestamp::from_secs(1)).is_empty());

        let records = store.expire(Timestamp::from_secs(2));
        assert_eq!(records.len(), 1);
        assert_eq!(records[0].changes[0].value, None);
        assert_eq!(list(&store, ""), [("b".to_owned(), 1)]);
    }
}
