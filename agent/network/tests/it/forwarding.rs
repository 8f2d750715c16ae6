//! A host with two networks does not become a router between them.

use std::net::Ipv4Addr;

use allotment_network::{Networks, Protocol, RequestedNetwork};

use crate::support::{
    CLIENT, MACHINE, NetworkTestSite, TestNetworkNamespace, needs_root, request, settings,
};

const BEHIND: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 2);

/// A site whose client routes a second network through the machine, and a server in that network.
fn site(forwarding: &str) -> (NetworkTestSite, TestNetworkNamespace) {
    let (site, server) = (NetworkTestSite::new(), TestNetworkNamespace::new());
    site.machine.sh(&format!(
        "echo {forwarding} > /proc/sys/net/ipv4/ip_forward
         ip link add second type veth peer name second netns {}
         ip addr add 203.0.113.1/24 dev second; ip link set second up",
        server.path()
    ));
    server.sh(&format!(
        "ip addr add {BEHIND}/24 dev second; ip link set second up; ip route add default via 203.0.113.1"
    ));
    site.client
        .sh(&format!("ip route add default via {MACHINE}"));
    server.greet(80);
    (site, server)
}

fn routes(site: &NetworkTestSite) -> bool {
    site.client.ask(Protocol::Tcp, BEHIND, 80).is_some()
}

fn forwarding(site: &NetworkTestSite) -> String {
    site.machine.sh("cat /proc/sys/net/ipv4/ip_forward")
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn only_container_traffic_is_forwarded() {
    needs_root();
    let (site, _server) = site("0");
    let networks = site.open(&[]);
    let web = site.container(
        &networks,
        request("web", RequestedNetwork::Bridge, &[(8080, 80)]),
    );
    let check = || {
        assert!(web.namespace.ask(Protocol::Tcp, BEHIND, 80).is_some());
        assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 8080), Some(CLIENT));
        assert!(!routes(&site));
    };
    check();
    drop(networks);
    site.machine.sh("nft flush ruleset");
    let networks = site.open(&["web"]);
    check();
    site.machine.sh("nft delete table ip allot-forward");
    site.until("the table is restored", || {
        site.machine.sh("nft list tables").contains("allot-forward")
    });
    check();
    site.wait(networks.leave());
    assert_eq!(forwarding(&site), "0\n");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_router_stays_a_router() {
    needs_root();
    let (site, _server) = site("1");
    let networks = site.open(&[]);
    let _web = site.container(&networks, request("web", RequestedNetwork::Bridge, &[]));
    assert!(routes(&site));
    site.wait(networks.leave());
    assert!(routes(&site));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn the_last_agent_of_a_host_disables_forwarding() {
    needs_root();
    let (site, _server) = site("0");
    let first = site.open(&[]);
    let _one = site.container(&first, request("one", RequestedNetwork::Bridge, &[]));
    let settings = settings(&site.directory.path().join("second"));
    let second = site.wait(Networks::open(settings, &[].into())).unwrap();
    let two = site.container(&second, request("two", RequestedNetwork::Bridge, &[]));
    site.wait(first.leave());
    assert!(two.namespace.ask(Protocol::Tcp, BEHIND, 80).is_some());
    assert!(!routes(&site));
    site.wait(second.leave());
    assert_eq!(forwarding(&site), "0\n");
    assert_eq!(site.machine.sh("nft list ruleset"), "");
}
