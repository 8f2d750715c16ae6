//! Tracks when leased keys of the store expire unless they are written again.
//!
//! [`super`] holds the values and deletes the keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use allotment_types::Timestamp;

type NamespacedLeaseKey = (Arc<str>, Arc<str>);

/// The deadlines of leased keys, by namespace and key and by time.
#[derive(Debug, Default)]
pub(super) struct Leases {
    until: BTreeMap<NamespacedLeaseKey, Timestamp>,
    due: BTreeSet<(Timestamp, NamespacedLeaseKey)>,
}

impl Leases {
    /// Records that a key was written or deleted at `now`. Without `lease_ms`, its lease is
    /// removed.
    pub(super) fn set(
        &mut self,
        namespace: &Arc<str>,
        key: &Arc<str>,
        lease_ms: Option<u64>,
        now: Timestamp,
    ) {
        let name = (Arc::clone(namespace), Arc::clone(key));
        if let Some(until) = self.until.remove(&name) {
            self.due.remove(&(until, name.clone()));
        }
        if let Some(lease_ms) = lease_ms {
            let until = now + Duration::from_millis(lease_ms);
            self.due.insert((until, name.clone()));
            self.until.insert(name, until);
        }
    }

    pub(super) fn next_expiry(&self) -> Option<Timestamp> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Removes and returns the keys whose leases have expired at `now`, grouped by namespace.
    pub(super) fn take_expired(
        &mut self,
        now: Timestamp,
    ) -> BTreeMap<Arc<str>, BTreeSet<Arc<str>>> {
        let mut expired: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        while self.next_expiry().is_some_and(|at| at <= now) {
            let Some((_, (namespace, key))) = self.due.pop_first() else {
                break;
            };
            self.until
                .remove(&(Arc::clone(&namespace), Arc::clone(&key)));
            expired.entry(namespace).or_default().insert(key);
        }
        expired
    }
}
