//! Errors of service labels, declarations, virtual IPs and published ports.

use std::net::Ipv4Addr;

use allotment_proto::network::{PUBLISH, SERVICE};
use allotment_types::IdError;
use ipnet::Ipv4Net;

use super::labels::{FrontendPort, TASKS};

/// Why a task's service or VIP label is invalid.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum ServiceLabelError {
    #[error("the task has aliases or published ports, but no service; add the label {SERVICE}")]
    MissingService,
    #[error(
        "label {PUBLISH} has the invalid entry {entry:?}; use \
         [ADDRESS:]PUBLISHED:TARGET/PROTOCOL with an address in 127.0.0.0/8, ports from 1 to \
         65535, and tcp or udp"
    )]
    InvalidPublishEntry { entry: String },
    #[error("label {PUBLISH} has port {port} twice; remove one")]
    DuplicatePort { port: FrontendPort },
    #[error("alias {alias} starts with \"{TASKS}\", which is reserved for instances; rename it")]
    ReservedAlias { alias: String },
    #[error("label {key} has too many entries; use at most {max}")]
    TooManyEntries { key: String, max: usize },
    #[error(
        "label {key} has the invalid name {name:?}; use at most {len_max} letters, digits, \
         dots, `-` and `_`, with 1 to {label_max} between two dots"
    )]
    InvalidName {
        key: String,
        name: String,
        len_max: usize,
        label_max: usize,
    },
    #[error(
        "label {key} has the invalid value {value:?}; use /NAME:PORT with a name of at most 150 \
         characters, or ADDRESS:PORT"
    )]
    InvalidVip { key: String, value: String },
}

/// Why a framework cannot use a domain, or a name in it.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum FrameworkDomainError {
    #[error(
        "its framework's name is reserved, or has no ASCII letter or digit; rename the \
         framework"
    )]
    UnusableFrameworkName,
    #[error(
        "the domain {name} belongs to a framework of {owner}; rename one of the frameworks, or \
         remove the other with `allot framework rm`"
    )]
    Taken { name: String, owner: String },
    #[error("the name {name} is outside its framework's domain; use a name that ends in {suffix}")]
    NameOutside { name: String, suffix: String },
}

/// Why a task cannot join a service or use one of its ports.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum ServiceClaimError {
    #[error(
        "port {port} is already published by the declared service {holder}; choose another \
         port, or remove it from that service"
    )]
    PortDeclared { port: FrontendPort, holder: String },
    #[error(
        "port {port} is already published by service {holder} of framework {owner}; choose \
         another port, or {fix}"
    )]
    PortPublished {
        port: FrontendPort,
        holder: String,
        owner: String,
        fix: &'static str,
    },
    #[error(
        "port {port} of virtual IP {name} belongs to team {team} of framework {domain}, until \
         an hour after its last task; choose another name or port in the VIP label"
    )]
    PortOfOtherTeam {
        port: FrontendPort,
        name: String,
        team: String,
        domain: String,
    },
    #[error(
        "service {name} exceeds the cluster's limit of {limit} services; remove others, which \
         are released after a day"
    )]
    TooManyServices { name: String, limit: usize },
    #[error(
        "the tasks of service {name} have more than {alias_limit} aliases or {port_limit} ports \
         together; give them the same labels"
    )]
    TooManyAliasesOrPorts {
        name: String,
        alias_limit: usize,
        port_limit: usize,
    },
}

/// Why a service did not get a virtual IP.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum VipAssignmentError {
    #[error(
        "virtual IP {address} is outside the configured ranges; use /NAME:PORT, or start the \
         masters with --network-literal-vip-range {address}/32"
    )]
    OutOfRange { address: Ipv4Addr },
    #[error("virtual IP {address} belongs to service {holder}; choose another address")]
    Taken { address: Ipv4Addr, holder: String },
    #[error(
        "service {service} has no virtual IP, because all of {pool} is in use; start the \
         masters with a larger --network-vip-range"
    )]
    PoolExhausted { service: String, pool: Ipv4Net },
}

