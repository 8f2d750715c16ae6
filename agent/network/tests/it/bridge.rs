//! The agent's own network, as containers, the machine and its neighbours see it.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use allotment_network::{Networks, Protocol, RequestedNetwork};
use tokio::task::JoinSet;

use crate::support::{self, CLIENT, MACHINE, NetworkTestSite, needs_root, request};

const BOTH: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_published_port_is_reached_from_everywhere() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = site.open(&[]);
    let web = site.container(
        &networks,
        request("web", RequestedNetwork::Bridge, &[(8080, 80)]),
    );
    let other = site.container(&networks, request("other", RequestedNetwork::Bridge, &[]));
    let gateway = site.wait(networks.attach(request("third", RequestedNetwork::Bridge, &[])));
    let gateway = gateway.unwrap().gateway.unwrap();
    let mut local = vec![IpAddr::V4(Ipv4Addr::LOCALHOST)];
    if Path::new("/proc/net/if_inet6").exists() {
        local.push(IpAddr::V6(Ipv6Addr::LOCALHOST));
    }
    for protocol in BOTH {
        let from_outside = site.client.ask(protocol, MACHINE, 8080);
        assert_eq!(
            from_outside,
            Some(CLIENT),
            "{protocol}: the client's address is kept"
        );
        let from_machine = site.machine.ask(protocol, MACHINE, 8080);
        assert_eq!(from_machine, Some(MACHINE), "{protocol}");
        for address in &local {
            let from_loopback = site.machine.ask(protocol, *address, 8080);
            assert_eq!(from_loopback, Some(gateway), "{protocol} {address}");
        }
        let from_other = other.namespace.ask(protocol, MACHINE, 8080);
        assert_eq!(from_other, Some(other.address), "{protocol}");
        let from_itself = web.namespace.ask(protocol, MACHINE, 8080);
        assert_eq!(from_itself, Some(gateway), "{protocol}");
        let directly = other.namespace.ask(protocol, web.address, 80);
        assert_eq!(directly, Some(other.address), "{protocol}");
    }
    assert_eq!(networks.address("web"), Some(web.address));

    site.wait(networks.detach("web"));
    assert_eq!(networks.address("web"), None);
    assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 8080), None);
    assert!(
        site.machine
            .run(|| TcpListener::bind("0.0.0.0:8080").is_ok())
    );
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn containers_are_masqueraded_and_reachable_only_by_published_ports() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = site.open(&[]);
    let web = site.container(
        &networks,
        request("web", RequestedNetwork::Bridge, &[(8080, 80)]),
    );
    site.client.greet(80);
    site.client
        .sh(&format!("ip route add {}/32 via {MACHINE}", web.address));
    for protocol in BOTH {
        assert_eq!(web.namespace.ask(protocol, CLIENT, 80), Some(MACHINE));
        assert_eq!(site.client.ask(protocol, web.address, 80), None);
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn an_operator_may_choose_the_clients_of_a_port() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = site.open(&[]);
    let _web = site.container(
        &networks,
        request("web", RequestedNetwork::Bridge, &[(31005, 80)]),
    );
    assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 31005), Some(CLIENT));
    // The example from the networks design page, in which the client is allowed.
    let page = include_str!("../../../../docs/design/networks.md");
    let table = page.split("```").nth(1).unwrap();
    site.machine.sh(&format!("nft '{table}'"));
    assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 31005), Some(CLIENT));
    let stricter = table.replace("192.0.2.0/24", "198.51.100.0/24");
    site.machine
        .sh(&format!("nft 'delete table ip site; {stricter}'"));
    assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 31005), None);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn the_table_matches_its_documentation() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = site.open(&[]);
    assert_eq!(
        site.machine.sh("nft list ruleset"),
        "",
        "nothing before the first container"
    );
    let web = site.container(
        &networks,
        request("web", RequestedNetwork::Bridge, &[(8080, 80)]),
    );
    let IpAddr::V4(address) = web.address else {
        panic!("{}", web.address)
    };
    let subnet = format!("10.213.{}", address.octets()[2]);
    let links = site.links();
    let agent = links.iter().find(|link| !link.contains('-')).unwrap();
    let expected = format!(
        r#"table ip {agent} {{
	map ports {{
		type inet_proto . inet_service : ipv4_addr . inet_service
		elements = {{ tcp . 8080 : {subnet}.2 . 80,
			     udp . 8080 : {subnet}.2 . 80 }}
	}}

	set itself {{
		type ipv4_addr . ipv4_addr
		elements = {{ {subnet}.2 . {subnet}.2 }}
	}}

	map bound_tcp {{
		type ipv4_addr . inet_service : ipv4_addr . inet_service
	}}

	map bound_udp {{
		type ipv4_addr . inet_service : ipv4_addr . inet_service
	}}

	chain prerouting {{
		type nat hook prerouting priority dstnat; policy accept;
		fib daddr type local dnat ip to meta l4proto . th dport map @ports
		dnat ip to ip daddr . tcp dport map @bound_tcp
		dnat ip to ip daddr . udp dport map @bound_udp
	}}

	chain output {{
		type nat hook output priority -100; policy accept;
		ip daddr 127.0.0.0/8 return
		fib daddr type local dnat ip to meta l4proto . th dport map @ports
		dnat ip to ip daddr . tcp dport map @bound_tcp
		dnat ip to ip daddr . udp dport map @bound_udp
	}}

	chain postrouting {{
		type nat hook postrouting priority srcnat; policy accept;
		ip saddr . ip daddr @itself snat to {subnet}.1
		ip saddr {subnet}.0/24 oifname != "allot*" masquerade
	}}

	chain forward {{
		type filter hook forward priority filter; policy accept;
		oifname "{agent}-*" iifname != "allot*" ct state new ct status ! dnat drop
	}}
}}
"#
    );
    let sorted = |text: &str| {
        // The kernel lists elements in the order of their hashes.
        let mut lines: Vec<String> = text
            .lines()
            .map(|line| line.replace("elements = {", "").replace([',', '}'], ""))
            .map(|line| line.trim().to_owned())
            .collect();
        lines.sort();
        lines
    };
    let found = site.machine.sh(&format!("nft list table ip {agent}"));
    assert_eq!(sorted(&found), sorted(&expected), "{found}");
    site.wait(networks.detach("web"));
    let found = site.machine.sh("nft list ruleset");
    assert!(
        !found.contains("elements") && found.contains("@ports"),
        "{found}"
    );
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_flushed_firewall_blocks_no_client_and_is_restored() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = site.open(&[]);
    let web = site.container(
        &networks,
        request("web", RequestedNetwork::Bridge, &[(8080, 80)]),
    );
    site.client.greet(80);
    site.machine.sh("nft flush ruleset");
    for protocol in BOTH {
        assert!(
            site.client.ask(protocol, MACHINE, 8080).is_some(),
            "through the agent at least"
        );
    }
    site.until("clients are known by their own addresses again", || {
        site.client.ask(Protocol::Tcp, MACHINE, 8080) == Some(CLIENT)
    });
    assert_eq!(web.namespace.ask(Protocol::Tcp, CLIENT, 80), Some(MACHINE));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_port_that_is_taken_is_refused_with_the_name_of_its_holder() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = site.open(&[]);
    let ask = |name, port| {
        site.wait(networks.attach(request(name, RequestedNetwork::Bridge, &[(port, 80)])))
    };
    let _held = site
        .machine
        .run(|| TcpListener::bind("127.0.0.1:8080").unwrap());
    let refusal = ask("one", 8080).unwrap_err().to_string();
    let me = format!("(process {})", std::process::id());
    assert!(
        refusal.contains("8080/tcp") && refusal.contains(&me),
        "{refusal}"
    );
    let _web = ask("web", 8081).unwrap();
    let refusal = ask("two", 8081).unwrap_err().to_string();
    assert!(
        refusal.contains("8081/tcp") && refusal.contains("container web"),
        "{refusal}"
    );
    let refusal =
        site.wait(networks.attach(request("x", RequestedNetwork::Named("x".into()), &[])));
    let refusal = refusal.unwrap_err().to_string();
    assert!(
        refusal.starts_with("network x not found on this agent; available networks: bridge"),
        "{refusal}"
    );
    let n_links = |n| site.links().len() == n;
    site.until("the refused containers' links are gone", || n_links(2));
    // A port is offered again while its last container is still being cleaned up.
    let next = networks.attach(request("two", RequestedNetwork::Bridge, &[(8081, 80)]));
    let (next, ()) = site.wait(async { tokio::join!(next, networks.detach("web")) });
    assert!(next.is_ok(), "{next:?}");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn without_a_network_a_container_has_loopback_alone() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = site.open(&[]);
    let attached = site
        .wait(networks.attach(request("alone", RequestedNetwork::None, &[])))
        .unwrap();
    assert!(attached.addresses.is_empty() && attached.gateway.is_none());
    let namespace = support::TestNetworkNamespace(attached.namespace);
    let links = namespace.sh("ip -o link");
    assert_eq!(
        links.lines().filter(|line| line.contains("UP")).count(),
        1,
        "{links}"
    );
    namespace.greet(80);
    let itself = IpAddr::V4(Ipv4Addr::LOCALHOST);
    assert_eq!(namespace.ask(Protocol::Tcp, itself, 80), Some(itself));
    assert!(
        site.links().is_empty(),
        "nothing is made on the machine for it"
    );
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn clients_of_a_container_that_is_gone_reach_the_next_one() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = site.open(&[]);
    let ports = [(8080, 80), (8081, 81)];
    let web = site.container(&networks, request("web", RequestedNetwork::Bridge, &ports));
    let _silent = web
        .namespace
        .run(|| TcpListener::bind("0.0.0.0:81").unwrap());
    let (mut idle, steady) = site.client.run(|| {
        let idle = TcpStream::connect((MACHINE, 8081)).unwrap();
        let steady = UdpSocket::bind((CLIENT, 4000)).unwrap();
        steady.connect((MACHINE, 8080)).unwrap();
        (idle, steady)
    });
    let patience = Some(Duration::from_millis(500));
    steady.set_read_timeout(patience).unwrap();
    idle.set_read_timeout(patience).unwrap();
    let mut answer = [0; 100];
    steady.send(b"?").unwrap();
    steady.recv(&mut answer).unwrap();
    site.wait(networks.detach("web"));
    // The container is gone, and both clients get an error immediately.
    let began = idle.write(b"?").and_then(|_| idle.read(&mut answer));
    assert_eq!(began.unwrap_err().kind(), ErrorKind::ConnectionReset);
    let _ = steady.send(b"?");
    assert_eq!(
        steady.recv(&mut answer).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
    let _next = site.container(
        &networks,
        request("next", RequestedNetwork::Bridge, &[(8080, 80)]),
    );
    steady.send(b"?").unwrap();
    let length = steady.recv(&mut answer).unwrap();
    assert_eq!(answer[..length], *CLIENT.to_string().as_bytes());
}

