//! The network's durable state: keys and values in a reserved namespace of the store.
//!
//! It has no registry record type of its own, because an older master exits when it reads an
//! unknown record, and a new leader writes this state without any operator request.

use std::collections::BTreeMap;

use allotment_proto::allot;
use bytes::Bytes;
use prost::Message;

use super::super::registry::StoreNamespace;
use super::labels::FrontendPort;

/// The store namespace of subnets, virtual IPs and published ports.
pub const NAMESPACE: &str = "allotment/network";

/// Keeps one commit far below the size of a log entry.
const BATCH_MAX: usize = 100;
/// A commit ends with the value that takes its size past this limit.
const BATCH_BYTES: usize = 512 * 1024;

/// A stored value, whose key is `PREFIX` followed by a name.
pub(crate) trait StoredNetworkValue: Message + Default {
    const PREFIX: &'static str;

    fn to_stored(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// `None` if the value is unreadable.
    fn from_stored(value: &[u8]) -> Option<Self> {
        Self::decode(value).ok()
    }
}

/// An agent's report and subnet, keyed by agent id.
#[derive(Clone, PartialEq, Message)]
pub(super) struct AgentClaim {
    /// Its last report, without `routed` and `problems`.
    #[prost(message, required, tag = "1")]
    pub(super) report: allot::NetworkReport,
    /// The first address of the /24 that is reserved for the agent.
    #[prost(fixed32, optional, tag = "2")]
    pub(super) subnet: Option<u32>,
}

/// A domain's owner, keyed by domain. It is stored only while several principals request the
/// domain.
#[derive(Clone, PartialEq, Message)]
pub(super) struct DomainClaim {
    #[prost(string, optional, tag = "1")]
    pub(super) principal: Option<String>,
}

/// A service's virtual IP, aliases and ports, keyed by service name.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ServiceClaim {
    #[prost(fixed32, optional, tag = "1")]
    pub(super) vip: Option<u32>,
    /// The domain of its framework.
    #[prost(string, required, tag = "2")]
    pub(super) domain: String,
    #[prost(string, required, tag = "3")]
    pub(super) role: String,
    /// A current or former task of the service in that role, for access control.
    #[prost(string, required, tag = "4")]
    pub(super) task_id: String,
    #[prost(string, repeated, tag = "5")]
    pub(super) aliases: Vec<String>,
    #[prost(message, repeated, tag = "6")]
    pub(super) ports: Vec<PortClaim>,
    /// When the service lost its last task, in nanoseconds since the Unix epoch.
    #[prost(uint64, optional, tag = "7")]
    pub(super) unused_since: Option<u64>,
    /// The `FRAMEWORK/KEY` of the definition that keeps it in use without tasks.
    #[prost(string, optional, tag = "8")]
    pub(super) definition: Option<String>,
    /// The aliases of that definition.
    #[prost(string, repeated, tag = "9")]
    pub(super) defined_aliases: Vec<String>,
}

/// A published port, or a port from a `VIP_` label.
#[derive(Clone, PartialEq, Message)]
pub(super) struct PortClaim {
    #[prost(message, required, tag = "1")]
    pub(super) frontend: FrontendPort,
    /// The domain of its framework.
    #[prost(string, required, tag = "2")]
    pub(super) domain: String,
    #[prost(string, required, tag = "3")]
    pub(super) team: String,
    /// When the last task stopped serving the port, in nanoseconds since the Unix epoch.
    #[prost(uint64, optional, tag = "4")]
    pub(super) unused_since: Option<u64>,
}

/// A zone, keyed by the id of the framework that declares services.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ZoneClaim {
    #[prost(string, required, tag = "1")]
    pub(super) name: String,
    #[prost(message, required, tag = "2")]
    pub(super) range: allot::Ipv4Range,
    /// Whether the name and the range, respectively, were granted.
    #[prost(bool, required, tag = "3")]
    pub(super) has_name: bool,
    #[prost(bool, required, tag = "4")]
    pub(super) has_range: bool,
}

/// A declared service with its granted virtual IP and ports, keyed by `FRAMEWORK/KEY`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct DeclaredClaim {
    #[prost(message, required, tag = "1")]
    pub(super) service: allot::DeclaredService,
    #[prost(fixed32, optional, tag = "2")]
    pub(super) vip: Option<u32>,
    #[prost(message, repeated, tag = "3")]
    pub(super) published: Vec<FrontendPort>,
}

impl StoredNetworkValue for ZoneClaim {
    const PREFIX: &'static str = "zone/";
}

impl StoredNetworkValue for DeclaredClaim {
    const PREFIX: &'static str = "declared/";
}

impl StoredNetworkValue for AgentClaim {
    const PREFIX: &'static str = "agent/";
}

impl StoredNetworkValue for DomainClaim {
    const PREFIX: &'static str = "domain/";
}

impl StoredNetworkValue for ServiceClaim {
    const PREFIX: &'static str = "service/";
}

/// All readable values of one kind, with their names.
pub(super) fn load<T: StoredNetworkValue>(
    stored: &StoreNamespace,
) -> impl Iterator<Item = (&str, T)> {
    stored.iter().filter_map(|(key, entry)| {
        Some((key.strip_prefix(T::PREFIX)?, T::from_stored(&entry.value)?))
    })
}

/// Changes that are not committed yet.
#[derive(Debug, Default)]
pub(super) struct PendingNetworkWrites(BTreeMap<String, Option<Bytes>>);

impl PendingNetworkWrites {
    /// `None` deletes the value.
    pub(super) fn put<T: StoredNetworkValue>(&mut self, name: &str, value: Option<&T>) {
        let value = value.map(T::to_stored);
        self.0.insert(format!("{}{name}", T::PREFIX), value);
    }

    pub(super) fn take_batch(&mut self) -> Option<Vec<allot::StoreOperation>> {
        if self.0.is_empty() {
            return None;
        }
        let mut n_bytes = 0;
        let next = || {
            let (key, value) = (n_bytes < BATCH_BYTES).then(|| self.0.pop_first())??;
            n_bytes += value.as_ref().map_or(0, Bytes::len);
            Some((key, value))
        };
        let batch = std::iter::from_fn(next).take(BATCH_MAX);
        let operation = |(key, value)| allot::StoreOperation {
            key,
            value,
            ..Default::default()
        };
        Some(batch.map(operation).collect())
    }
}
