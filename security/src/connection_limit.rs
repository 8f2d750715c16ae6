//! Counts connections by address, so that one unauthenticated client cannot use up a server's open
//! files.
//!
//! `127.0.0.1` and `::1` have no limit, because a proxy on the same machine connects for many
//! clients.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::sys::resource::{Resource, getrlimit};
use tokio::sync::oneshot;

/// The most connections from one address. It exceeds the thousand event listeners that the services
/// framework is measured with.
const PER_ADDRESS_MAX: usize = 1024;
/// If a process may open only few files, one address gets this fraction of them.
const OPEN_FILES_DIVISOR: u64 = 8;

/// The limiter for one kind of connection.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionLimiter {
    kind: &'static str,
    per_address_max: usize,
    slots: Arc<Mutex<ConnectionSlots>>,
}

#[derive(Debug, Default)]
struct ConnectionSlots {
    n_issued: u64,
    by_address: BTreeMap<IpAddr, AddressSlots>,
}

#[derive(Debug, Default)]
struct AddressSlots {
    by_age: BTreeMap<u64, oneshot::Sender<()>>,
    was_logged: bool,
}

/// The connection that is closed when an address has reached its limit.
#[derive(Debug, Clone, Copy)]
pub(crate) enum EvictionOrder {
    Oldest,
    Newest,
}

/// One connection's slot. It counts until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    limiter: ConnectionLimiter,
    address: IpAddr,
    number: u64,
    eviction: oneshot::Receiver<()>,
}

impl ConnectionLimiter {
    /// `kind` is for the log.
    pub(crate) fn new(kind: &'static str) -> Self {
        let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let per_address = usize::try_from(files / OPEN_FILES_DIVISOR).unwrap_or(usize::MAX);
        Self {
            kind,
            per_address_max: per_address.clamp(1, PER_ADDRESS_MAX),
            slots: Arc::default(),
        }
    }

    fn slots(&self) -> MutexGuard<'_, ConnectionSlots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a slot. Returns `None` if there is no room and the newest connection is the one to
    /// close.
    pub(crate) fn acquire(&self, address: IpAddr, order: EvictionOrder) -> Option<ConnectionSlot> {
        let address = address.to_canonical();
        let is_local = address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST;
        let mut slots = self.slots();
        slots.n_issued += 1;
        let number = slots.n_issued;
        let address_slots = slots.by_address.entry(address).or_default();
        if address_slots.by_age.len() >= self.per_address_max && !is_local {
            if !std::mem::replace(&mut address_slots.was_logged, true) {
                tracing::warn!(
                    %address,
                    "one address has {} connections {}, so further ones are closed; block it, or \
                     if it is a proxy let it connect from 127.0.0.1 or from several addresses",
                    self.per_address_max,
                    self.kind,
                );
            }
            match order {
                EvictionOrder::Oldest => drop(address_slots.by_age.pop_first()),
                EvictionOrder::Newest => return None,
            }
        }
        let (evict, eviction) = oneshot::channel();
        address_slots.by_age.insert(number, evict);
        Some(ConnectionSlot {
            limiter: self.clone(),
            address,
            number,
            eviction,
        })
    }
}

impl ConnectionSlot {
    /// Waits until a newer connection has taken this slot.
    pub(crate) async fn evicted(mut self) {
        let _ = (&mut self.eviction).await;
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut slots = self.limiter.slots();
        if let Some(address_slots) = slots.by_address.get_mut(&self.address) {
            address_slots.by_age.remove(&self.number);
            if address_slots.by_age.is_empty() {
                slots.by_address.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_the_oldest_of_the_same_address_is_evicted_and_nothing_leaks() {
        let crowd = ConnectionLimiter {
            per_address_max: 2,
            ..ConnectionLimiter::new("in a test")
        };
        let addresses = [
            "10.0.0.2",
            "10.0.0.1",
            "10.0.0.1",
            "::ffff:10.0.0.1",
            "::1",
            "::1",
            "::1",
        ];
        let slots = addresses.map(|at| {
            crowd
                .acquire(at.parse().unwrap(), EvictionOrder::Oldest)
                .unwrap()
        });
        let lost = slots.map(|place| place.evicted().now_or_never().is_some());
        assert_eq!(lost, [false, true, false, false, false, false, false]);
        assert!(crowd.slots().by_address.is_empty());
    }
}