#[test]
#[ignore = "needs root, iproute2, nftables and iptables"]
fn other_firewalls_are_opened_or_reported() {
    needs_root();
    let site = NetworkTestSite::new();
    // As Docker leaves it.
    site.machine.sh("iptables -P FORWARD DROP");
    let networks = site.open(&[]);
    let web = site.container(
        &networks,
        request("web", RequestedNetwork::Bridge, &[(8080, 80)]),
    );
    site.client.greet(80);
    let reached = || {
        let there = site.client.ask(Protocol::Tcp, MACHINE, 8080) == Some(CLIENT);
        there && web.namespace.ask(Protocol::Tcp, CLIENT, 80) == Some(MACHINE)
    };
    assert!(reached());
    let rules = site.machine.sh("iptables -S FORWARD");
    assert_eq!(
        rules.lines().filter(|rule| rule.contains("allot")).count(),
        2,
        "{rules}"
    );
    // Firewalls do this when they are reloaded.
    site.machine
        .sh("nft flush ruleset; iptables -P FORWARD DROP");
    site.until("the rules are there again", reached);
    // An operator's own chain is not changed. This is the fix that the agent's log advises.
    let hook = "type filter hook forward priority 0; policy drop;";
    let chain = format!("add chain inet site forward {{ {hook} }}");
    site.machine
        .sh(&format!("nft 'add table inet site; {chain}'"));
    assert!(!reached());
    for way in ["iifname", "oifname"] {
        let rule = format!("insert rule inet site forward {way} \"allot*\" accept");
        site.machine.sh(&format!("nft '{rule}'"));
    }
    assert!(reached());
    drop(networks);
    let _networks = site.open(&[]);
    assert_eq!(site.machine.sh("iptables -S FORWARD"), "-P FORWARD DROP\n");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn agents_of_one_machine_leave_each_other_alone() {
    needs_root();
    let site = NetworkTestSite::new();
    let pool = "10.213.8.0/23".parse().unwrap();
    let open = |name: &str| {
        let mut settings = support::settings(&site.directory.path().join(name));
        settings.pool = pool;
        async move { Networks::open(settings, &BTreeSet::new()).await }
    };
    let [a, b, c] = ["a", "b", "c"].map(|name| site.wait(open(name)).unwrap());
    // Both choose a range concurrently, and only two are available.
    let ask = |port| request("web", RequestedNetwork::Bridge, &[(port, 80)]);
    let both = async { tokio::join!(a.attach(ask(8080)), b.attach(ask(8081))) };
    let (one, two) = site.wait(both);
    let [one, two] = [one, two].map(|attached| {
        let attached = attached.unwrap();
        let namespace = support::TestNetworkNamespace(attached.namespace);
        namespace.greet(80);
        (namespace, attached.addresses[0])
    });
    assert_eq!(one.0.ask(Protocol::Tcp, two.1, 80), Some(one.1));
    assert_eq!(one.0.ask(Protocol::Tcp, MACHINE, 8081), Some(one.1));
    let refusal = site.wait(c.attach(ask(8082))).unwrap_err().to_string();
    assert!(refusal.contains("10.213.8.0/23"), "{refusal}");
    drop(a);
    let _a = site.wait(open("a")).unwrap();
    assert_eq!(site.links().len(), 2, "the other agent's links stay");
    assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 8081), Some(CLIENT));
    assert!(
        site.wait(c.attach(ask(8082))).is_ok(),
        "there is room again"
    );
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn two_hundred_containers_are_connected_at_once() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = Arc::new(site.open(&[]));
    let all = site.wait(async {
        let mut all = JoinSet::new();
        for n in 0..200 {
            let networks = networks.clone();
            let request = request(&n.to_string(), RequestedNetwork::Bridge, &[(9000 + n, 80)]);
            all.spawn(async move { (n, networks.attach(request).await.unwrap()) });
        }
        all.join_all().await
    });
    let addresses: BTreeSet<IpAddr> = all.iter().map(|(_, one)| one.addresses[0]).collect();
    assert_eq!(addresses.len(), 200);
    let (port, attached) = &all[7];
    let namespace = support::TestNetworkNamespace(attached.namespace.try_clone().unwrap());
    namespace.greet(80);
    let reached = site.client.ask(Protocol::Tcp, MACHINE, 9000 + port);
    assert_eq!(reached, Some(CLIENT));
    drop(networks);
    let _networks = site.open(&[]);
    assert!(site.links().is_empty(), "{:?}", site.links());
}
