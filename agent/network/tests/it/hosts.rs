//! Containers on hosts with a small MTU, other firewalls and several addresses.

use std::net::{IpAddr, Ipv4Addr};

use allotment_network::{NetworkAttachRequest, Protocol, RequestedNetwork, firewall_advice};

use crate::support::{CLIENT, MACHINE, NetworkTestSite, needs_root, request};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const SECOND: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 9));

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn containers_get_the_mtu_of_the_uplink() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = site.open(&[]);
    let two_paths = "ip route replace default nexthop via 192.0.2.2 nexthop via 192.0.2.3";
    for (change, mtu) in [
        ("ip link set wire mtu 9000", 9000),
        ("ip link set wire mtu 1450", 1450),
        (&format!("ip link set wire mtu 1440; {two_paths}"), 1440),
        ("ip route add default dev wire mtu 1380 table 7", 1380),
        ("ip route del default; ip route flush table 7", 1500),
    ] {
        site.machine.sh(change);
        let name = format!("c{mtu}");
        let container = site.container(&networks, request(&name, RequestedNetwork::Bridge, &[]));
        let link = container.namespace.sh("ip -o link show eth0");
        assert!(link.contains(&format!(" mtu {mtu} ")), "{change}: {link}");
    }
}

/// The chains of firewalld that decide about a link in no zone.
const FIREWALLD: &str = "nft -f - <<END
table inet firewalld {
    chain filter_INPUT {
        type filter hook input priority filter + 10; policy accept;
        ct state { established, related } accept
        ct status dnat accept
        iifname lo accept
        reject with icmpx admin-prohibited
    }
    chain filter_FORWARD {
        type filter hook forward priority filter + 10; policy accept;
        ct state { established, related } accept
        ct status dnat accept
        reject with icmpx admin-prohibited
    }
}
END";

#[test]
#[ignore = "needs root, iproute2, nftables and iptables"]
fn containers_pass_a_final_reject_and_the_host_stays_closed() {
    needs_root();
    let iptables = "iptables -A INPUT -i wire -j REJECT; iptables -A FORWARD -j REJECT";
    for firewall in [FIREWALLD, iptables] {
        let site = NetworkTestSite::new();
        site.machine.sh(firewall);
        let before = site.machine.sh("nft -s list ruleset");
        let networks = site.open(&[]);
        let web = site.container(
            &networks,
            request("web", RequestedNetwork::Bridge, &[(8080, 80)]),
        );
        site.client.greet(80);
        site.machine.greet(5051);
        let works = || {
            web.namespace.ask(Protocol::Tcp, CLIENT, 80) == Some(MACHINE)
                && web.namespace.ask(Protocol::Tcp, MACHINE, 5051) == Some(web.address)
                && site.client.ask(Protocol::Tcp, MACHINE, 8080) == Some(CLIENT)
        };
        assert!(works(), "{firewall}");
        assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 5051), None);
        assert_eq!(site.machine.run(firewall_advice), Some(Vec::new()));
        site.machine.sh(&format!("nft flush ruleset; {firewall}"));
        site.until("the rules are back after a reload", works);
        site.wait(networks.leave());
        assert_eq!(site.machine.sh("nft -s list ruleset"), before);
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn an_operators_final_reject_is_reported() {
    needs_root();
    let site = NetworkTestSite::new();
    let advice = |rule: &str| {
        let chain = "add chain inet site out { type filter hook forward priority 0; }";
        let script = format!("nft 'add table inet site; {chain}; add rule inet site out {rule}'");
        site.machine.sh(&script);
        site.machine.run(firewall_advice).unwrap()
    };
    assert_eq!(advice("tcp dport 25 reject"), [""; 0]);
    assert!(advice("counter drop")[0].contains("nft insert rule inet site out"));
}

fn on(host_ip: IpAddr, mut request: NetworkAttachRequest) -> NetworkAttachRequest {
    for port in &mut request.ports {
        port.host_ip = Some(host_ip);
    }
    request
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_port_on_one_address_is_closed_on_the_others_across_a_restart() {
    needs_root();
    let site = NetworkTestSite::new();
    site.machine
        .sh(&format!("ip addr add {SECOND}/24 dev wire"));
    let networks = site.open(&[]);
    let bridge = |name, port| request(name, RequestedNetwork::Bridge, &[(port, 80)]);
    let _local = site.container(&networks, on(LOOPBACK, bridge("local", 8080)));
    let _second = site.container(&networks, on(SECOND, bridge("second", 8081)));
    let check = || {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            assert!(site.machine.ask(protocol, LOOPBACK, 8080).is_some());
            assert_eq!(site.machine.ask(protocol, MACHINE, 8080), None);
            assert_eq!(site.client.ask(protocol, MACHINE, 8080), None);
            assert_eq!(site.client.ask(protocol, SECOND, 8081), Some(CLIENT));
            assert!(site.machine.ask(protocol, SECOND, 8081).is_some());
            assert_eq!(site.client.ask(protocol, MACHINE, 8081), None);
            assert_eq!(site.machine.ask(protocol, LOOPBACK, 8081), None);
        }
    };
    check();
    drop(networks);
    let networks = site.open(&["local", "second"]);
    check();
    site.wait(networks.detach("second"));
    assert_eq!(site.client.ask(Protocol::Tcp, SECOND, 8081), None);
    let foreign = networks.attach(on(CLIENT, bridge("foreign", 8082)));
    let error = site.wait(foreign).unwrap_err().to_string();
    assert!(
        error.contains("192.0.2.2:8082/tcp: this machine does not have"),
        "{error}"
    );
}
