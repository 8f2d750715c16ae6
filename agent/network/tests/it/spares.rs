//! Reuse of network namespaces by successive containers.

#![allow(clippy::disallowed_methods, reason = "networks wait for a while only")]

use std::net::{IpAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use allotment_network::{AttachedNetwork, Networks, Protocol, RequestedNetwork};
use nix::sys::stat::fstat;

use crate::support::{CLIENT, MACHINE, NetworkTestSite, TestNetworkNamespace, needs_root, request};

fn number(namespace: &OwnedFd) -> u64 {
    fstat(namespace).unwrap().st_ino
}

fn connect(site: &NetworkTestSite, networks: &Networks, container: &str) -> AttachedNetwork {
    let request = request(container, RequestedNetwork::Bridge, &[(8080, 80)]);
    site.wait(networks.attach(request)).unwrap()
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_namespace_is_reused_unless_a_socket_is_left_in_it() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = site.open(&[]);
    let address = |attached: &AttachedNetwork| attached.addresses[0];

    let began = Instant::now();
    let clean = connect(&site, &networks, "clean");
    site.wait(networks.detach_unchanged("clean"));
    let busy = connect(&site, &networks, "busy");
    let busy_number = number(&busy.namespace);
    let busy_address: IpAddr = address(&busy);
    let listener =
        TestNetworkNamespace(busy.namespace).run(|| TcpListener::bind("0.0.0.0:80").unwrap());
    site.wait(networks.detach_unchanged("busy"));
    // An address is reused only after all others.
    for n in 2..253 {
        let name = n.to_string();
        assert_ne!(address(&connect(&site, &networks, &name)), address(&clean));
        site.wait(networks.detach_unchanged(&name));
    }

    let next = connect(&site, &networks, "next");
    assert_eq!(address(&next), address(&clean));
    // On a very slow machine the spare namespace has expired by now.
    let is_slow = began.elapsed() > Duration::from_secs(25);
    assert!(is_slow || number(&next.namespace) == number(&clean.namespace));
    TestNetworkNamespace(next.namespace).greet(80);
    assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 8080), Some(CLIENT));
    site.wait(networks.detach("next"));

    let other = connect(&site, &networks, "other");
    assert_eq!(address(&other), busy_address);
    assert_ne!(
        number(&other.namespace),
        busy_number,
        "somebody still listens there"
    );
    drop(listener);
    site.wait(networks.leave());
    assert!(site.links().is_empty(), "{:?}", site.links());
}
