//! The zones that the agent answers for, and which names in them have others below them. Pure.

use std::collections::BTreeMap;

use allotment_proto::network::DOMAIN;

/// The zones of the names that the master derives from tasks.
pub(super) const BUILT_IN: [&str; 3] = [DOMAIN, "mesos", "thisdcos.directory"];
/// Before a service's name: its ready instances.
pub(super) const TASKS: &str = "tasks.";
/// Before a service's name: all its running instances, ready or not.
pub(super) const ALL: &str = "all.";

pub(super) fn is_below(name: &str, zone: &str) -> bool {
    name.strip_suffix(zone)
        .is_some_and(|prefix| prefix.ends_with('.'))
}

pub(super) fn is_built_in(name: &str) -> bool {
    BUILT_IN.iter().any(|zone| is_below(name, zone))
}

/// The names that have others below them. NXDOMAIN for such a name would tell resolvers that those
/// do not exist either (RFC 8020).
///
/// Each counts only its children, so that most changes take one lookup.
#[derive(Debug, Default)]
pub(super) struct Parents(BTreeMap<String, usize>);

impl Parents {
    /// Adds or removes one use of a name.
    pub(super) fn set(&mut self, name: &str, is_present: bool) {
        let mut rest = name;
        while let Some((_, parent)) = rest.split_once('.') {
            match self.0.get_mut(parent) {
                Some(count) if is_present => return *count += 1,
                Some(count) if *count > 1 => return *count -= 1,
                Some(_) => drop(self.0.remove(parent)),
                None if is_present => drop(self.0.insert(parent.to_owned(), 1)),
                None => return,
            }
            rest = parent;
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }
}
