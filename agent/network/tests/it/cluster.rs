//! Two hosts on one link whose agents follow an endpoint table, with the test as their master.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use allotment_network::{ClusterSettings, NetworkScope, Networks, Protocol, RequestedNetwork};
use allotment_proto::allot::{NetworkBackend, NetworkEndpoint, NetworkPeer, NetworkUpdate};

use crate::support::rows::{self, endpoint, endpoints, on_vip, published};
use crate::support::{
    NetworkTestContainer, NetworkTestSite, TestNetworkNamespace, needs_root, request, settings,
};

const VIP: Ipv4Addr = Ipv4Addr::new(10, 214, 0, 1);
const BOTH: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

struct ClusterTestHost {
    number: u8,
    networks: Option<Networks>,
    site: NetworkTestSite,
}

/// Hosts 1 and 2 are 198.51.100.1 and .2. Each has its own outside client.
struct TwoHostCluster([ClusterTestHost; 2]);

impl ClusterTestHost {
    fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(198, 51, 100, self.number)
    }

    fn gateway(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 213, self.number, 1)
    }

    fn start(&mut self, live: &[&str]) {
        let mut settings = settings(self.site.directory.path());
        settings.cluster = Some(ClusterSettings {
            address: Some(self.address()),
            is_root: true,
            standby: Vec::new(),
        });
        let live = live.iter().map(|name| (*name).to_owned()).collect();
        self.networks = Some(self.site.wait(Networks::open(settings, &live)).unwrap());
    }

    fn networks(&self) -> &Networks {
        self.networks.as_ref().unwrap()
    }

    fn follow(&self, update: NetworkUpdate) {
        self.site.wait(self.networks().follow(vec![update]));
    }

    fn container(&self, name: &str, closed_for: Option<&str>) -> (NetworkTestContainer, Ipv4Addr) {
        let mut request = request(name, RequestedNetwork::Bridge, &[]);
        request.scope = NetworkScope {
            search: vec!["services.allot".to_owned()],
            closed_for: closed_for.map(str::to_owned),
        };
        let container = self.site.container(self.networks(), request);
        let IpAddr::V4(address) = container.address else {
            panic!("{}", container.address);
        };
        (container, address)
    }

    fn problems(&self) -> String {
        let reports = self.networks().reports().unwrap();
        reports.borrow().problems.join("\n")
    }

    fn peer(&self) -> NetworkPeer {
        let report = self.networks().reports().unwrap().borrow().clone();
        NetworkPeer {
            agent_id: self.number.to_string(),
            address: report.address,
            machine: Some(report.machine),
            subnet: report.subnet,
            has_tunnel: report.has_tunnel,
        }
    }
}

impl TwoHostCluster {
    fn new() -> Self {
        needs_root();
        let mut hosts = [1, 2].map(|number| ClusterTestHost {
            number,
            networks: None,
            site: NetworkTestSite::new(),
        });
        let other = hosts[1].site.machine.path();
        let wire = format!("ip link add lan type veth peer name lan netns {other}");
        hosts[0].site.machine.sh(&wire);
        for host in &mut hosts {
            let address = host.address();
            let up = format!("ip addr add {address}/24 dev lan; ip link set lan up");
            host.site.machine.sh(&up);
            host.start(&[]);
            host.follow(rows::reset(host.number));
            assert_eq!(host.problems(), "");
        }
        let cluster = Self(hosts);
        let ports = [published(8082, false), published(8082, true)];
        cluster.send_update(&NetworkUpdate {
            peers: cluster.0.iter().map(ClusterTestHost::peer).collect(),
            services: vec![rows::service("web.services.allot", VIP, &ports)],
            ..NetworkUpdate::default()
        });
        cluster
    }

    fn send_update(&self, update: &NetworkUpdate) {
        self.0.iter().for_each(|host| host.follow(update.clone()));
    }
}

fn web(address: Ipv4Addr) -> NetworkEndpoint {
    let frontends = [
        on_vip(VIP, 0),
        published(8082, false),
        published(8082, true),
    ];
    endpoint(address, &frontends)
}

