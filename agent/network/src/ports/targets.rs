//! Where a proxy sends its clients.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use crate::networks::lock;

/// How many targets one client tries.
const TRIES_MAX: usize = 3;

/// Round-robin target addresses. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Targets(Arc<Mutex<(Vec<SocketAddr>, usize)>>);

impl From<SocketAddr> for Targets {
    fn from(only: SocketAddr) -> Self {
        Self(Arc::new(Mutex::new((vec![only], 0))))
    }
}

impl Targets {
    pub(crate) fn set(&self, all: Vec<SocketAddr>) {
        lock(&self.0).0 = all;
    }

    pub(super) fn contains(&self, target: SocketAddr) -> bool {
        lock(&self.0).0.contains(&target)
    }

    /// The next target in rotation, followed by the fallbacks.
    pub(super) fn next(&self) -> Vec<SocketAddr> {
        let (all, turn) = &mut *lock(&self.0);
        *turn = (*turn + 1) % all.len().max(1);
        let (before, after) = all.split_at(*turn);
        after
            .iter()
            .chain(before)
            .take(TRIES_MAX)
            .copied()
            .collect()
    }
}
