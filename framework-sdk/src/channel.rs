//! Connections to masters and agents, and readable messages for their failures.

use std::error::Error;
use std::time::Duration;

use allotment_client::channel::innermost;
use allotment_client::enroll::keep;
use allotment_security::{Credentials, PrincipalKind};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// A TCP connection takes milliseconds, but an attempt to reach a host that drops packets would
/// never end.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A master that is suspended or partitioned is detected within twice this time, so its successor
/// is found long before heartbeats are missed.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// Why there is no connection to a master or an agent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PeerConnectError {
    #[error("address {url:?} is not of the form http://host:port")]
    WrongScheme { url: String },
    #[error("address {url:?} is not of the form http://host:port: {cause}")]
    InvalidAddress { url: String, cause: String },
    #[error("{0}")]
    Credentials(String),
    #[error(
        "cannot reach {role} {address}: {cause}; check that `{command}` is running there and that \
         the address is correct"
    )]
    Unreachable {
        role: String,
        address: String,
        cause: String,
        command: String,
    },
}

/// An endpoint for `url`, which must be `http://host:port`.
pub(crate) fn endpoint(url: &str) -> Result<Endpoint, PeerConnectError> {
    if !url.starts_with("http://") {
        return Err(PeerConnectError::WrongScheme {
            url: url.to_owned(),
        });
    }
    Ok(
        allotment_client::channel::endpoint(url, CONNECT_TIMEOUT, KEEPALIVE)
            .map_err(|error| PeerConnectError::InvalidAddress {
                url: url.to_owned(),
                cause: error.to_string(),
            })?
            // A batch of a few thousand updates fits without waiting for the receiver's window.
            .initial_stream_window_size(1 << 20)
            .initial_connection_window_size(4 << 20),
    )
}

/// Connects to `url`. `role` and `command` name the component that should be listening there.
pub(crate) async fn connect(
    url: &str,
    role: &str,
    command: &str,
) -> Result<Channel, PeerConnectError> {
    let address = url.strip_prefix("http://").unwrap_or(url);
    let credentials = Credentials::of_process()
        .map_err(|error| PeerConnectError::Credentials(error.to_string()))?;
    let kind = if role == "agent" {
        PrincipalKind::Agent
    } else {
        PrincipalKind::Master
    };
    if credentials.are_there() {
        tokio::spawn(keep(credentials.clone(), Vec::new()));
    }
    let connected = credentials.connect(&endpoint(url)?, kind).await;
    connected.map_err(|error| PeerConnectError::Unreachable {
        role: role.to_owned(),
        address: address.to_owned(),
        cause: innermost(&error),
        command: command.to_owned(),
    })
}

/// A readable form of a status: its message, or the description of its code if it has none.
pub(crate) fn status_text(status: &Status) -> String {
    match status.code() {
        Code::Unimplemented => {
            "the server does not implement this API; check the address and the version".to_owned()
        }
        _ if is_not_grpc(status) => "the server does not speak gRPC; check the address".to_owned(),
        code if status.message().is_empty() => code.description().to_owned(),
        _ => match status.source() {
            Some(source) => format!("{}: {}", status.message(), innermost(source)),
            None => status.message().to_owned(),
        },
    }
}

/// Whether the server responded in another protocol. Only the message tells this from other errors.
fn is_not_grpc(status: &Status) -> bool {
    matches!(status.code(), Code::Unknown | Code::Internal)
        && status.message().contains("content-type")
}
