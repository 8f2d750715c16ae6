//! The client of a request on a [site route](super::Routes::site), also behind a standby.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::security::{Credentials, Peer, PeerCertificate};

/// The header in which a standby names the client, as `ADDRESS SCHEME`.
pub(super) const CLIENT: HeaderName = HeaderName::from_static("allot-client");

/// The client that connected to a process of this framework. It is an extension of the requests on
/// site routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct OriginalClient {
    /// Its address.
    pub address: IpAddr,
    /// Whether its connection uses TLS.
    pub is_encrypted: bool,
}

impl OriginalClient {
    /// On a secured cluster, only a process with this one's service account may name another client.
    pub(super) fn of(credentials: &Credentials, peer: &Peer, headers: &HeaderMap) -> Self {
        let is_standby = || match &peer.certified {
            PeerCertificate::Somebody(other) => (credentials.material())
                .and_then(|material| material.identity())
                .is_some_and(|own| (own.kind, own.principal()) == (other.kind, other.principal())),
            PeerCertificate::Nobody | PeerCertificate::Worthless(_) => !credentials.are_there(),
        };
        let named = headers.get(CLIENT).filter(|_| is_standby());
        named.and_then(Self::parse).unwrap_or_else(|| Self {
            address: peer.address.ip().to_canonical(),
            is_encrypted: peer.is_encrypted,
        })
    }

    fn parse(value: &HeaderValue) -> Option<Self> {
        let (address, scheme) = value.to_str().ok()?.split_once(' ')?;
        Some(Self {
            address: address.parse().ok()?,
            is_encrypted: scheme == "https",
        })
    }

    pub(super) fn to_header(self) -> Option<HeaderValue> {
        let scheme = if self.is_encrypted { "https" } else { "http" };
        format!("{} {scheme}", self.address).try_into().ok()
    }
}
