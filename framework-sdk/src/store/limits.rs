//! Decides whether a step's records fit into a namespace, before any of them is sent.

use std::collections::BTreeMap;

use allotment_proto::MESSAGE_LEN_MAX;

use super::{NAMESPACE_LEN_MAX, OP_OVERHEAD, VALUE_LEN_MAX};
use crate::runtime::KeyValue;

/// The longest key, in bytes.
pub const KEY_LEN_MAX: usize = 1024;
/// Kept free for the runtime's own keys, in a namespace and in each commit.
const RUNTIME_LEN: usize = 16 * 1024;
/// The largest atomic group, in bytes. Each record counts 32 bytes beside its key and value.
pub const GROUP_LEN_MAX: usize = MESSAGE_LEN_MAX - RUNTIME_LEN;
/// The most bytes that a framework's records may add up to.
pub const RECORDS_LEN_MAX: usize = NAMESPACE_LEN_MAX - RUNTIME_LEN;
/// Requests may fill a namespace up to this size. The rest is kept for the work that was already
/// accepted, and for deletions that write a record first. It is above the 60 MiB at which services
/// stops launching, so that an app can still be scaled down then.
pub const REQUESTS_LEN_MAX: usize = NAMESPACE_LEN_MAX - 2 * 1024 * 1024;
/// How much of an overlong key an error quotes.
const QUOTED_CHARS: usize = 40;

/// The reason why a step's records cannot be stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LimitError {
    /// The key is empty or has a NUL character.
    #[error("key {key:?} is empty or contains a NUL character; use another name")]
    InvalidKey {
        /// The key.
        key: String,
    },
    /// Longer than [`KEY_LEN_MAX`].
    #[error(
        "the key that starts with {start:?} has {len} bytes, and the limit is {KEY_LEN_MAX}; use a \
         shorter name"
    )]
    KeyTooLong {
        /// Its first characters.
        start: String,
        /// Its size in bytes.
        len: usize,
    },
    /// Larger than [`VALUE_LEN_MAX`].
    #[error(
        "the value of key {key:?} has {len} bytes, and the limit is {VALUE_LEN_MAX}; make it smaller"
    )]
    ValueTooLarge {
        /// The key.
        key: String,
        /// The value's size in bytes.
        len: usize,
    },
    /// Larger than [`GROUP_LEN_MAX`].
    #[error(
        "the {n_records} records from key {key:?} on have {len} bytes, and the limit for one atomic \
         write is {GROUP_LEN_MAX}; change less at a time"
    )]
    GroupTooLarge {
        /// The first key.
        key: String,
        /// The number of records.
        n_records: usize,
        /// Their size in bytes.
        len: usize,
    },
    /// The namespace has no room.
    #[error(
        "with key {key:?} the framework's state would have {len} bytes, and the limit is {limit}; \
         delete something first"
    )]
    NamespaceFull {
        /// The key that grows most.
        key: String,
        /// The size of all records after the step, in bytes.
        len: usize,
        /// [`REQUESTS_LEN_MAX`] or [`RECORDS_LEN_MAX`].
        limit: usize,
    },
}

/// The kind of input that a step handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// A client's request, which can be failed.
    Request,
    /// Events, notices or a tick.
    Background,
}

/// The size of every record in one namespace.
#[derive(Debug, Clone, Default)]
pub struct Usage {
    /// The bytes of each key with its value.
    lens: BTreeMap<String, usize>,
    total: usize,
}

impl Usage {
    /// The usage of a namespace with these entries.
    pub fn of(entries: &[(String, Vec<u8>)]) -> Self {
        let len = |(key, value): &(String, Vec<u8>)| (key.clone(), key.len() + value.len());
        let lens: BTreeMap<_, _> = entries.iter().map(len).collect();
        let total = lens.values().sum();
        Self { lens, total }
    }

    /// The bytes of all keys and values.
    pub const fn total(&self) -> usize {
        self.total
    }

    /// Counts the atomic groups of one step as written. A step that does not grow the namespace
    /// always has room.
    ///
    /// # Errors
    /// The first limit that the step exceeds. Nothing is counted then.
    pub fn admit(&mut self, groups: &[Vec<KeyValue>], cause: Cause) -> Result<(), LimitError> {
        // The new size of each changed key; 0 after a deletion.
        let mut changed: BTreeMap<&str, usize> = BTreeMap::new();
        let stored = |key: &str| self.lens.get(key).copied().unwrap_or(0);
        // Groups may be committed one by one, so the namespace must hold the largest state.
        let (mut total, mut peak) = (self.total, self.total);
        for group in groups {
            check_group(group)?;
            for (key, value) in group {
                let len = value.as_ref().map_or(0, |value| key.len() + value.len());
                total = total + len - changed.insert(key, len).unwrap_or_else(|| stored(key));
            }
            peak = peak.max(total);
        }
        let deletes = changed
            .iter()
            .any(|(key, len)| *len == 0 && stored(key) > 0);
        let is_new_work = cause == Cause::Request && !deletes;
        let excess = if is_new_work && total > REQUESTS_LEN_MAX.max(self.total) {
            Some((total, REQUESTS_LEN_MAX))
        } else {
            (peak > RECORDS_LEN_MAX.max(self.total)).then_some((peak, RECORDS_LEN_MAX))
        };
        if let Some((len, limit)) = excess {
            let largest = (changed.iter()).max_by_key(|(key, len)| len.saturating_sub(stored(key)));
            let key = largest
                .map(|(key, _)| (*key).to_owned())
                .unwrap_or_default();
            return Err(LimitError::NamespaceFull { key, len, limit });
        }
        for (key, len) in changed {
            match (len, self.lens.get_mut(key)) {
                (0, _) => drop(self.lens.remove(key)),
                (_, Some(known)) => *known = len,
                (_, None) => drop(self.lens.insert(key.to_owned(), len)),
            }
        }
        self.total = total;
        Ok(())
    }
}

