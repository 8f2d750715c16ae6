//! Services that a framework declares.

use std::net::Ipv4Addr;
use std::time::Duration;

use allotment_master::internal::core::{MasterReply, MasterRequest};
use allotment_proto::allot::{
    self, DeclaredEndpoint, DeclaredPort, DeclaredService, NetworkEndpoint, ServiceDeclaration,
};
use allotment_proto::scheduler::call;
use serde_json::json;

use super::super::cluster::call_of;
use super::site::{BATCH, NetworkTestCluster, instance, range};

fn key(name: &str) -> String {
    format!("{name}.svc.zone")
}

/// A service with the port `http`, 80, and the virtual IP 10.215.0.N.
fn service(name: &str, vip: Option<u8>, endpoints: Vec<DeclaredEndpoint>) -> DeclaredService {
    DeclaredService {
        key: key(name),
        vip: vip.map(|n| u32::from_be_bytes([10, 215, 0, n])),
        alias_of: None,
        ports: vec![DeclaredPort {
            name: Some("http".to_owned()),
            port: 80,
            ..Default::default()
        }],
        endpoints,
    }
}

fn publishing(port: u32, mut service: DeclaredService) -> DeclaredService {
    service.ports[0].published = vec![port];
    service
}

fn all(services: Vec<DeclaredService>) -> ServiceDeclaration {
    ServiceDeclaration {
        zone: "zone".to_owned(),
        vip_range: range("10.215.0.0/16"),
        services,
        ..Default::default()
    }
}

impl NetworkTestCluster {
    /// A ready endpoint that listens on port 8080.
    fn at(&self, node: usize, task: Option<&str>) -> DeclaredEndpoint {
        DeclaredEndpoint {
            agent_id: self.nodes[node].ag.id.clone(),
            task_id: task.map(str::to_owned),
            ready: Some(true),
            hostname: None,
            target_ports: vec![8080],
        }
    }

    fn declares(&mut self, fw: usize, declaration: ServiceDeclaration) {
        let mut call = call_of(call::Type::Request);
        call.declaration = Some(Box::new(declaration));
        self.c.calls(&self.fws[fw], call);
        self.pass(BATCH);
    }

    fn tears_down(&mut self, fw: usize) {
        self.c.calls(&self.fws[fw], call_of(call::Type::Teardown));
        self.c.closed(self.fws[fw].conn);
        self.pass(BATCH);
    }

    fn rows_of(&self, name: &str) -> Vec<&NetworkEndpoint> {
        let prefix = format!("/{}/", key(name));
        let rows = self.rows().endpoints.values();
        rows.filter(|row| row.id.starts_with(&prefix)).collect()
    }

    /// The addresses of a service's ready endpoints.
    fn backends_of(&self, name: &str) -> String {
        let rows = self.rows_of(name).into_iter().filter(|row| row.ready());
        let shown = rows.filter_map(|row| {
            let backend = row.backends.first()?;
            Some(match row.address.map(Ipv4Addr::from) {
                Some(address) => format!("{address}:{}", backend.port()),
                None => format!("host:{}", backend.host_port()),
            })
        });
        Vec::from_iter(shown).join(" ")
    }

    /// The last problems that a framework was sent.
    fn reported(&self) -> Vec<(String, String)> {
        let mut plans = self
            .framework_events
            .iter()
            .rev()
            .filter_map(|event| event.plan.clone());
        let problems = plans.find_map(|plan| plan.service_problems).unwrap();
        Vec::from_iter(problems.problems.into_iter().map(|p| (p.key, p.message)))
    }

    /// The stored keys of declarations, with their versions.
    fn stored(&mut self) -> Vec<(String, u64)> {
        let list = allot::StoreListRequest {
            namespace: "allotment/network".to_owned(),
            prefix: String::new(),
        };
        let Ok(MasterReply::Entries(listed)) = self.c.ask(MasterRequest::StoreList(list)) else {
            panic!("the store lists nothing");
        };
        let entries = listed.iter().map(|(key, e)| (key.to_string(), e.version));
        let own =
            entries.filter(|(key, _)| key.starts_with("zone/") || key.starts_with("declared/"));
        own.collect()
    }
}

fn bridged() -> serde_json::Value {
    json!({"container": {"type": "MESOS", "network_infos": [{"name": "bridge"}]}})
}

