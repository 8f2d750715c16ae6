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

/// Above the thousand listeners that *services* is measured with.
const PER_ADDRESS_MAX: usize = 1024;
/// If a process may open only few files, one address gets this fraction of them.
const PART_OF_FILES: u64 = 8;

/// The limiter for one kind of connection.
#[derive(Debug, Clone)]
pub(crate) struct Crowd {
    kind: &'static str,
    per_address_max: usize,
    places: Arc<Mutex<Places>>,
}

#[derive(Debug, Default)]
struct Places {
    n_given: u64,
    by_address: BTreeMap<IpAddr, Held>,
}

#[derive(Debug, Default)]
struct Held {
    by_age: BTreeMap<u64, oneshot::Sender<()>>,
    was_logged: bool,
}

/// The connection that is closed when an address has reached its limit.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Yields {
    Oldest,
    Newest,
}

/// One connection's slot. It counts until it is dropped.
#[derive(Debug)]
pub(crate) struct Place {
    crowd: Crowd,
    address: IpAddr,
    number: u64,
    kept: oneshot::Receiver<()>,
}

impl Crowd {
    /// `kind` is for the log.
    pub(crate) fn new(kind: &'static str) -> Self {
        let files = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let part = usize::try_from(files / PART_OF_FILES).unwrap_or(usize::MAX);
        Self {
            kind,
            per_address_max: part.clamp(1, PER_ADDRESS_MAX),
            places: Arc::default(),
        }
    }

    fn places(&self) -> MutexGuard<'_, Places> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a slot. Returns `None` if there is no room and the newest connection is the one to
    /// close.
    pub(crate) fn enter(&self, address: IpAddr, yields: Yields) -> Option<Place> {
        let address = address.to_canonical();
        let is_local = address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST;
        let mut places = self.places();
        places.n_given += 1;
        let number = places.n_given;
        let held = places.by_address.entry(address).or_default();
        if held.by_age.len() >= self.per_address_max && !is_local {
            if !std::mem::replace(&mut held.was_logged, true) {
                tracing::warn!(
                    %address,
                    "one address has {} connections {}, so further ones are closed; block it, or \
                     if it is a proxy let it connect from 127.0.0.1 or from several addresses",
                    self.per_address_max,
                    self.kind,
                );
            }
            match yields {
                Yields::Oldest => drop(held.by_age.pop_first()),
                Yields::Newest => return None,
            }
        }
        let (keeps, kept) = oneshot::channel();
        held.by_age.insert(number, keeps);
        Some(Place {
            crowd: self.clone(),
            address,
            number,
            kept,
        })
    }
}

impl Place {
    /// Waits until a newer connection has taken this slot.
    pub(crate) async fn lost(mut self) {
        let _ = (&mut self.kept).await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut places = self.crowd.places();
        if let Some(held) = places.by_address.get_mut(&self.address) {
            held.by_age.remove(&self.number);
            if held.by_age.is_empty() {
                places.by_address.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_the_oldest_of_the_same_address_yields_and_nothing_stays_behind() {
        let crowd = Crowd {
            per_address_max: 2,
            ..Crowd::new("in a test")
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
        let places = addresses.map(|at| crowd.enter(at.parse().unwrap(), Yields::Oldest).unwrap());
        let lost = places.map(|place| place.lost().now_or_never().is_some());
        assert_eq!(lost, [false, true, false, false, false, false, false]);
        assert!(crowd.places().by_address.is_empty());
    }
}
