//! A container's network settings.

use std::collections::BTreeMap;

use allotment_network::{Dns, HostPortMapping, NetworkScope, RequestedNetwork};

/// The network of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerNetworkSpec {
    /// The kind of network; `None`: the host's.
    pub kind: Option<RequestedNetwork>,
    /// The host ports that are forwarded to it.
    pub ports: Vec<HostPortMapping>,
    /// Its host name; `None`: the host's, or a short generated one if it has its own network.
    pub hostname: Option<String>,
    /// The domain of its host name, for `/etc/hosts`.
    pub domainname: Option<String>,
    /// Additional names and addresses for `/etc/hosts`.
    pub hosts: Vec<(String, String)>,
    /// DNS settings that override those of its network.
    pub dns: Dns,
    /// The host's search domains follow those of `dns`, which otherwise replace them.
    pub keeps_search: bool,
    /// The labels that are passed to network plugins.
    pub labels: BTreeMap<String, String>,
    /// Its search domains and, with the `CLOSED` label, the top-level role to which access to it is
    /// restricted.
    pub scope: NetworkScope,
    /// It uses the cluster's DNS server, where the agent has one.
    pub resolves_names: bool,
    /// The container of the default executor whose network this is, for all of its tasks.
    pub executor_container: Option<super::ContainerId>,
}