#[test]
fn declared_services_become_rows_and_a_kill_waits_for_their_withdrawal() {
    let mut s = NetworkTestCluster::new(2);
    s.start(1, "pod", &bridged());
    s.start(0, "plain", &json!({}));
    let pod = s.at(1, Some("pod"));
    let named = DeclaredEndpoint {
        hostname: Some("db-0".to_owned()),
        ..pod.clone()
    };
    let unready = DeclaredEndpoint {
        ready: None,
        ..s.at(0, Some("plain"))
    };
    let alias = DeclaredService {
        key: key("alias"),
        alias_of: Some("Example.com.".to_owned()),
        ..Default::default()
    };
    let others = vec![s.at(0, None), s.at(0, Some("plain")), s.at(0, Some("none"))];
    s.declares(
        0,
        all(vec![
            publishing(30080, service("web", Some(1), vec![pod, unready])),
            service("db", None, vec![named]),
            service("api", Some(2), others),
            alias,
        ]),
    );
    let settings = &s.nodes[1].replica.settings;
    assert_eq!(settings.zones, ["zone"]);
    assert!(settings.vip_ranges.contains(&range("10.215.0.0/16")));
    assert_eq!(s.backends_of("web"), "10.213.1.1:8080");
    assert_eq!(s.backends_of("api"), "host:8080 host:8080");
    assert_eq!(s.rows().services[&key("web")].published[0].port, 30080);
    assert!(s.rows().records.contains_key(&key("alias")));
    let (db, web) = (s.rows_of("db")[0], &s.rows().endpoints["/web.svc.zone"]);
    assert_eq!(db.names, [key("db"), key("db-0.db")]);
    assert_eq!(db.srv[0].names, [key("_http._tcp.db"), key("db")]);
    assert_eq!(
        (&db.srv[0].target, db.srv[0].port()),
        (&key("db-0.db"), 8080)
    );
    assert_eq!((&web.srv[0].target, web.srv[0].port()), (&key("web"), 80));
    assert_eq!(s.reported(), []);
    let shown = s.view(Some("web")).services.remove(0);
    assert_eq!((shown.backends_ready, shown.endpoints.len()), (1, 2));

    s.nodes[0].acknowledges = false;
    s.c.kills(&s.fws[0], "pod");
    s.pass(BATCH);
    assert_eq!(s.backends_of("web"), "");
    assert!(s.rows_of("db")[0].names.is_empty() && s.nodes[1].kills.is_empty());
    s.pass(Duration::from_secs(1));
    assert_eq!(s.nodes[1].kills, ["pod"]);
    s.end("pod");
    assert!(s.rows_of("db").is_empty());
}

#[test]
fn a_failover_changes_no_row_and_repeating_a_declaration_writes_nothing() {
    let mut s = NetworkTestCluster::new(2);
    s.start(1, "pod", &bridged());
    s.start(1, "plain", &json!({}));
    let endpoints = vec![s.at(1, Some("pod")), s.at(1, Some("plain")), s.at(1, None)];
    // The second is ordered first in the store, and must not win at recovery.
    let mut services = vec![
        publishing(30080, service("web", Some(1), endpoints)),
        publishing(30080, service("late", Some(1), Vec::new())),
    ];
    s.declares(0, all(services.clone()));
    let (before, stored) = (s.rows().clone(), s.stored());
    assert_eq!((stored.len(), s.reported().len()), (3, 2));
    s.framework_events.clear();
    s.fail_over();
    for node in [0, 1] {
        s.reconnect(node);
        assert_eq!(s.rows().endpoints, before.endpoints, "{node}");
        assert_eq!(s.rows().services, before.services, "{node}");
    }
    assert_eq!(s.reported().len(), 2);
    let n_heard = s.nodes[0].replica.received.len();
    s.declares(0, all(services.clone()));
    assert_eq!(s.stored(), stored);
    assert_eq!(s.nodes[0].replica.received.len(), n_heard);

    services[0].endpoints.remove(0);
    s.declares(0, all(services));
    let last = s.nodes[0].replica.received.last().unwrap();
    assert_eq!((last.removed_endpoints.len(), last.endpoints.len()), (1, 0));

    let keys = vec![key("late")];
    let only = Some(allot::service_declaration::Keys { keys });
    s.declares(
        0,
        ServiceDeclaration {
            only,
            ..all(Vec::new())
        },
    );
    let late = &s.rows().services[&key("late")];
    assert!(late.vip.is_some() && late.published.len() == 1, "{late:?}");
    assert_eq!((s.reported().len(), s.rows_of("web").len()), (0, 0));
}

