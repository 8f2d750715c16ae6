//! The ingress' values in the store. The edge watches those below [`WATCHED_PREFIX`], and passes
//! them on to the nodes.

use std::collections::BTreeMap;

use allotment_routes::internal::timeout_entry;
use allotment_routes::internal::wire::{IngressSettings, Route, ServiceDefinition};
use bytes::Bytes;
use prost::Message;

use super::super::durable::StoredNetworkValue;

pub(crate) const WATCHED_PREFIX: &str = "ingress/";
pub(crate) const SETTINGS_KEY: &str = "ingress/settings";
pub(crate) const NODE_PREFIX: &str = "ingress/node/";
pub(crate) const ROUTES_PREFIX: &str = "ingress/routes/";

/// An agent that serves, keyed by its id.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StoredNode {
    #[prost(string, tag = "1")]
    pub(crate) hostname: String,
    /// Where clients reach it.
    #[prost(string, tag = "2")]
    pub(crate) address: String,
    #[prost(string, repeated, tag = "3")]
    pub(crate) groups: Vec<String>,
    /// Agents that share this cannot both have the ports.
    #[prost(string, tag = "4")]
    pub(crate) machine: String,
    /// The name in its certificate. Only that one may open its stream, which has the keys.
    #[prost(string, optional, tag = "5")]
    pub(crate) certificate: Option<String>,
}

/// A definition that has routes or warnings, keyed by `FRAMEWORK/KEY`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StoredRoutes {
    #[prost(message, required, tag = "1")]
    pub(crate) definition: ServiceDefinition,
    /// When each route was first declared, in nanoseconds since the Unix epoch. The earliest of equal
    /// routes is published.
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) declared_at: Vec<u64>,
    /// Why routes are not accepted, by their index.
    #[prost(btree_map = "uint32, string", tag = "3")]
    pub(crate) problems: BTreeMap<u32, String>,
}

impl StoredRoutes {
    /// Each route, with the reason why it is not accepted.
    pub(crate) fn routes(&self) -> impl Iterator<Item = (&Route, Option<&String>)> {
        let numbered = (0..).zip(&self.definition.routes);
        numbered.map(|(index, route)| (route, self.problems.get(&index)))
    }
}

/// The team of a host name, keyed by that name.
#[derive(Clone, PartialEq, Message)]
pub(super) struct HostClaim {
    #[prost(string, tag = "1")]
    pub(super) team: String,
    /// When the team removed its last route for it, in nanoseconds since the Unix epoch.
    #[prost(uint64, optional, tag = "2")]
    pub(super) unused_since: Option<u64>,
}

impl StoredNetworkValue for IngressSettings {
    const PREFIX: &'static str = SETTINGS_KEY;
}

impl StoredNetworkValue for StoredNode {
    const PREFIX: &'static str = NODE_PREFIX;
}

impl StoredNetworkValue for StoredRoutes {
    const PREFIX: &'static str = ROUTES_PREFIX;

    fn to_stored(&self) -> Bytes {
        let mut stored = self.clone();
        stored.definition = timeout_entry::outgoing(stored.definition);
        stored.encode_to_vec().into()
    }

    fn from_stored(value: &[u8]) -> Option<Self> {
        let mut stored = Self::decode(value).ok()?;
        stored.definition = timeout_entry::incoming(stored.definition);
        Some(stored)
    }
}

impl StoredNetworkValue for HostClaim {
    const PREFIX: &'static str = "ingress-host/";
}

#[cfg(test)]
mod tests {
    use allotment_routes::wire as released;

    use super::*;

    /// The part of the value that has the routes, as 0.3.0 reads and writes it.
    #[derive(Clone, PartialEq, Message)]
    struct ReleasedRoutes {
        #[prost(message, required, tag = "1")]
        definition: released::ServiceDefinition,
    }

    #[test]
    fn a_stored_timeout_survives_an_upgrade_and_a_rollback() {
        let mut old = ReleasedRoutes::default();
        old.definition.routes.push(released::Route {
            task_ports: [("/timeout".to_owned(), 300)].into(),
            ..Default::default()
        });
        let loaded = StoredRoutes::from_stored(&old.encode_to_vec()).unwrap();
        let expected = Route {
            response_timeout_seconds: 300,
            ..Route::default()
        };
        assert_eq!(loaded.definition.routes, [expected]);
        assert_eq!(ReleasedRoutes::decode(loaded.to_stored()).unwrap(), old);
        assert_eq!(StoredRoutes::from_stored(&loaded.to_stored()), Some(loaded));
    }
}
