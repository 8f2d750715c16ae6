//! Keeps a framework's keys apart from the runtime's, which share its namespace.
//!
//! The runtime's keys keep their names, because processes of earlier versions elect and fence by
//! them. A record with one of those names is stored under a prefix instead. So is a record whose
//! name is one of them with that prefix already, which makes the mapping reversible.

use super::fence::{EPOCH, LEADER};
use crate::default_role;

const ESCAPE: &str = "allot.record/";

/// The runtime's keys in one namespace.
#[derive(Debug, Clone)]
pub(crate) struct RuntimeKeys {
    /// The configured key of the election.
    pub(crate) election: String,
}

impl Default for RuntimeKeys {
    fn default() -> Self {
        let election = LEADER.to_owned();
        Self { election }
    }
}

impl RuntimeKeys {
    fn contains(&self, key: &str) -> bool {
        [EPOCH, LEADER, default_role::KEY, &self.election].contains(&key)
    }

    fn is_escaped(&self, key: &str) -> bool {
        self.contains(key.trim_start_matches(ESCAPE))
    }

    /// The key in the store for a record's name.
    pub(crate) fn to_stored(&self, name: String) -> String {
        if self.is_escaped(&name) {
            format!("{ESCAPE}{name}")
        } else {
            name
        }
    }

    /// The record's name for a key in the store, or `None` for a key of the runtime.
    pub(crate) fn to_name(&self, key: String) -> Option<String> {
        if self.is_escaped(&key) {
            key.strip_prefix(ESCAPE).map(str::to_owned)
        } else {
            Some(key)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_collide_are_changed_and_all_come_back() {
        let election = "chief".to_owned();
        let keys = RuntimeKeys { election };
        for (name, stored) in [
            ("leader", "allot.record/leader"),
            ("epoch", "allot.record/epoch"),
            ("default-role", "allot.record/default-role"),
            ("chief", "allot.record/chief"),
            ("allot.record/epoch", "allot.record/allot.record/epoch"),
            ("allot.record/other", "allot.record/other"),
            ("leaders", "leaders"),
        ] {
            assert_eq!(keys.to_stored(name.to_owned()), stored);
            assert_eq!(keys.to_name(stored.to_owned()).as_deref(), Some(name));
        }
        assert_eq!(keys.to_name("chief".to_owned()), None);
    }
}
