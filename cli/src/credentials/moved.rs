//! Recognizes the user's cluster at an address that the user's credentials do not list, as after a
//! restore on new machines.
//!
//! The test is a TLS handshake, which succeeds only with a master whose certificate the cluster's
//! CA signed. Any other server is rejected before it sees the user's certificate.

use std::time::Duration;

use allotment_security::{Credentials, PrincipalKind};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

/// The longest delay that an address without any response adds to a command.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a master of the credentials' cluster serves at one of these `host:port` addresses.
async fn has_master(credentials: &Credentials, addresses: &[String]) -> bool {
    let handshake = async |address: &String| {
        let (host, port) = address.rsplit_once(':')?;
        let opening = credentials.open(PrincipalKind::Master, host, port.parse().ok()?);
        let opened = tokio::time::timeout(HANDSHAKE_TIMEOUT, opening).await;
        opened.ok()?.ok().map(drop)
    };
    let handshakes: FuturesUnordered<_> = addresses.iter().map(handshake).collect();
    handshakes.any(async |outcome| outcome.is_some()).await
}

async fn probe(credentials: Credentials, named: &[String]) -> Option<Credentials> {
    if !has_master(&credentials, named).await {
        return None;
    }
    let material = credentials.material()?;
    // A command stores its cluster's addresses in the credentials file. While the listed masters
    // still serve, the named ones may be a test restore, which must not become the default.
    if has_master(&credentials, &material.masters).await {
        return Credentials::new(material).ok();
    }
    Some(credentials)
}

/// The credentials, if one of the `named` addresses belongs to their cluster. Blocks.
pub(super) fn if_same_cluster(credentials: Credentials, named: &[String]) -> Option<Credentials> {
    // The caller may or may not be inside a runtime, so this has a thread of its own.
    let run = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().ok()?;
        let outcome = runtime.block_on(probe(credentials, named));
        // A name lookup that timed out may still be running.
        runtime.shutdown_background();
        outcome
    };
    std::thread::scope(|scope| scope.spawn(run).join().ok().flatten())
}
