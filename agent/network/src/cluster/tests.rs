//! The table and its DNS answers, without a kernel.

#[path = "../../tests/it/support/rows.rs"]
mod rows;

use std::net::Ipv4Addr;

use allotment_proto::allot::{
    NetworkEndpoint, NetworkPeer, NetworkRecord, NetworkSrv, NetworkUpdate,
};
use allotment_proto::partial_table::{PARTIAL_RECORD, Topic};
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};

use super::dns::answer::{DnsQueryClient, DnsQueryDecision, decide, with_addresses};
use super::dns::needs;
use super::journal::{self, EndpointJournal};
use super::table::{BalancerFrontend, EndpointTableChanges, LocalEndpointTable};
use crate::request::Protocol;
use rows::{endpoint, endpoints, on_vip, published};

const VIP: Ipv4Addr = Ipv4Addr::new(10, 214, 0, 1);

fn peer(n: u8, has_tunnel: bool) -> NetworkPeer {
    NetworkPeer {
        agent_id: n.to_string(),
        address: Some(u32::from_be_bytes([192, 0, 2, n])),
        machine: Some(n.to_string()),
        subnet: Some(rows::range([10, 213, n, 0], 24)),
        has_tunnel: Some(has_tunnel),
    }
}

fn web(agent: u8, n: u8) -> NetworkEndpoint {
    let frontends = [on_vip(VIP, 0), published(8082, false)];
    let mut row = endpoint(Ipv4Addr::new(10, 213, agent, n), &frontends);
    row.backends[1].host_port = Some(31000);
    row.names = vec![
        "tasks.web.shop.f.allot".to_owned(),
        "web.f.mesos".to_owned(),
    ];
    row.srv = vec![NetworkSrv {
        names: vec!["_web._tcp.f.mesos".to_owned()],
        target: format!("web-{agent}-{n}.f.mesos"),
        port: Some(80),
        host_port: Some(31000),
    }];
    row
}

/// The table of agent 1. Agent 3 has no tunnel.
fn table(rows: impl IntoIterator<Item = NetworkEndpoint>) -> LocalEndpointTable {
    let mut table = LocalEndpointTable::default();
    let names = [
        "web.shop.f.allot",
        "example.com.f.allot",
        "db.local.shop.f.allot",
    ];
    let update = NetworkUpdate {
        peers: vec![peer(1, true), peer(2, true), peer(3, false)],
        services: names.map(|name| rows::service(name, VIP, &[])).into(),
        endpoints: rows.into_iter().collect(),
        ..rows::reset(1)
    };
    table.apply(update, &mut EndpointTableChanges::default());
    table
}

