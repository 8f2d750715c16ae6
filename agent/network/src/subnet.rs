//! Ranges of IPv4 addresses.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

/// An IPv4 range such as `10.213.7.0/24`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subnet {
    first: u32,
    length: u8,
}

impl Subnet {
    /// The range of that length that holds `address`; lengths above 32 count as 32.
    pub fn around(address: Ipv4Addr, length: u8) -> Self {
        let length = length.min(32);
        let first = address.to_bits() & mask(length);
        Self { first, length }
    }

    pub fn length(self) -> u8 {
        self.length
    }

    pub(crate) fn netmask(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(mask(self.length))
    }

    /// The address at this zero-based offset, wrapping around at the end.
    pub fn at(self, offset: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.first | offset & !mask(self.length))
    }

    pub fn contains(self, address: Ipv4Addr) -> bool {
        address.to_bits() & mask(self.length) == self.first
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.at(0)) || other.contains(self.at(0))
    }

    /// A /24 of this range that the host does not route yet. The search begins at index `start`, so
    /// that hosts differ.
    ///
    /// Routes wider than this range, such as a VPN's 10.0.0.0/8, are treated like default routes:
    /// the /24 is carved out of them.
    pub fn free_part(self, routed: &[Self], start: u32) -> Option<Self> {
        let n_parts = 1_u32 << 24_u8.saturating_sub(self.length);
        let parts = (0..n_parts).map(|n| self.at((start.wrapping_add(n) % n_parts) << 8));
        let mut parts = parts.map(|first| Self::around(first, 24));
        parts.find(|part| part.is_free(self, routed))
    }

    /// Whether [`Subnet::free_part`] of `pool` may return this subnet.
    pub fn is_free(self, pool: Self, routed: &[Self]) -> bool {
        let mut narrow = routed
            .iter()
            .filter(|route| route.length >= pool.length.max(1));
        pool.contains(self.at(0)) && !narrow.any(|route| route.overlaps(self))
    }
}

fn mask(length: u8) -> u32 {
    u32::MAX
        .checked_shl(32 - u32::from(length))
        .unwrap_or_default()
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.at(0), self.length)
    }
}

/// Why a text is not a [`Subnet`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SubnetParseError {
    /// The text is not an IPv4 address with a prefix length.
    #[error("{text:?} is not a valid CIDR range, such as 10.213.0.0/16")]
    NotCidr {
        /// The rejected text.
        text: String,
    },
    /// The address is not the first of its range.
    #[error("{text} has host bits set; use {subnet}")]
    HostBitsSet {
        /// The rejected text.
        text: String,
        /// The range that contains the address.
        subnet: Subnet,
    },
}

impl FromStr for Subnet {
    type Err = SubnetParseError;

    fn from_str(text: &str) -> Result<Self, SubnetParseError> {
        let parts = text.split_once('/').and_then(|(address, length)| {
            let length = length.parse().ok().filter(|length| *length <= 32)?;
            Some((address.parse::<Ipv4Addr>().ok()?, length))
        });
        let (address, length) = parts.ok_or_else(|| SubnetParseError::NotCidr {
            text: text.to_owned(),
        })?;
        let subnet = Self::around(address, length);
        if subnet.at(0) != address {
            return Err(SubnetParseError::HostBitsSet {
                text: text.to_owned(),
                subnet,
            });
        }
        Ok(subnet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnet(text: &str) -> Subnet {
        text.parse().unwrap()
    }

    #[test]
    fn ranges_are_read_and_written() {
        for text in ["10.213.0.0/16", "0.0.0.0/0", "192.0.2.7/32"] {
            assert_eq!(subnet(text).to_string(), text);
        }
        for wrong in ["10.213.0.0", "10.213.0.0/33", "x/8", "/", "::/8"] {
            assert!(wrong.parse::<Subnet>().is_err(), "{wrong}");
        }
        let middle = "10.213.7.1/24".parse::<Subnet>().unwrap_err().to_string();
        assert!(middle.contains("10.213.7.0/24"), "{middle}");
    }

    #[test]
    fn routed_subnets_are_skipped() {
        let pool = subnet("10.213.0.0/16");
        assert_eq!(pool.free_part(&[], 5), Some(subnet("10.213.5.0/24")));
        assert_eq!(pool.free_part(&[], 256 + 5), pool.free_part(&[], 5));
        let routed = ["10.213.254.0/23", "10.213.0.9/32", "10.213.1.0/25"].map(subnet);
        assert_eq!(pool.free_part(&routed, 254), Some(subnet("10.213.2.0/24")));
        assert_eq!(pool.free_part(&[pool], 0), None);
    }

    #[test]
    fn a_default_route_and_a_wide_one_leave_room() {
        let pool = subnet("10.213.0.0/16");
        let routed = ["0.0.0.0/0", "10.0.0.0/8"].map(subnet);
        assert_eq!(pool.free_part(&routed, 0), Some(subnet("10.213.0.0/24")));
    }
}
