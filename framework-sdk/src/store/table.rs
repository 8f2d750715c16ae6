//! Typed records for a pure core: serde values as JSON, under a key or a key prefix.
//!
//! ```
//! use allotment_framework_sdk::store::{Singleton, Table};
//! use allotment_framework_sdk::{FrameworkId, Resources, TaskId};
//!
//! const ID: Singleton<FrameworkId> = Singleton::new("id");
//! const TASKS: Table<TaskId, Resources> = Table::new("task/");
//!
//! // In `Framework::step`, push records to `persist`.
//! let (task, resources) = ("t1".parse()?, "cpus:2".parse()?);
//! let (key, value) = TASKS.put(&task, &resources)?;
//! assert_eq!(key, "task/t1");
//!
//! // In `Framework::load`, read them from the entries.
//! let stored = vec![(key, value.unwrap_or_default())];
//! assert_eq!(TASKS.read(&stored)?[&task], resources);
//! assert_eq!(ID.read(&stored)?, None);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::str::FromStr;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::runtime::KeyValue;

/// The reason why a typed record cannot be created or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TableError {
    /// The value has no JSON form.
    #[error("cannot write the value of key {key:?} as JSON; use strings or numbers as map keys")]
    Encode {
        /// The whole key.
        key: String,
        /// The serde error.
        source: serde_json::Error,
    },
    /// The stored value is not of the table's type.
    #[error(
        "cannot read the stored value of key {key:?}; run the version that wrote it, or delete it \
         with `allot store rm`"
    )]
    Decode {
        /// The whole key.
        key: String,
        /// The serde error.
        source: serde_json::Error,
    },
    /// The part after the prefix is not of the table's key type.
    #[error(
        "cannot read the stored key {key:?}: {reason}; give each table a prefix of its own, or \
         delete the key with `allot store rm`"
    )]
    Key {
        /// The whole key.
        key: String,
        /// The parser's error.
        reason: String,
    },
}

/// Values of type `V` by keys of type `K`. It holds no data, so it can be a constant.
pub struct Table<K, V> {
    prefix: &'static str,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Table<K, V> {
    /// The records whose keys start with `prefix`, such as `task/`. No other key of the framework
    /// may start with it.
    pub const fn new(prefix: &'static str) -> Self {
        let types = PhantomData;
        Self { prefix, types }
    }
}

impl<K: Display, V: Serialize> Table<K, V> {
    /// The record that sets a key's value.
    ///
    /// # Errors
    /// [`TableError::Encode`].
    pub fn put(&self, key: &K, value: &V) -> Result<KeyValue, TableError> {
        encode(format!("{}{key}", self.prefix), value)
    }

    /// The record that deletes a key.
    pub fn delete(&self, key: &K) -> KeyValue {
        (format!("{}{key}", self.prefix), None)
    }
}

impl<K: FromStr<Err: Display> + Ord, V: DeserializeOwned> Table<K, V> {
    /// This table's rows among all entries of the framework.
    ///
    /// # Errors
    /// The first key or value that is not of this table's types.
    pub fn read(&self, entries: &[(String, Vec<u8>)]) -> Result<BTreeMap<K, V>, TableError> {
        let mut rows = BTreeMap::new();
        for (key, value) in entries {
            if let Some(name) = key.strip_prefix(self.prefix) {
                let name = name.parse().map_err(|error: K::Err| TableError::Key {
                    key: key.clone(),
                    reason: error.to_string(),
                })?;
                rows.insert(name, decode(key, value)?);
            }
        }
        Ok(rows)
    }
}

/// One value of type `V` under a fixed key, such as the framework's id.
pub struct Singleton<V> {
    key: &'static str,
    value: PhantomData<fn() -> V>,
}

impl<V> Singleton<V> {
    /// The record with this key.
    pub const fn new(key: &'static str) -> Self {
        let value = PhantomData;
        Self { key, value }
    }

    /// The record that deletes the value.
    pub fn delete(&self) -> KeyValue {
        (self.key.to_owned(), None)
    }
}

impl<V: Serialize + DeserializeOwned> Singleton<V> {
    /// The record that sets the value.
    ///
    /// # Errors
    /// [`TableError::Encode`].
    pub fn put(&self, value: &V) -> Result<KeyValue, TableError> {
        encode(self.key.to_owned(), value)
    }

    /// The value among all entries of the framework.
    ///
    /// # Errors
    /// [`TableError::Decode`].
    pub fn read(&self, entries: &[(String, Vec<u8>)]) -> Result<Option<V>, TableError> {
        let found = entries.iter().find(|(key, _)| key == self.key);
        found.map(|(key, value)| decode(key, value)).transpose()
    }
}

fn encode(key: String, value: &impl Serialize) -> Result<KeyValue, TableError> {
    match serde_json::to_vec(value) {
        Ok(json) => Ok((key, Some(json))),
        Err(source) => Err(TableError::Encode { key, source }),
    }
}

fn decode<V: DeserializeOwned>(key: &str, value: &[u8]) -> Result<V, TableError> {
    serde_json::from_slice(value).map_err(|source| TableError::Decode {
        key: key.to_owned(),
        source,
    })
}

impl<K, V> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Table").field(&self.prefix).finish()
    }
}

impl<V> fmt::Debug for Singleton<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Singleton").field(&self.key).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOBS: Table<u32, String> = Table::new("job/");

    fn entry(key: &str, value: &str) -> (String, Vec<u8>) {
        (key.to_owned(), value.into())
    }

    #[test]
    fn a_table_reads_only_its_rows_in_the_order_of_their_type() {
        let (key, value) = JOBS.put(&10, &"ten".to_owned()).unwrap();
        let entries = [
            (key, value.unwrap()),
            entry("job/9", "\"nine\""),
            entry("jobs", "2"),
        ];
        let rows = JOBS.read(&entries).unwrap();
        assert_eq!(Vec::from_iter(rows.into_values()), ["nine", "ten"]);
        assert_eq!(Singleton::new("jobs").read(&entries).unwrap(), Some(2));
        assert_eq!(JOBS.delete(&9), ("job/9".to_owned(), None));
    }

    #[test]
    fn an_error_names_the_key() {
        let error = JOBS.read(&[entry("job/x", "\"\"")]).unwrap_err();
        assert!(matches!(error, TableError::Key { key, .. } if key == "job/x"));
        let error = JOBS.read(&[entry("job/1", "7")]).unwrap_err();
        assert!(matches!(error, TableError::Decode { key, .. } if key == "job/1"));
        let error = Singleton::new("pairs").put(&BTreeMap::from([((1, 2), 3)]));
        assert!(matches!(error, Err(TableError::Encode { key, .. }) if key == "pairs"));
    }
}
