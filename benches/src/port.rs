//! Ports on which a test's server can restart.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};

/// These are outside the ephemeral range, so no outgoing connection takes one while its server is
/// down.
const PORTS: std::ops::Range<u16> = 12_000..24_000;

/// An unused port of 127.0.0.1, which no other test receives while this process lives.
///
/// # Panics
/// When all are taken.
#[must_use]
pub fn free_port() -> u16 {
    let skipped = usize::try_from(std::process::id()).unwrap_or_default() * 101 % PORTS.len();
    let mut ports = PORTS.cycle().skip(skipped).take(PORTS.len());
    let port = ports.find(|port| claim(*port));
    port.expect("a free port between 12000 and 24000")
}

/// Claims a port across test processes. An abstract socket belongs to one process until it exits,
/// and is scoped to its network namespace, as ports are.
fn claim(port: u16) -> bool {
    let name = format!("allotment-test-port-{port}");
    let claimed =
        SocketAddr::from_abstract_name(name).and_then(|name| UnixListener::bind_addr(&name));
    let Ok(claimed) = claimed else {
        return false;
    };
    // Hold the claim until the process exits, even if the port is in use now.
    std::mem::forget(claimed);
    TcpListener::bind(("127.0.0.1", port)).is_ok()
}
