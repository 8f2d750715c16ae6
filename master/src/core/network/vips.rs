//! Allocates virtual IPs.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use super::NetworkConfig;
use super::error::VipAssignmentError;

#[derive(Debug)]
pub(super) struct VirtualIpAllocator {
    /// Every range that may hold a virtual IP.
    ranges: Vec<Ipv4Net>,
    /// The range to allocate from.
    pool: Ipv4Net,
    /// The service of each address.
    holders: BTreeMap<u32, String>,
    n_free: u32,
    /// The next address to try. It advances through the pool, so that a released address is reused
    /// as late as possible.
    next: u32,
}

impl VirtualIpAllocator {
    pub(super) fn new(config: &NetworkConfig) -> Self {
        let pool = config.vip_range;
        let (first, end) = bounds(pool);
        Self {
            ranges: config.vip_ranges().collect(),
            pool,
            holders: BTreeMap::new(),
            n_free: end.saturating_sub(first),
            next: first,
        }
    }

    fn is_in_pool(&self, address: u32) -> bool {
        let (first, end) = bounds(self.pool);
        (first..end).contains(&address)
    }

    /// Gives this address to a service.
    pub(super) fn assign(
        &mut self,
        address: u32,
        service: &str,
    ) -> Result<u32, VipAssignmentError> {
        let ip = Ipv4Addr::from(address);
        if !self.ranges.iter().any(|range| range.contains(&ip)) {
            return Err(VipAssignmentError::OutOfRange { address: ip });
        }
        if let Some(holder) = self.holders.get(&address) {
            return Err(VipAssignmentError::Taken {
                address: ip,
                holder: holder.to_owned(),
            });
        }
        self.holders.insert(address, service.to_owned());
        self.n_free -= u32::from(self.is_in_pool(address));
        Ok(address)
    }

    /// Gives the next free address to a service.
    pub(super) fn allocate(&mut self, service: &str) -> Result<u32, VipAssignmentError> {
        let (first, end) = bounds(self.pool);
        let candidates = (self.next..end).chain(first..self.next);
        let mut candidates = candidates.take_while(|_| self.n_free > 0);
        let Some(address) = candidates.find(|address| !self.holders.contains_key(address)) else {
            return Err(VipAssignmentError::PoolExhausted {
                service: service.to_owned(),
                pool: self.pool,
            });
        };
        self.next = address + 1;
        self.assign(address, service)
    }

    pub(super) fn release(&mut self, address: u32) {
        if self.holders.remove(&address).is_some() {
            self.n_free += u32::from(self.is_in_pool(address));
        }
    }
}

/// The first usable address, and the one after the last.
fn bounds(pool: Ipv4Net) -> (u32, u32) {
    (
        u32::from(pool.network()).saturating_add(1),
        pool.broadcast().into(),
    )
}
