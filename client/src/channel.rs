//! Connections over gRPC.

use std::error::Error;
use std::time::Duration;

use tonic::transport::Endpoint;

/// An endpoint for `url` (`http://host:port`), not connected yet.
///
/// A peer that is suspended or partitioned is detected within twice `keep_alive`.
///
/// # Errors
/// `url` is not a valid address.
pub fn endpoint(
    url: &str,
    connect_timeout: Duration,
    keep_alive: Duration,
) -> Result<Endpoint, tonic::transport::Error> {
    Ok(Endpoint::from_shared(url.to_owned())?
        .connect_timeout(connect_timeout)
        .http2_keep_alive_interval(keep_alive)
        .keep_alive_timeout(keep_alive)
        // hyper also counts a connection as idle if a response stream outlives its `Channel`.
        .keep_alive_while_idle(true)
        .tcp_nodelay(true))
}

/// The last error of a chain: "Connection refused" rather than "transport error".
pub fn innermost(error: &(dyn Error + 'static)) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}
