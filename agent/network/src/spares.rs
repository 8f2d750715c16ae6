//! Network namespaces of exited containers, kept briefly for reuse.
//!
//! Creating and destroying a namespace with a link costs the kernel 3 ms, much of it under a lock
//! that blocks all others. For a sequence of millisecond jobs, that would be most of their cost. An
//! idle namespace takes 300 KiB.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

#[derive(Debug, Default)]
pub(crate) struct SpareNamespaces {
    /// Keyed by address. A namespace keeps its address, so the next container with that address
    /// gets it.
    waiting: BTreeMap<Ipv4Addr, SpareNamespace>,
    /// Whether a task calls [`SpareNamespaces::age`] periodically.
    is_watched: bool,
}

#[derive(Debug)]
struct SpareNamespace {
    namespace: OwnedFd,
    is_old: bool,
}

impl SpareNamespaces {
    /// Keeps a namespace. Returns whether the caller must arrange for [`SpareNamespaces::age`] to
    /// be called until none is left.
    pub(crate) fn keep(&mut self, address: Ipv4Addr, namespace: OwnedFd) -> bool {
        let spare = SpareNamespace {
            namespace,
            is_old: false,
        };
        self.waiting.insert(address, spare);
        !std::mem::replace(&mut self.is_watched, true)
    }

    pub(crate) fn take(&mut self, address: Ipv4Addr) -> Option<OwnedFd> {
        Some(self.waiting.remove(&address)?.namespace)
    }

    /// Drops the namespaces that were already present at the previous call. Returns whether any are
    /// left.
    pub(crate) fn age(&mut self) -> bool {
        self.waiting
            .retain(|_, spare| !std::mem::replace(&mut spare.is_old, true));
        self.is_watched = !self.waiting.is_empty();
        self.is_watched
    }

    pub(crate) fn clear(&mut self) {
        self.waiting.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn a_spare_survives_one_round_and_starts_one_aging_task() {
        let mut spares = SpareNamespaces::default();
        let namespace = || File::open("/dev/null").unwrap().into();
        let [a, b] = [1, 2].map(|last| Ipv4Addr::new(10, 213, 7, last));
        assert!(spares.keep(a, namespace()));
        assert!(spares.age());
        assert!(!spares.keep(b, namespace()));
        assert!(spares.age());
        assert!(spares.take(a).is_none());
        assert!(spares.take(b).is_some());
        assert!(!spares.age());
        assert!(spares.keep(a, namespace()));
    }
}