fn ask_over(
    protocol: Protocol,
    table: &LocalEndpointTable,
    name: &str,
    kind: RecordType,
) -> Option<Message> {
    let mut query = Message::new(0, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    let client = DnsQueryClient {
        protocol,
        search: &["shop.f.allot".to_owned(), "f.allot".to_owned()],
        gateway: Ipv4Addr::new(10, 213, 1, 1),
    };
    match decide(table, &query.to_vec().unwrap(), &client) {
        DnsQueryDecision::Respond(bytes) => Some(Message::from_vec(&bytes).unwrap()),
        DnsQueryDecision::Forward(_) => None,
        DnsQueryDecision::Resolve(query, lookup) => {
            let found = (&lookup, [Ipv4Addr::new(192, 0, 2, 99)].into());
            Some(Message::from_vec(&with_addresses(&query, found, &client)).unwrap())
        }
        DnsQueryDecision::Ignore => panic!("{name} was ignored"),
    }
}

fn ask(table: &LocalEndpointTable, name: &str, kind: RecordType) -> String {
    let Some(response) = ask_over(Protocol::Udp, table, name, kind) else {
        return "forwarded".to_owned();
    };
    let records = response.answers.iter().chain(&response.additionals);
    let records = records.map(|one| format!(", {}", one.data));
    format!(
        "{:?}{}",
        response.metadata.response_code,
        records.collect::<String>()
    )
}

#[test]
fn names_resolve_to_ready_endpoints_at_an_address_that_is_reachable() {
    use RecordType::{A, AAAA, SRV};
    let starting = NetworkEndpoint {
        ready: Some(false),
        ..web(2, 9)
    };
    let table = table([web(2, 2), web(3, 2), starting]);
    for (name, kind, expected) in [
        ("web.shop.f.allot.", A, "NoError, 10.214.0.1"),
        ("WeB.", A, "NoError, 10.214.0.1"),
        ("web.", AAAA, "NoError"),
        ("tasks.web.", A, "NoError, 10.213.2.2, 192.0.2.3"),
        ("web-3-2.f.mesos.", A, "NoError, 192.0.2.3"),
        (
            "_web._tcp.f.mesos.",
            SRV,
            "NoError, 0 1 80 web-2-2.f.mesos., 0 1 31000 web-3-2.f.mesos., 10.213.2.2, 192.0.2.3",
        ),
        ("db.local.", A, "NoError, 10.214.0.1"),
        ("tasks.db.local.", A, "NoError"),
        ("nobody.f.mesos.", A, "NXDomain"),
        ("nobody.", A, "forwarded"),
        ("example.com.", A, "forwarded"),
        ("notmesos.", A, "forwarded"),
    ] {
        assert_eq!(ask(&table, name, kind), expected, "{name}");
    }
    let backends = table.backends(BalancerFrontend::Published {
        address: None,
        protocol: Protocol::Tcp,
        port: 8082,
    });
    assert_eq!(format!("{backends:?}"), "[10.213.2.2:80, 192.0.2.3:31000]");
}

#[test]
fn addresses_zones_and_parents_have_answers() {
    use RecordType::{A, NS, PTR, SOA};
    let mut table = table([web(2, 2)]);
    let soa = "NoError, allot. hostmaster.allot. 1 3600 600 86400 1";
    for (name, kind, expected) in [
        ("2.2.213.10.in-addr.arpa.", PTR, "NoError, web-2-2.f.mesos."),
        (
            "1.0.214.10.in-addr.arpa.",
            PTR,
            "NoError, db.local.shop.f.allot.",
        ),
        ("7.2.213.10.in-addr.arpa.", PTR, "NXDomain"),
        ("2.2.0.192.in-addr.arpa.", PTR, "forwarded"),
        ("allot.", SOA, soa),
        ("allot.", NS, "NoError"),
        ("shop.f.allot.", A, "NoError"),
        ("_tcp.f.mesos.", A, "NoError"),
        // A group is not a short name.
        ("shop.", A, "forwarded"),
    ] {
        assert_eq!(ask(&table, name, kind), expected, "{name} {kind}");
    }
    let missing = ask_over(Protocol::Udp, &table, "nobody.f.allot.", A).unwrap();
    assert_eq!(missing.authorities[0].record_type(), SOA);
    let removal = NetworkUpdate {
        removed_endpoints: vec![web(2, 2).id],
        ..NetworkUpdate::default()
    };
    table.apply(removal, &mut EndpointTableChanges::default());
    assert_eq!(ask(&table, "_tcp.f.mesos.", A), "NXDomain");
    assert_eq!(ask(&table, "f.mesos.", A), "NXDomain");
}

#[test]
fn unready_instances_have_a_name_and_an_empty_service_never_leads_to_its_namesake() {
    let starting = NetworkEndpoint {
        ready: Some(false),
        ..web(2, 9)
    };
    let mut table = table([starting]);
    let ask = |table: &LocalEndpointTable, name| ask(table, name, RecordType::A);
    assert_eq!(ask(&table, "all.web."), "NoError, 10.213.2.9");
    assert_eq!(ask(&table, "all.web.shop.f.allot."), "NoError, 10.213.2.9");
    assert_eq!(ask(&table, "tasks.web."), "NoError");
    let namesake = NetworkUpdate {
        services: vec![rows::service(
            "web.f.allot",
            Ipv4Addr::new(10, 214, 0, 2),
            &[],
        )],
        ..NetworkUpdate::default()
    };
    table.apply(namesake, &mut EndpointTableChanges::default());
    assert_eq!(ask(&table, "tasks.web."), "NoError, 10.214.0.1");
}

#[test]
fn a_zone_is_answered_without_forwarding_and_aliases_are_followed() {
    use RecordType::{A, AAAA, SRV};
    let alias = |name: &str, target: &str| NetworkRecord {
        name: format!("{name}.ns.zone"),
        hosts: Vec::new(),
        alias_of: Some(target.to_owned()),
    };
    let of_vip = NetworkEndpoint {
        id: "/web.ns.zone".to_owned(),
        address: Some(VIP.into()),
        ready: Some(true),
        srv: vec![NetworkSrv {
            names: vec!["_http._tcp.web.ns.zone".to_owned()],
            target: "web.ns.zone".to_owned(),
            port: Some(80),
            host_port: None,
        }],
        ..NetworkEndpoint::default()
    };
    let mut update = NetworkUpdate {
        services: vec![rows::service("web.ns.zone", VIP, &[])],
        records: vec![
            alias("in", "web.ns.zone"),
            alias("out", "example.com"),
            alias("twice", "out.ns.zone"),
            alias("loop", "loop.ns.zone"),
        ],
        endpoints: vec![of_vip],
        ..rows::reset(1)
    };
    update.settings.as_mut().unwrap().zones = vec!["zone".to_owned()];
    let mut table = table([]);
    table.apply(update.clone(), &mut EndpointTableChanges::default());
    for (name, kind, expected) in [
        ("web.ns.zone.", A, "NoError, 10.214.0.1"),
        ("web.ns.zone.", AAAA, "NoError"),
        (
            "_http._tcp.web.ns.zone.",
            SRV,
            "NoError, 0 1 80 web.ns.zone., 10.214.0.1",
        ),
        ("_tcp.web.ns.zone.", A, "NoError"),
        ("ns.zone.", A, "NoError"),
        ("zone.", A, "NoError"),
        ("example.com.ns.zone.", A, "NXDomain"),
        ("tasks.web.ns.zone.", A, "NXDomain"),
        ("in.ns.zone.", A, "NoError, web.ns.zone., 10.214.0.1"),
        ("out.ns.zone.", AAAA, "NoError, example.com."),
        (
            "twice.ns.zone.",
            A,
            "NoError, out.ns.zone., example.com., 192.0.2.99",
        ),
        ("ozone.", A, "forwarded"),
    ] {
        assert_eq!(ask(&table, name, kind), expected, "{name}");
    }
    assert_eq!(ask(&table, "loop.ns.zone.", A).matches("loop").count(), 8);
    let nothing = NetworkUpdate {
        settings: update.settings,
        complete: Some(true),
        ..rows::reset(1)
    };
    table.apply(nothing, &mut EndpointTableChanges::default());
    assert_eq!(ask(&table, "ns.zone.", A), "NXDomain");
}

#[test]
fn connections_to_a_container_end_only_with_the_last_of_its_rows() {
    let of_task = NetworkEndpoint {
        id: "task".to_owned(),
        backends: Vec::new(),
        ..web(1, 2)
    };
    let mut table = table([web(1, 2), of_task]);
    for (id, n_exited) in [("10.213.1.2", 0), ("task", 1)] {
        let update = NetworkUpdate {
            removed_endpoints: vec![id.to_owned()],
            ..NetworkUpdate::default()
        };
        let mut touched = EndpointTableChanges::default();
        table.apply(update, &mut touched);
        assert_eq!(touched.exited.len(), n_exited, "{id}");
    }
}

#[test]
fn a_long_response_is_truncated_over_udp_and_whole_over_tcp() {
    let table = table((2..=200).map(|n| web(2, n)));
    let over = |protocol| ask_over(protocol, &table, "web.f.mesos.", RecordType::A).unwrap();
    let (short, whole) = (over(Protocol::Udp), over(Protocol::Tcp));
    assert!(short.metadata.truncation && !short.answers.is_empty());
    assert!(short.to_vec().unwrap().len() <= 512);
    assert_eq!(
        (whole.metadata.truncation, whole.answers.len()),
        (false, 199)
    );
}

#[test]
fn damaged_queries_get_no_response_or_one_with_their_id() {
    let table = table([web(2, 2)]);
    let mut query = Message::new(7, MessageType::Query, OpCode::Query);
    let name = Name::from_ascii("_web._tcp.f.mesos.").unwrap();
    query.add_query(Query::query(name, RecordType::SRV));
    let client = DnsQueryClient {
        protocol: Protocol::Udp,
        search: &[],
        gateway: Ipv4Addr::LOCALHOST,
    };
    let mut random = fastrand::Rng::with_seed(1);
    let mut n_responses = 0;
    for _ in 0..5000 {
        let mut bytes = query.to_vec().unwrap();
        let place = random.usize(2..bytes.len());
        bytes[place] = random.u8(..);
        bytes.resize(random.usize(..2 * bytes.len()), 0);
        if let DnsQueryDecision::Respond(response) = decide(&table, &bytes, &client) {
            assert_eq!(Message::from_vec(&response).unwrap().metadata.id, 7);
            n_responses += 1;
        }
    }
    assert!(n_responses > 100, "{n_responses}");
}

#[test]
fn a_new_leader_replaces_the_rows_of_each_agent_when_it_returns() {
    let mut table = table([web(1, 2), web(1, 3), web(2, 2)]);
    let mut apply = |update| {
        table.apply(update, &mut EndpointTableChanges::default());
        format!("{:?}", table.backends(BalancerFrontend::AllPorts(VIP)))
    };
    let undecided = |n| NetworkEndpoint {
        ready: None,
        ..web(1, n)
    };
    let first = NetworkUpdate {
        peers: vec![peer(1, true)],
        endpoints: vec![undecided(2), undecided(4)],
        ..rows::reset(1)
    };
    assert_eq!(apply(first), "[10.213.1.2:0, 10.213.2.2:0]");
    let complete = NetworkUpdate {
        complete: Some(true),
        ..NetworkUpdate::default()
    };
    assert_eq!(apply(complete), "[10.213.1.2:0]");
}

#[test]
fn the_journal_rebuilds_the_table_and_every_changed_frontend_is_touched() {
    let directory = tempfile::tempdir().unwrap();
    let (mut table, mut journal) = (table([]), EndpointJournal::new(directory.path()));
    let mut random = fastrand::Rng::with_seed(37);
    let frontends = [
        BalancerFrontend::AllPorts(VIP),
        BalancerFrontend::Published {
            address: None,
            protocol: Protocol::Tcp,
            port: 8082,
        },
    ];
    for _ in 0..1000 {
        let (agent, mut update) = (random.u8(1..=3), NetworkUpdate::default());
        let row = NetworkEndpoint {
            ready: [None, Some(false), Some(true)][random.usize(..3)],
            ..web(agent, random.u8(2..6))
        };
        match random.u8(..12) {
            0 => update = rows::reset(1),
            1 => update.complete = Some(true),
            2 | 3 => update.peers.push(peer(agent, random.bool())),
            4 => update.removed_peers.push(agent.to_string()),
            5 => update.removed_endpoints.push(row.id),
            6 => journal.remove(),
            _ => update = endpoints([row]),
        }
        let before = frontends.map(|frontend| table.backends(frontend));
        let (encoded, mut touched) = (
            journal::encode(&[update.clone()]),
            EndpointTableChanges::default(),
        );
        table.apply(update, &mut touched);
        for (frontend, before) in frontends.into_iter().zip(before) {
            assert!(touched.frontends.contains(&frontend) || table.backends(frontend) == before);
        }
        journal.append(&encoded, &table).unwrap();
        assert_eq!(journal::read(directory.path()).snapshot(), table.snapshot());
    }
}

/// Makes a table partial, with the rows of `topics`. Returns the changes.
fn narrow(table: &mut LocalEndpointTable, topics: &[Topic]) -> EndpointTableChanges {
    let names = topics
        .iter()
        .map(|it| it.record())
        .chain([PARTIAL_RECORD.to_owned()]);
    let rows = table.endpoints.values();
    let unused = rows.filter(|row| !Topic::all_of(row).any(|it| topics.contains(&it)));
    let update = NetworkUpdate {
        records: Vec::from_iter(names.map(|name| NetworkRecord {
            name,
            ..Default::default()
        })),
        removed_endpoints: unused.map(|row| row.id.clone()).collect(),
        ..NetworkUpdate::default()
    };
    let mut touched = EndpointTableChanges::default();
    table.apply(update, &mut touched);
    touched
}

#[test]
fn a_partial_table_with_what_a_query_needs_answers_as_the_whole_one() {
    let whole = || table([web(2, 2), web(3, 2)]);
    let search = ["shop.f.allot", "f.allot"].map(str::to_owned);
    let mut n_fetched = 0;
    for prefix in ["", "tasks.", "ALL.", "_web._tcp.", "2.2."] {
        for rest in [
            "web",
            "web.shop.f.allot",
            "db.local",
            "example.com",
            "web.f.mesos",
            "web-2-2.f.mesos",
            "f.mesos",
            "213.10.in-addr.arpa",
        ] {
            for kind in [RecordType::A, RecordType::SRV, RecordType::PTR] {
                let (name, mut partial) = (format!("{prefix}{rest}."), whole());
                let mut query = Message::new(0, MessageType::Query, OpCode::Query);
                query.add_query(Query::query(Name::from_ascii(&name).unwrap(), kind));
                let needs = needs::of_query(&table([]), &query, &search);
                let expected = ask(&whole(), &name, kind);
                assert!(expected != "forwarded" || needs.is_none(), "{name} waits");
                let topics = needs.filter(|it| it.decide_answer).map(|it| it.topics);
                narrow(&mut partial, &topics.unwrap_or_default());
                n_fetched += partial.endpoints.len();
                // A partial table cannot know that a name without records has others below it.
                let expected = if name == "f.mesos." {
                    "NXDomain"
                } else {
                    &expected
                };
                assert_eq!(ask(&partial, &name, kind), expected, "{name} {kind}");
            }
        }
    }
    assert!(n_fetched > 30, "{n_fetched}");
}

#[test]
fn a_row_that_is_no_longer_followed_keeps_its_connections() {
    let address = Ipv4Addr::new(10, 213, 2, 2);
    let row = endpoint(address, &[on_vip(VIP, 0)]);
    let touched = narrow(&mut table([row.clone()]), &[]);
    assert!(touched.exited.is_empty() && touched.withdrawn.is_empty());

    let mut following = table([row.clone()]);
    let mut touched = narrow(&mut following, &[Topic::address(VIP)]);
    let exit = NetworkUpdate {
        removed_endpoints: vec![row.id],
        ..NetworkUpdate::default()
    };
    following.apply(exit, &mut touched);
    assert_eq!(touched.exited, [address].into());
}
