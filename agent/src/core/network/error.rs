//! Errors in the network settings of a container.

use allotment_images::run_options::{PublishOption, RunOptionError};
use allotment_proto::network::{CLOSED, SEARCH};
use allotment_types::Ranges;

use super::SEARCH_DOMAINS_MAX;

/// Why the network settings of a container are rejected. The text follows "asks for".
#[derive(Debug, thiserror::Error)]
pub(in crate::internal::core) enum NetworkRequestError {
    #[error("{count} networks; the limit is 1")]
    TooManyNetworks { count: usize },
    #[error("a network of type USER without a name")]
    UnnamedUserNetwork,
    #[error("published ports without a network; use the bridge network")]
    PortsWithoutNetwork,
    #[error("a specific IP address; omit it to have one assigned")]
    FixedAddress,
    #[error("the host name {name:?}, but {error}")]
    Hostname { name: String, error: RunOptionError },
    #[error(
        "the search domain {domain:?} in the label {SEARCH}; use up to 253 letters, digits, dots, \
         hyphens and underscores"
    )]
    SearchDomain { domain: String },
    #[error("{count} search domains in the label {SEARCH}; the limit is {SEARCH_DOMAINS_MAX}")]
    TooManySearchDomains { count: usize },
    #[error("the label {CLOSED}={value}; use true or false")]
    ClosedLabel { value: String },
    #[error(
        "host port {port}, which is not among its resources (ports: {held}); take it from the \
         offer"
    )]
    PortNotHeld { port: u16, held: Ranges },
    #[error("port {port}, which is not a valid port")]
    InvalidPort { port: u32 },
    #[error("a {protocol} port; only tcp and udp ports can be published")]
    UnsupportedProtocol { protocol: String },
    #[error("a published port, but {}", publish.unmatched())]
    UnmatchedPublish { publish: PublishOption },
}
