//! Subnets, virtual IPs, published ports and domains: who owns them, and for how long.

use std::net::Ipv4Addr;

use allotment_master::internal::core::{MasterRequest, network};
use allotment_proto::allot;
use serde_json::{Value, json};

use super::super::cluster::{CoreTestCluster, SECOND};
use super::site::{BATCH, NetworkTestCluster, instance, labels, range};

fn publishing(service: &str, ports: &str) -> Value {
    json!({"labels": labels(&[("allot.service", service), ("allot.service.publish", ports)])})
}

fn with_vip(value: &str) -> Value {
    let port = json!({"number": 80, "protocol": "tcp", "labels": labels(&[("VIP_0", value)])});
    json!({"discovery": {"visibility": "FRAMEWORK", "ports": {"ports": [port]}}})
}

#[test]
fn a_virtual_ip_outlasts_its_tasks_and_the_master_for_a_day() {
    let mut s = NetworkTestCluster::new(1);
    s.start(0, "a1", &instance("a", &[]));
    s.start(0, "w1", &instance("web", &[]));
    let vip = s.rows().services["web.services.allot"].vip;
    s.runs.clear();
    s.fail_over();
    s.reconnect(0);
    assert_eq!(s.problems("backends"), "");
    let asked = s.view(Some("web.services.allot")).problems;
    assert!(asked[0].message.contains("it has no tasks"));
    s.c.tick_min = 30 * SECOND;
    s.pass(3600 * SECOND);
    s.start(0, "w2", &instance("web", &[]));
    assert_eq!(s.rows().services["web.services.allot"].vip, vip);
    s.pass(23 * 3600 * SECOND);
    assert_eq!(
        Vec::from_iter(s.rows().services.keys()),
        ["web.services.allot"]
    );
    assert!(!s.c.registry.store[network::NAMESPACE].contains_key("service/a.services.allot"));
}

#[test]
fn a_published_port_passes_to_its_own_framework_at_once_and_to_others_after_a_minute() {
    let mut s = NetworkTestCluster::new(1);
    let other = s.add_framework("other", |_| {});
    s.start(0, "a1", &publishing("a.services.allot", "8082:80"));
    let (b, c) = (
        publishing("b.services.allot", "127.0.0.1:8082:80"),
        publishing("c.other.allot", "8082:80"),
    );
    assert_eq!(
        s.launch((0, 0), "b1", &b).unwrap_err(),
        "port 127.0.0.1:8082/tcp is already published by service a.services.allot of framework \
         services; choose another port, or remove it from that service"
    );
    s.end("a1");
    s.start(0, "b1", &b);
    assert!(s.rows().services["a.services.allot"].published.is_empty());
    s.end("b1");
    s.fail_over();
    s.reconnect(0);
    assert!(
        s.launch((other, 0), "c1", &c)
            .unwrap_err()
            .contains("wait a minute")
    );
    s.pass(60 * SECOND);
    assert_eq!(s.launch((other, 0), "c1", &c), Ok(()));
}

#[test]
fn a_port_that_cannot_be_published_fails_the_launch() {
    let mut s = NetworkTestCluster::new(1);
    let many = Vec::from_iter((1..=65).map(|n| format!("{n}:80"))).join(",");
    for (service, ports, expected) in [
        (
            "a.services.allot",
            "31005:80",
            "31000-31999 that agent n0 offers",
        ),
        ("a.services.allot", "5051:80", "used by agent n0"),
        ("a.services.allot", "4789:80/udp", "the tunnel"),
        ("a.services.allot", "80", "invalid entry \"80\""),
        ("a.services.allot", "80:80,80:81", "80/tcp twice"),
        ("a.services.allot", &many, "at most 64"),
        ("a..services.allot", "80:80", "invalid name"),
        ("a.other.allot", "80:80", "ends in .services.allot"),
    ] {
        let error = s
            .launch((0, 0), "t", &publishing(service, ports))
            .unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    assert!(s.view(None).services.is_empty());
}

#[test]
fn a_domain_stays_with_its_first_principal_across_a_failover() {
    let mut s = NetworkTestCluster::new(1);
    let of = |name: &'static str| {
        move |info: &mut allotment_proto::mesos::FrameworkInfo| info.principal = Some(name.into())
    };
    // Its id sorts first, as the order of the registry must not decide.
    let first = s.add_framework("db", of("zoe"));
    let second = s.add_framework("DB", |info| {
        of("adam")(info);
        info.id = Some(allotment_proto::mesos::FrameworkId { value: "0".into() });
    });
    let task = json!({"name": "pg", "labels": labels(&[("allot.service", "pg.db.allot")])});
    s.launch((first, 0), "one", &task).unwrap();
    s.launch((second, 0), "two", &task).unwrap();
    s.launch((0, 0), "three", &task).unwrap();
    s.fail_over();
    s.reconnect(0);
    let has = |s: &NetworkTestCluster, id| {
        s.rows()
            .endpoint(id)
            .unwrap()
            .names
            .iter()
            .any(|name| name.contains(".db."))
    };
    assert_eq!(
        [has(&s, "one"), has(&s, "two"), has(&s, "three")],
        [true, false, false]
    );
    assert!(s.problems("domain").contains("principal zoe"));
    assert!(
        s.problems("label")
            .contains("outside its framework's domain")
    );
    let framework_id = s.fws[first].id.clone();
    s.c.ask(MasterRequest::RemoveFramework(
        allot::RemoveFrameworkRequest { framework_id },
    ))
    .unwrap();
    s.c.closed(s.fws[first].conn);
    s.end("one");
    assert!(has(&s, "two"));
}

