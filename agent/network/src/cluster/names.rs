//! The zones that the agent answers for, and which names in them have others below them. Pure.

use std::collections::BTreeMap;

use allotment_proto::network::DOMAIN;

/// The zones of the names that the master derives from tasks.
const BUILT_IN: [&str; 3] = [DOMAIN, "mesos", "thisdcos.directory"];

pub(super) fn is_below(name: &str, zone: &str) -> bool {
    name.strip_suffix(zone)
        .is_some_and(|prefix| prefix.ends_with('.'))
}

pub(super) fn is_built_in(name: &str) -> bool {
    BUILT_IN.iter().any(|zone| is_below(name, zone))
}

/// How many declared names lie below each name. NXDOMAIN for such a name would tell resolvers that
/// those do not exist either (RFC 8020).
#[derive(Debug, Default)]
pub(super) struct Parents(BTreeMap<String, usize>);

impl Parents {
    /// Increments or decrements the counts of a name's parents.
    pub(super) fn set(&mut self, name: &str, is_present: bool) {
        if is_built_in(name) {
            return;
        }
        let mut rest = name;
        while let Some((_, parent)) = rest.split_once('.') {
            match self.0.get_mut(parent) {
                Some(count) if is_present => *count += 1,
                Some(count) if *count > 1 => *count -= 1,
                None if is_present => drop(self.0.insert(parent.to_owned(), 1)),
                Some(_) | None => drop(self.0.remove(parent)),
            }
            rest = parent;
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }
}