/// Why a framework's readiness report was rejected.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum ReadinessReportError {
    #[error("`readiness` has {count} task ids; send at most {limit} in one call")]
    TooManyTasks { count: usize, limit: usize },
    #[error("`readiness`: {error}")]
    InvalidTaskId { error: IdError },
}

/// Why a defined service gets no name.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum ServiceDefinitionError {
    #[error(transparent)]
    Limit(#[from] ServiceClaimError),
    #[error(transparent)]
    Vip(#[from] VipAssignmentError),
}

/// Why agents cannot listen on a published port.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum PortClashError {
    #[error("port {port} is used by the {name} framework; publish another port")]
    Component {
        port: FrontendPort,
        name: &'static str,
    },
    #[error("port {port} is used by {user}; publish another port")]
    InUse { port: FrontendPort, user: String },
    #[error(
        "port {port} is in the range {first}-{last} that agent {hostname} offers to tasks; \
         publish a port outside that range"
    )]
    Offered {
        port: FrontendPort,
        first: u64,
        last: u64,
        hostname: String,
    },
}

/// Why a task cannot publish its ports.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum PublishPortsError {
    #[error(transparent)]
    Label(#[from] ServiceLabelError),
    #[error(transparent)]
    Claim(#[from] ServiceClaimError),
    #[error(transparent)]
    Clash(#[from] PortClashError),
    #[error("the task cannot publish ports, because {cause}")]
    Domain { cause: FrameworkDomainError },
}

/// Why a framework's DNS zone or virtual IP range is invalid.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum ZoneDeclarationError {
    #[error("the zone {name:?} is invalid; use a DNS name in lower case, such as cluster.local")]
    InvalidName { name: String },
    #[error("the zone {name} overlaps the cluster's own zone {built_in}; choose another")]
    Overlap {
        name: String,
        built_in: &'static str,
    },
    #[error(
        "the range {address}/{prefix_length} is invalid; use unicast addresses with a prefix \
         length from 8 to 32, such as 10.215.0.0/16"
    )]
    InvalidRange {
        address: Ipv4Addr,
        prefix_length: u32,
    },
}

/// Why a declared service was rejected.
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum DeclaredServiceError {
    #[error("the endpoint {address} is not a routable address; use the address of another host")]
    LocalAddress { address: std::net::Ipv4Addr },
    #[error(
        "the name is invalid or outside the zone; use a DNS name in lower case that ends in \
         .{zone}"
    )]
    InvalidName { zone: String },
    #[error("it is an alias of {target:?}, which is no DNS name; correct that")]
    InvalidAlias { target: String },
    #[error("an alias has no virtual IP, ports or endpoints; omit them")]
    AliasWithEndpoints,
    #[error("it has {count} {unit}, and the limit is {limit}; split the service")]
    TooLarge {
        count: usize,
        unit: &'static str,
        limit: usize,
    },
    #[error("the port {number} is invalid; use a number from 1 to 65535")]
    InvalidPort { number: u32 },
    #[error("the port {number}/{protocol} appears twice; remove one")]
    DuplicatePort { number: u32, protocol: &'static str },
    #[error("the port name {name:?} gives no valid SRV name; use a short DNS label in lower case")]
    InvalidPortName { name: String },
    #[error("an endpoint has an invalid id ({error}); correct it")]
    InvalidEndpointId { error: IdError },
    #[error("an endpoint has the invalid host name {hostname:?}; use one DNS label in lower case")]
    InvalidHostname { hostname: String },
    #[error(
        "an endpoint has {targets} target ports for {ports} ports, or one above 65535; give one \
         for each port, or 0"
    )]
    TargetPorts { targets: usize, ports: usize },
    #[error("the framework has reached the limit of {limit} services; remove others")]
    TooManyServices { limit: usize },
    #[error("the cluster's declared services would exceed {limit} bytes; remove others")]
    ClusterFull { limit: usize },
}