#[test]
fn vip_labels_belong_to_a_team_and_never_fail_a_launch() {
    let mut c = CoreTestCluster::new();
    c.network.literal_vip_ranges = vec!["11.0.0.0/24".parse().unwrap()];
    c.master_restarts();
    let mut s = NetworkTestCluster::on(c, 1);
    let beta = s.add_framework("services", |info| info.roles = vec!["beta".into()]);
    for (fw, id, value, n_backends) in [
        (0, "named", "/db:5432", 1),
        (beta, "same", "/db:5432", 0),
        (beta, "beside", "/db:5433", 1),
        (0, "literal", "11.0.0.7:80", 1),
        (0, "outside", "192.0.2.1:80", 0),
        (0, "taken", "10.214.0.1:81", 0),
        (0, "broken", "db", 0),
    ] {
        s.launch((fw, 0), id, &with_vip(value)).unwrap();
        s.pass(BATCH);
        assert_eq!(
            s.rows().endpoint(id).unwrap().backends.len(),
            n_backends,
            "{id}"
        );
    }
    assert_eq!(
        s.rows().services["11.0.0.7"].vip,
        Some(Ipv4Addr::new(11, 0, 0, 7).into())
    );
    assert!(s.problems("port").contains("belongs to team services"));
    assert!(
        s.problems("vip")
            .contains("--network-literal-vip-range 192.0.2.1/32")
    );
    assert_eq!(
        s.c.events
            .iter()
            .filter(|e| e.kind == "network-problem")
            .count(),
        4
    );
    s.end("named");
    s.pass(3601 * SECOND);
    assert_eq!(s.rows().endpoint("same").unwrap().backends.len(), 1);
}

#[test]
fn an_exhausted_vip_range_is_a_problem_until_an_address_is_released() {
    let mut c = CoreTestCluster::new();
    c.network.vip_range = "10.214.0.0/30".parse().unwrap();
    c.master_restarts();
    let mut s = NetworkTestCluster::on(c, 1);
    for name in ["a", "b", "c"] {
        s.start(0, name, &instance(name, &[]));
    }
    assert!(s.problems("vip").contains("larger --network-vip-range"));
    s.end("a");
    s.c.tick_min = 30 * SECOND;
    s.pass(24 * 3600 * SECOND);
    assert_eq!(s.problems("vip"), "");
    assert_eq!(
        s.rows().endpoint("c").unwrap().backends[0].frontend.address,
        0x0ad6_0001
    );
}

#[test]
fn subnets_avoid_routes_and_each_other_and_return_when_an_agent_leaves() {
    let mut s = NetworkTestCluster::new(1);
    let subnet = |s: &NetworkTestCluster, n: usize| s.nodes[n].replica.settings.subnet;
    let routed = s.add_node(|report| report.routed = vec![range("10.213.1.0/25")]);
    assert_eq!(subnet(&s, routed), Some(range("10.213.2.0/24")));
    let kept = s.add_node(|report| report.subnet = Some(range("10.213.77.0/24")));
    assert_eq!(subnet(&s, kept), Some(range("10.213.77.0/24")));
    let clash = s.add_node(|report| report.subnet = Some(range("10.213.77.0/24")));
    let apart =
        s.add_node(|report| (report.address, report.subnet) = (None, Some(range("10.213.0.0/24"))));
    let small = s.add_node(|report| report.pool = Some(range("10.213.2.0/24")));
    s.fail_over();
    for n in (0..s.nodes.len()).rev() {
        s.reconnect(n);
    }
    let routes_to =
        |s: &NetworkTestCluster, n: usize| s.rows().peers[&s.nodes[n].ag.id].subnet.is_some();
    assert_eq!(
        [kept, clash, apart, small].map(|n| routes_to(&s, n)),
        [true, false, true, false]
    );
    let problems = s.problems("subnet");
    assert!(
        problems.contains("10.213.77.0/24 overlaps that of agent n2"),
        "{problems}"
    );
    assert!(
        problems.contains("10.213.2.0/24 is exhausted"),
        "{problems}"
    );
    for n in [routed, kept] {
        s.disconnect(n);
        let agent = s.nodes[n].ag.id.clone();
        s.c.ask(MasterRequest::RemoveAgent(allot::RemoveAgentRequest {
            agent,
        }))
        .unwrap();
    }
    s.pass(BATCH);
    assert_eq!(s.problems("subnet"), "");
    assert_eq!(subnet(&s, small), Some(range("10.213.2.0/24")));
    assert!(routes_to(&s, clash));
}