#[test]
fn invalid_services_and_taken_ports_are_problems_and_the_rest_is_applied() {
    let mut s = NetworkTestCluster::new(1);
    let publishes = |port| instance("app", &[("allot.service.publish", port)]);
    s.start(0, "app", &publishes("8082:80"));
    let on_host = s.at(0, None);
    let changed = |name: &str, change: fn(&mut DeclaredService)| {
        let mut service = service(name, None, vec![on_host.clone()]);
        change(&mut service);
        service
    };
    let bad = [
        (
            changed("a", |s| s.key = "a.example".into()),
            "outside the zone",
        ),
        (changed("b", |s| s.vip = Some(1)), "outside the range"),
        (changed("c", |s| s.ports[0].port = 0), "1 to 65535"),
        (
            changed("d", |s| s.ports[0].published = vec![8082]),
            "already published",
        ),
        (
            changed("e", |s| s.ports[0].published = vec![40000]),
            "offers to tasks",
        ),
        (
            changed("f", |s| s.endpoints[0].target_ports.clear()),
            "target ports",
        ),
        (
            changed("g", |s| s.endpoints[0].hostname = Some("a.b".into())),
            "host name",
        ),
        (
            changed("h", |s| s.alias_of = Some("a".into())),
            "an alias has no",
        ),
        (
            changed("i", |s| s.endpoints = vec![s.endpoints[0].clone(); 5001]),
            "5000",
        ),
    ];
    let good = publishing(30080, service("good", Some(1), vec![on_host.clone()]));
    let services = bad.iter().map(|(service, _)| service.clone());
    s.declares(0, all(services.chain([good]).collect()));
    let reported = s.reported();
    assert_eq!(reported.len(), bad.len(), "{reported:?}");
    for ((service, why), (key, message)) in bad.iter().zip(reported) {
        assert!(
            key == service.key && message.contains(why),
            "{key}: {message}"
        );
        assert!(s.problems("declared").contains(&message));
    }
    assert_eq!(s.backends_of("good"), "host:8080");
    let refused = s.launch((0, 0), "second", &publishes("30080:80"));
    assert!(refused.unwrap_err().contains("good.svc.zone"));

    for (zone, vips) in [
        ("a.mesos", "10.9.0.0/16"),
        ("A", "10.9.0.0/16"),
        ("a", "127.0.0.0/8"),
    ] {
        let (zone, vip_range) = (zone.to_owned(), range(vips));
        s.framework_events.clear();
        s.declares(
            0,
            ServiceDeclaration {
                zone,
                vip_range,
                ..all(Vec::new())
            },
        );
        assert!(
            s.framework_events
                .iter()
                .any(|event| event.call_rejected.is_some())
        );
        assert_eq!(s.backends_of("good"), "host:8080");
    }
}

#[test]
fn a_node_port_is_left_out_of_offers_while_it_is_published() {
    let mut s = NetworkTestCluster::new(1);
    let offered = |s: &mut NetworkTestCluster, id: &str| {
        let mut first = 0;
        s.accept((0, 0), |offer| {
            let ports = offer.resources.iter().find_map(|it| it.ranges.as_ref());
            first = ports.unwrap().range[0].begin;
            super::super::cluster::launch(vec![NetworkTestCluster::describe(id, offer, &json!({}))])
        })
        .unwrap();
        first
    };
    s.declares(
        0,
        all(vec![publishing(
            31000,
            service("vote", Some(1), Vec::new()),
        )]),
    );
    assert_eq!(s.rows().services[&key("vote")].published[0].port, 31000);
    assert_eq!(offered(&mut s, "a"), 31001);
    s.declares(0, all(vec![service("vote", Some(1), Vec::new())]));
    assert_eq!(offered(&mut s, "b"), 31000);
}

#[test]
fn an_endpoint_can_be_an_address_unless_that_is_local_to_each_host() {
    let mut s = NetworkTestCluster::new(1);
    let at = |name: &str, n, address: &str| {
        let agent_id = address.to_owned();
        service(
            name,
            Some(n),
            vec![DeclaredEndpoint {
                agent_id,
                ..s.at(0, None)
            }],
        )
    };
    let services = vec![
        at("db", 1, "192.0.2.7"),
        at("link", 2, "169.254.0.9"),
        at("own", 3, "127.0.0.53"),
    ];
    s.declares(0, all(services));
    assert_eq!(s.backends_of("db"), "192.0.2.7:8080");
    assert_eq!(
        Vec::from_iter(s.reported().into_iter().map(|(key, _)| key)),
        [key("link"), key("own")]
    );
}

#[test]
fn a_zone_passes_to_the_next_framework_when_its_owner_is_removed() {
    let mut s = NetworkTestCluster::new(1);
    let second = s.add_framework("second", |_| {});
    s.declares(0, all(vec![service("web", Some(1), Vec::new())]));
    let taken = vec![service("web", Some(2), vec![s.at(0, None)])];
    s.declares(second, all(taken));
    assert!(s.reported()[0].1.contains("allot framework rm"));
    assert_eq!(s.backends_of("web"), "");
    s.tears_down(0);
    assert_eq!(
        (s.backends_of("web").as_str(), s.stored().len()),
        ("host:8080", 2)
    );

    for (taken, why) in [
        ("10.214.1.0/24", "virtual IP range"),
        ("10.213.0.0/16", "subnet"),
    ] {
        let vip_range = range(taken);
        s.declares(
            second,
            ServiceDeclaration {
                vip_range,
                ..all(Vec::new())
            },
        );
        assert!(s.reported()[0].1.contains(why), "{:?}", s.reported());
        assert_eq!(s.rows().services[&key("web")].vip, None);
    }
    s.tears_down(second);
    let settings = s.nodes[0].replica.settings.clone();
    assert_eq!((settings.zones.len(), settings.vip_ranges.len()), (0, 1));
    assert!(s.stored().is_empty() && s.rows().endpoints.is_empty());
}