fn refusal(from: &TestNetworkNamespace, to: impl Into<SocketAddr> + Send) -> ErrorKind {
    let connect = || TcpStream::connect_timeout(&to.into(), Duration::from_secs(5));
    from.run(connect).unwrap_err().kind()
}

/// Answers each datagram on port 81 with `name`.
fn answer_with_name(container: &NetworkTestContainer, name: &'static str) {
    let bind = || UdpSocket::bind("0.0.0.0:81").unwrap();
    let socket = container.namespace.run(bind);
    std::thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0; 8]) {
            socket.send_to(name.as_bytes(), from).unwrap();
        }
    });
}

fn flow(from: &TestNetworkNamespace) -> impl Fn() -> Option<String> + use<> {
    let socket = from.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    socket.connect((VIP, 81)).unwrap();
    let patience = Some(Duration::from_secs(5));
    socket.set_read_timeout(patience).unwrap();
    move || {
        let mut name = [0; 8];
        let length = socket.send(b"?").and_then(|_| socket.recv(&mut name));
        Some(String::from_utf8_lossy(&name[..length.ok()?]).into_owned())
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn containers_hosts_and_outside_clients_reach_a_service_on_another_host() {
    let cluster = TwoHostCluster::new();
    let [one, two] = &cluster.0;
    let ((client, own), (server, address)) = (one.container("c", None), two.container("s", None));
    let (outside, uplink) = (&one.site.client, crate::support::MACHINE);
    for from in [&client.namespace, &one.site.machine] {
        assert_eq!(refusal(from, (VIP, 80)), ErrorKind::ConnectionRefused);
    }
    assert_eq!(
        refusal(outside, (uplink, 8082)),
        ErrorKind::ConnectionRefused
    );
    cluster.send_update(&endpoints([web(address)]));
    for protocol in BOTH {
        let seen = |from: &TestNetworkNamespace, to: IpAddr, port| from.ask(protocol, to, port);
        let (own, gateway) = (Some(own.into()), Some(one.gateway().into()));
        assert_eq!(seen(&client.namespace, address.into(), 80), own);
        assert_eq!(seen(&client.namespace, VIP.into(), 80), own);
        assert_eq!(seen(&one.site.machine, VIP.into(), 80), gateway);
        assert_eq!(seen(outside, uplink, 8082), gateway);
        assert_eq!(seen(&one.site.machine, uplink, 8082), gateway);
        let loopback = Ipv4Addr::LOCALHOST.into();
        assert_eq!(seen(&one.site.machine, loopback, 8082), gateway);
        let itself = seen(&server.namespace, VIP.into(), 80);
        assert_eq!(itself, Some(two.gateway().into()));
    }
    assert!(client.namespace.sh("ip link").contains("mtu 1450"));
    // A neighbour that routes the subnets to a host reaches no container.
    outside.sh(&format!("ip route add 10.0.0.0/8 via {uplink}"));
    assert_eq!(outside.ask(Protocol::Tcp, address, 80), None);
    assert_eq!(outside.ask(Protocol::Tcp, VIP, 80), None);
    let rules = one.site.machine.sh("nft list ruleset");
    assert!(rules.contains(&format!("{address} . 80")), "{rules}");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_published_port_reaches_a_backend_on_another_hosts_network() {
    let cluster = TwoHostCluster::new();
    let [one, two] = &cluster.0;
    two.site.machine.greet(31000);
    let backend = |frontend| NetworkBackend {
        frontend,
        port: None,
        host_port: Some(31000),
    };
    cluster.send_update(&endpoints([NetworkEndpoint {
        address: None,
        backends: [published(8082, false), on_vip(VIP, 80)]
            .map(backend)
            .into(),
        ..web(two.gateway())
    }]));
    let seen = (one.site.client).ask(Protocol::Tcp, crate::support::MACHINE, 8082);
    assert_eq!(seen, Some(one.address().into()));
    for host in [one, two] {
        let (client, _) = host.container("c", None);
        assert!(client.namespace.ask(Protocol::Tcp, VIP, 80).is_some());
        assert!(host.site.machine.ask(Protocol::Tcp, VIP, 80).is_some());
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn an_agent_on_loopback_serves_declared_services_to_its_host_and_containers() {
    needs_root();
    let site = NetworkTestSite::new();
    let mut settings = settings(site.directory.path());
    settings.cluster = Some(ClusterSettings {
        address: None,
        is_root: true,
        standby: Vec::new(),
    });
    let networks = site.wait(Networks::open(settings, &BTreeSet::new()));
    let host = ClusterTestHost {
        number: 1,
        networks: Some(networks.unwrap()),
        site,
    };
    host.follow(rows::reset(1));
    assert!(!host.networks().may_serve_names());

    let (api, idle) = (Ipv4Addr::new(10, 215, 0, 1), Ipv4Addr::new(10, 215, 0, 2));
    let ports = [published(30080, false)];
    let backend = |frontend| NetworkBackend {
        frontend,
        port: None,
        host_port: Some(6443),
    };
    let mut update = NetworkUpdate {
        peers: vec![NetworkPeer {
            address: Some(Ipv4Addr::LOCALHOST.into()),
            ..host.peer()
        }],
        services: vec![
            rows::service("api.zone", api, &ports),
            rows::service("idle.zone", idle, &[]),
        ],
        endpoints: vec![NetworkEndpoint {
            address: None,
            backends: [on_vip(api, 443), ports[0]].map(backend).into(),
            ..web(host.gateway())
        }],
        ..rows::reset(1)
    };
    let settings = update.settings.as_mut().unwrap();
    settings.zones = vec!["zone".to_owned()];
    settings.vip_ranges.push(rows::range([10, 215, 0, 0], 16));
    host.follow(update);
    let machine = &host.site.machine;
    machine.greet(6443);
    assert!(machine.ask(Protocol::Tcp, api, 443).is_some());
    let scope = NetworkScope::default();
    let dns = host.networks().cluster_dns(&scope);
    assert_eq!(host.site.wait(dns).unwrap().servers, [host.gateway()]);

    let (pod, address) = host.container("pod", None);
    assert_eq!(
        pod.namespace.ask(Protocol::Tcp, api, 443),
        Some(address.into())
    );
    assert!(
        machine
            .ask(Protocol::Tcp, Ipv4Addr::LOCALHOST, 30080)
            .is_some()
    );
    for from in [&pod.namespace, &host.site.client] {
        assert!(
            from.ask(Protocol::Tcp, crate::support::MACHINE, 30080)
                .is_some()
        );
    }
    for from in [&pod.namespace, machine] {
        assert_eq!(refusal(from, (idle, 80)), ErrorKind::ConnectionRefused);
    }
    host.follow(endpoints([endpoint(address, &[on_vip(idle, 81)])]));
    let hairpin = pod.namespace.ask(Protocol::Tcp, idle, 81);
    assert_eq!(hairpin, Some(host.gateway().into()));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_withdrawn_backend_keeps_its_connections_and_loses_its_udp_flows() {
    let cluster = TwoHostCluster::new();
    let [one, two] = &cluster.0;
    let (client, _) = one.container("c", None);
    let ((old, first), (new, second)) = (two.container("old", None), one.container("new", None));
    answer_with_name(&old, "old");
    answer_with_name(&new, "new");
    let ask = flow(&client.namespace);
    assert_eq!(ask(), None);
    cluster.send_update(&endpoints([web(first)]));
    assert_eq!(ask().unwrap(), "old");
    let listener = old
        .namespace
        .run(|| TcpListener::bind("0.0.0.0:82").unwrap());
    let mut stream = client
        .namespace
        .run(|| TcpStream::connect((VIP, 82)).unwrap());
    let (mut accepted, _) = listener.accept().unwrap();

    cluster.send_update(&endpoints([web(second)]));
    let reached = (0..40).map(|_| flow(&client.namespace)().unwrap());
    assert_eq!(reached.collect::<BTreeSet<_>>().len(), 2);

    let ready = Some(false);
    cluster.send_update(&endpoints([NetworkEndpoint {
        ready,
        ..web(first)
    }]));
    assert_eq!(ask().unwrap(), "new");
    stream.write_all(b"!").unwrap();
    accepted.read_exact(&mut [0]).unwrap();

    cluster.send_update(&NetworkUpdate {
        removed_endpoints: vec![first.to_string()],
        ..NetworkUpdate::default()
    });
    stream.write_all(b"!").unwrap();
    let reset = stream.read(&mut [0]).unwrap_err();
    assert_eq!(reset.kind(), ErrorKind::ConnectionReset);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn scaling_through_many_sizes_leaves_few_maps() {
    let cluster = TwoHostCluster::new();
    let [one, _] = &cluster.0;
    let rules = || one.site.machine.sh("nft -a list ruleset");
    let table = |rules: String| Some(rules.lines().find(|line| line.contains("-lb"))?.to_owned());
    let before = table(rules()).unwrap();
    for n in 2..42 {
        one.follow(endpoints([web(Ipv4Addr::new(10, 213, 2, n))]));
    }
    let after = rules();
    assert!(after.matches("numgen").count() <= 18, "{after}");
    assert!(after.contains("mod 40 map @all_ports_40"), "{after}");
    // The same handle shows that no transaction failed and made the agent replace the table.
    assert_eq!(table(after), Some(before));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_closed_container_admits_its_team_hosts_and_published_ports() {
    let cluster = TwoHostCluster::new();
    let [one, two] = &cluster.0;
    let (_closed, address) = two.container("closed", Some("a"));
    cluster.send_update(&endpoints([web(address)]));
    for host in [one, two] {
        let ((mate, own), (other, foreign)) =
            (host.container("m", None), host.container("o", None));
        let team = Some("b".to_owned());
        let stranger = NetworkEndpoint {
            team,
            ..endpoint(foreign, &[])
        };
        cluster.send_update(&endpoints([endpoint(own, &[]), stranger]));
        for to in [address, VIP] {
            assert!(mate.namespace.ask(Protocol::Tcp, to, 80).is_some());
            assert!(host.site.machine.ask(Protocol::Tcp, to, 80).is_some());
            assert_eq!(other.namespace.ask(Protocol::Tcp, to, 80), None);
        }
        let public = other.namespace.ask(Protocol::Tcp, host.address(), 8082);
        assert!(public.is_some());
    }
    two.site.machine.sh("nft flush ruleset");
    two.site.until("the rules are back", || {
        let rules = two.site.machine.sh("nft list ruleset");
        rules.contains(&format!("ip daddr {address} ip saddr != @team_0 drop"))
    });
    two.site.wait(two.networks().detach("closed"));
    assert!(!two.site.machine.sh("nft list tables").contains("closed"));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn balancing_survives_a_restart_and_leaving_removes_everything() {
    let mut cluster = TwoHostCluster::new();
    let (_server, address) = cluster.0[1].container("s", None);
    cluster.send_update(&endpoints([web(address)]));
    let one = &mut cluster.0[0];
    let works = |host: &ClusterTestHost| {
        let outside = &host.site.client;
        outside
            .ask(Protocol::Tcp, crate::support::MACHINE, 8082)
            .is_some()
    };
    one.networks = None;
    assert!(works(one));
    one.start(&[]);
    assert!(works(one));
    assert_eq!(one.problems(), "");

    // A new leader with which the other agent has not registered yet.
    let ports = [published(8082, false)];
    one.follow(NetworkUpdate {
        peers: vec![one.peer()],
        services: vec![rows::service("web.services.allot", VIP, &ports)],
        ..rows::reset(1)
    });
    assert!(works(one));
    one.follow(NetworkUpdate {
        complete: Some(true),
        ..NetworkUpdate::default()
    });
    assert!(!works(one));
    let left = one.site.machine.sh("ip route; ip neigh; bridge fdb");
    assert!(
        !left.contains("10.213.2.") && !left.contains(" dst "),
        "{left}"
    );

    one.site.wait(one.networks().leave());
    assert_eq!(one.site.links(), [""; 0]);
    assert_eq!(one.site.machine.sh("nft list ruleset"), "");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn problems_are_reported_until_they_are_fixed() {
    let cluster = TwoHostCluster::new();
    let [one, two] = &cluster.0;
    let taken = one
        .site
        .machine
        .run(|| TcpListener::bind("0.0.0.0:8083").unwrap());
    let vip = Ipv4Addr::new(10, 214, 0, 2);
    one.site.machine.sh("ip route add 10.213.9.0/25 dev wire");
    one.follow(NetworkUpdate {
        services: vec![rows::service("api.allot", vip, &[published(8083, false)])],
        peers: vec![NetworkPeer {
            agent_id: "9".to_owned(),
            subnet: Some(rows::range([10, 213, 9, 0], 24)),
            ..two.peer()
        }],
        ..NetworkUpdate::default()
    });
    two.site.machine.sh("nft add table ip site
         nft add chain ip site input '{ type filter hook input priority 0; policy drop; }'");
    for (host, part) in [
        (
            one,
            "cannot publish port 8083/tcp of api.allot: it is in use by",
        ),
        (one, "10.213.9.0/24 of the agent at 198.51.100.2 overlaps"),
        (two, "the chain ip site input drops their queries"),
        (one, "the tunnel to the agent at 198.51.100.2 is blocked"),
    ] {
        // Three probes take about ten seconds.
        let mut reports = host.networks().reports().unwrap();
        let found = reports.wait_for(|report| report.problems.concat().contains(part));
        let found = async {
            tokio::time::timeout(Duration::from_secs(60), found)
                .await
                .is_ok()
        };
        assert!(host.site.wait(found), "{part}: {}", host.problems());
    }
    drop(taken);
    one.site.machine.sh("ip route del 10.213.9.0/25");
    one.follow(NetworkUpdate {
        removed_peers: vec!["9".to_owned()],
        ..NetworkUpdate::default()
    });
    two.site.machine.sh("nft delete table ip site");
    one.site.until("no problem is left", || {
        one.problems().is_empty() && two.problems().is_empty()
    });
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn every_new_connection_gets_a_backend_while_the_backends_change() {
    const CHANGES: usize = 300;
    let cluster = TwoHostCluster::new();
    let host = &cluster.0[0];
    let mut rows = [2, 3, 4].map(|number| web(Ipv4Addr::new(10, 213, 2, number)));
    host.follow(endpoints(rows.clone()));
    let clients = [
        ("prerouting", &host.site.client, crate::support::MACHINE),
        ("output", &host.site.machine, VIP.into()),
    ];
    for (hook, from, to) in clients {
        // A dropped datagram leaves no conntrack entry, so each one is a new connection.
        host.site.machine.sh(&format!(
            "nft 'table ip {hook}_count {{ counter missed {{}}; counter balanced {{}}; \
             chain after_nat {{ type filter hook {hook} priority -50; \
             ip daddr {to} udp dport 8082 counter name missed drop; \
             ip daddr 10.213.2.0/24 counter name balanced drop; }}; }}'"
        ));
        let socket = from.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
        std::thread::scope(|scope| {
            let changes = scope.spawn(|| {
                for change in 0..CHANGES {
                    // This runs through every set of backends but the empty one.
                    for (bit, row) in rows.iter_mut().enumerate() {
                        row.ready = Some((change % 7 + 1) >> bit & 1 == 1);
                    }
                    host.follow(endpoints(rows.clone()));
                }
            });
            while !changes.is_finished() {
                // The rule that drops it makes the call fail.
                let _ = socket.send_to(&[], (to, 8082));
            }
        });
        let [missed, balanced] = ["missed", "balanced"].map(|name| {
            host.site
                .machine
                .sh(&format!("nft list counter ip {hook}_count {name}"))
        });
        assert!(
            missed.contains("packets 0 ") && !balanced.contains("packets 0 "),
            "{missed}{balanced}"
        );
    }
}
