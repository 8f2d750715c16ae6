//! The persisted state: JSON under the keys `framework`, `app/ID`, `map/NAMESPACE/NAME` and
//! `pod/NAMESPACE/NAME`. This is format 1; later formats are named under the key `format`.

use std::collections::BTreeMap;

use allotment_framework_sdk::store::NAMESPACE_LEN_MAX;
use allotment_framework_sdk::{Role, Timestamp};
use serde::Serialize;

use super::SparkCore;
use super::app::{ConfigMap, SparkApp};
use super::pod::SparkPod;

/// Beyond this size, new objects are rejected. The rest of the store leaves room for existing ones
/// to grow.
pub(super) const LEN_MAX: usize = NAMESPACE_LEN_MAX / 4 * 3;
/// The allowance added to each record's length, since a pod later grows by its task and its exit.
const GROWTH: usize = 1024;

/// A key and its new value; `None` deletes it.
pub type SparkRecord = (String, Option<Vec<u8>>);

/// The stored state cannot be read.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot read the stored key {key:?} ({problem}); if a later version wrote it, run that \
     version"
)]
pub struct SparkLoadError {
    key: String,
    problem: String,
}

/// The pending writes, and the size of the stored state.
#[derive(Debug, Default)]
pub(super) struct SparkRecordBuffer {
    pending: BTreeMap<String, Option<Vec<u8>>>,
    lens: BTreeMap<String, usize>,
    len: usize,
}

impl SparkRecordBuffer {
    pub(super) fn put(&mut self, key: String, value: &impl Serialize) {
        let value = serde_json::to_vec(value).expect("the keys of stored maps are texts");
        self.count(&key, value.len());
        self.pending.insert(key, Some(value));
    }

    fn count(&mut self, key: &str, len: usize) {
        self.len += len + GROWTH;
        self.len -= self.lens.insert(key.to_owned(), len + GROWTH).unwrap_or(0);
    }

    pub(super) fn delete(&mut self, key: String) {
        self.len -= self.lens.remove(&key).unwrap_or(0);
        self.pending.insert(key, None);
    }

    pub(super) fn is_full(&self) -> bool {
        self.len > LEN_MAX
    }

    pub(super) fn take(&mut self) -> Vec<SparkRecord> {
        std::mem::take(&mut self.pending).into_iter().collect()
    }
}

impl SparkCore {
    /// Recovers the state that another process persisted.
    ///
    /// # Errors
    /// Returns the first key that cannot be read.
    pub fn load(
        role: Role,
        seed: u64,
        now: Timestamp,
        entries: impl IntoIterator<Item = (String, Vec<u8>)>,
    ) -> Result<Self, SparkLoadError> {
        let mut core = Self::new(role, seed, now);
        // In key order, applications come before their pods and config maps.
        for (key, value) in BTreeMap::from_iter(entries) {
            core.records.count(&key, value.len());
            core.read(&key, &value).map_err(|problem| SparkLoadError {
                key,
                problem: problem.to_string(),
            })?;
        }
        Ok(core)
    }

    fn read(&mut self, key: &str, value: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
        match key.split_once('/').unwrap_or((key, "")) {
            ("framework", "") => {
                self.framework = Some(serde_json::from_slice::<String>(value)?.parse()?)
            }
            ("app", id) => {
                let mut app: SparkApp = serde_json::from_slice(value)?;
                app.live.last_contact_at = self.now;
                app.live.inherited = true;
                self.apps.insert(id.to_owned(), app);
            }
            ("map", name) => {
                let map: ConfigMap = serde_json::from_slice(value)?;
                match self.apps.get_mut(&map.app) {
                    Some(app) => {
                        app.live.maps.insert(name.to_owned());
                        self.maps.insert(name.to_owned(), map);
                    }
                    // A large write takes several commits, and may have been cut short.
                    None => self.records.delete(key.to_owned()),
                }
            }
            ("pod", _) => {
                let pod: SparkPod = serde_json::from_slice(value)?;
                self.version = self.version.max(pod.version);
                if self.apps.contains_key(&pod.app) {
                    self.index_pod(pod);
                } else {
                    self.records.delete(key.to_owned());
                }
            }
            _ => return Err("it is not in format 1".into()),
        }
        Ok(())
    }
}

/// Ids and roles as their text.
pub(super) mod text {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &impl Display, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub(crate) fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<T, D::Error> {
        String::deserialize(from)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

/// Instants as milliseconds since the Unix epoch.
pub(super) mod instant {
    use allotment_framework_sdk::Timestamp;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(at: &Timestamp, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(at.as_millis())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Timestamp, D::Error> {
        u64::deserialize(from).map(Timestamp::from_millis)
    }
}
