//! Partial endpoint tables: in a large cluster, an agent gets only the endpoints that it uses.
//! `NetworkInterest` in `network.proto` defines the protocol.

use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;

use prost::Message as _;

use crate::MESSAGE_LEN_MAX;
use crate::allot::NetworkEndpoint;
#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use crate::compat::extended_messages::{ExtendedAgentMessage, ExtendedMasterMessage};
use crate::internal::allot::{MasterMessage, NetworkUpdate, master_message};

/// By default, clusters of up to this many agents send every endpoint to all of them.
pub const WHOLE_TABLE_MAX: u32 = 500;
/// An agent that follows more topics gets the whole table.
pub const TOPICS_MAX: usize = 16_384;
/// The record that marks a table as partial.
pub const PARTIAL_RECORD: &str = "_partial";

/// A set of endpoints that an agent can follow. Two sets that share a number only cost traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Topic(u64);

impl From<u64> for Topic {
    fn from(number: u64) -> Self {
        Self(number)
    }
}

impl From<Topic> for u64 {
    fn from(topic: Topic) -> Self {
        topic.0
    }
}

impl Topic {
    /// The backends of a virtual IP, or the container with this address.
    pub fn address(address: impl Into<u32>) -> Self {
        Self(address.into().into())
    }

    /// The endpoints with a DNS name.
    pub fn name(name: &str) -> Self {
        Self(stable_hash(name) | 1 << 63)
    }

    /// A team's containers that have their own address.
    pub fn team(team: &str) -> Self {
        Self::name(&format!("@{team}"))
    }

    /// The argument of [`Self::address`].
    pub fn as_address(self) -> Option<Ipv4Addr> {
        u32::try_from(self.0).ok().map(Ipv4Addr::from)
    }

    /// The name of the record which confirms that a table has these endpoints.
    pub fn record(self) -> String {
        format!("{:x}.{PARTIAL_RECORD}", self.0)
    }

    /// The topic that a record confirms.
    pub fn of_record(name: &str) -> Option<Self> {
        let number = name.strip_suffix(PARTIAL_RECORD)?.strip_suffix('.')?;
        u64::from_str_radix(number, 16).ok().map(Self)
    }

    /// The topics that an endpoint belongs to. Some may repeat.
    pub fn all_of(row: &NetworkEndpoint) -> impl Iterator<Item = Self> {
        let srv = (row.srv.iter()).flat_map(|srv| srv.names.iter().chain([&srv.target]));
        let names = row.names.iter().chain(&row.agent_names).chain(srv);
        let vips = row.backends.iter().map(|backend| backend.frontend.address);
        let team = row.team.as_deref().filter(|_| row.address.is_some());
        (names.map(|name| Self::name(name)))
            .chain(vips.chain(row.address).map(Self::address))
            .chain(team.map(Self::team))
    }
}

/// Whether every table has an endpoint, because it serves a published port or a declared service.
pub fn is_common(row: &NetworkEndpoint) -> bool {
    row.id.starts_with('/') || (row.backends.iter()).any(|it| it.frontend.is_published())
}

/// FNV-1a, which is the same on every machine and in every version.
pub fn stable_hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

impl MasterMessage {
    /// An update for agents that have sent a `NetworkInterest`.
    pub fn compressed(update: &NetworkUpdate) -> std::io::Result<Self> {
        let mut encoder = flate2::write::DeflateEncoder::new(Vec::new(), Default::default());
        encoder.write_all(&update.encode_to_vec())?;
        let header = NetworkUpdate {
            revision: update.revision,
            more: update.more,
            ..NetworkUpdate::default()
        };
        Ok(Self {
            message: Some(master_message::Message::Network(header)),
            compressed_network: Some(encoder.finish()?.into()),
            ..Self::default()
        })
    }

    /// The message, with its update decompressed.
    pub fn expand(mut self) -> std::io::Result<Self> {
        if let Some(compressed) = self.compressed_network.take().filter(|it| !it.is_empty())
            && let Some(master_message::Message::Network(update)) = &mut self.message
        {
            let mut bytes = Vec::new();
            flate2::read::DeflateDecoder::new(&*compressed)
                .take(MESSAGE_LEN_MAX as u64)
                .read_to_end(&mut bytes)?;
            update.merge(&*bytes)?;
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compressed_update_arrives_whole() {
        let update = NetworkUpdate {
            revision: 7,
            complete: Some(true),
            removed_services: Vec::from_iter((0..500).map(|n| format!("app{n}.services.allot"))),
            ..NetworkUpdate::default()
        };
        let sent = MasterMessage::compressed(&update).unwrap().encode_to_vec();
        assert!(sent.len() < update.encoded_len() / 5);
        let received = MasterMessage::decode(&*sent).unwrap().expand().unwrap();
        assert_eq!(
            received.message,
            Some(master_message::Message::Network(update))
        );
    }
}
