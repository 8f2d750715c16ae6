//! The IP address that the agent reports for tasks on the host's network.

use std::net::IpAddr;
use std::time::Duration;

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;

/// A name server that is down must not keep the agent from starting.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The first of: the advertised `host` if it is an address, the address that the agent listens on,
/// the address of `host`, and that of the first interface. The last two are never a loopback address,
/// which Debian gives to the machine's own name.
pub(super) async fn host_address(host: &str, listen: IpAddr) -> Option<IpAddr> {
    let literal = host.trim_matches(['[', ']']).parse().ok();
    if let Some(address) = literal.or_else(|| Some(listen).filter(|ip| !ip.is_unspecified())) {
        return Some(address);
    }
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await;
    let resolved = lookup
        .into_iter()
        .flatten()
        .flatten()
        .map(|found| found.ip());
    let usable = resolved.filter(|ip| !ip.is_loopback());
    usable
        .min_by_key(IpAddr::is_ipv6)
        .or_else(first_interface_address)
}

fn first_interface_address() -> Option<IpAddr> {
    let interfaces = getifaddrs().ok()?;
    let up = interfaces.filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP));
    up.filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()))
        .find(|ip| !ip.is_loopback() && !ip.is_link_local())
        .map(IpAddr::V4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_advertised_address_wins_over_the_listening_one() {
        let listen = IpAddr::from([127, 0, 0, 2]);
        assert_eq!(
            host_address("[fd00::7]", listen).await,
            "fd00::7".parse().ok()
        );
        assert_eq!(host_address("node7", listen).await, Some(listen));
    }
}