/// The size of these records in a commit.
pub(super) fn wire_len(records: &[KeyValue]) -> usize {
    super::fence::len_of(records) + records.len() * OP_OVERHEAD
}

fn check_group(group: &[KeyValue]) -> Result<(), LimitError> {
    group.iter().try_for_each(check_record)?;
    if wire_len(group) <= GROUP_LEN_MAX {
        return Ok(());
    }
    // Only the last record of a key is sent.
    let last: BTreeMap<_, _> = group.iter().map(|record| (&record.0, record)).collect();
    let lens = last
        .values()
        .map(|last_record| wire_len(std::slice::from_ref(*last_record)));
    match (lens.sum(), group.first()) {
        (len, Some((key, _))) if len > GROUP_LEN_MAX => Err(LimitError::GroupTooLarge {
            key: key.clone(),
            n_records: last.len(),
            len,
        }),
        _ => Ok(()),
    }
}

/// Checks the limits of one key and its value. A core can call this before it changes its state,
/// which saves the runtime from loading it again.
///
/// # Errors
/// The key is invalid or too long, or the value is too large.
pub fn check_record((key, value): &KeyValue) -> Result<(), LimitError> {
    if key.len() > KEY_LEN_MAX {
        let start = key.chars().take(QUOTED_CHARS).collect();
        let len = key.len();
        return Err(LimitError::KeyTooLong { start, len });
    }
    if key.is_empty() || key.contains('\0') {
        return Err(LimitError::InvalidKey { key: key.clone() });
    }
    match value.as_ref().map_or(0, Vec::len) {
        len if len > VALUE_LEN_MAX => Err(LimitError::ValueTooLarge {
            key: key.clone(),
            len,
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, len: usize) -> KeyValue {
        (key.to_owned(), Some(vec![0; len]))
    }

    fn holding(total: usize) -> Usage {
        let lens = BTreeMap::from([("old".to_owned(), 100), ("rest".to_owned(), total - 100)]);
        Usage { lens, total }
    }

    #[test]
    fn a_rejected_step_is_not_counted() {
        let mut usage = Usage::default();
        let many_small = (0..500_000).map(|n| put(&n.to_string(), 0)).collect();
        let few_large = (0..16)
            .map(|n| put(&n.to_string(), VALUE_LEN_MAX))
            .collect();
        for (group, expected) in [
            (vec![put("v", VALUE_LEN_MAX + 1)], "key \"v\" has 1048577"),
            (vec![put(&"k".repeat(1025), 0)], "has 1025 bytes"),
            (vec![put("", 0)], "is empty"),
            (vec![("a\0".to_owned(), None)], "NUL"),
            (many_small, "the 500000 records"),
            (few_large, "the 16 records"),
        ] {
            let groups = [vec![put("fits", 1)], group];
            let error = usage.admit(&groups, Cause::Request).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
            assert_eq!(usage.total(), 0);
        }
        let rewritten = vec![put("v", VALUE_LEN_MAX); 17];
        usage.admit(&[rewritten], Cause::Request).unwrap();
        assert_eq!(usage.total(), VALUE_LEN_MAX + 1);
    }

    #[test]
    fn the_reserve_is_for_deletions_and_accepted_work() {
        let admits = |total, group: &[KeyValue], cause| {
            holding(total).admit(&[group.to_vec()], cause).is_ok()
        };
        let delete = |key: &str| (key.to_owned(), None);
        let (full, grow) = (REQUESTS_LEN_MAX, put("new", 500));
        assert!(admits(full - 503, &[put("new", 500)], Cause::Request));
        assert!(!admits(full - 502, &[put("new", 500)], Cause::Request));
        assert!(admits(full, &[put("new", 500)], Cause::Background));
        assert!(admits(full, &[grow.clone(), delete("old")], Cause::Request));
        assert!(!admits(full, &[grow, delete("absent")], Cause::Request));

        let overfull = NAMESPACE_LEN_MAX;
        assert!(!admits(overfull, &[put("new", 0)], Cause::Background));
        assert!(admits(overfull, &[put("old", 97)], Cause::Request));
        assert!(admits(overfull, &[delete("old")], Cause::Request));
    }

    #[test]
    fn a_later_group_makes_no_room_for_an_earlier_one() {
        let groups = [vec![put("new", 50)], vec![("old".to_owned(), None)]];
        let result = holding(RECORDS_LEN_MAX).admit(&groups, Cause::Background);
        assert!(matches!(result, Err(LimitError::NamespaceFull { key, .. }) if key == "new"));
    }
}
