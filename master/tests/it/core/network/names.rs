//! DNS names, SRV records and backends.

use std::net::Ipv4Addr;

use allotment_master::internal::core::MasterInput;
use allotment_proto::internal::allot;
use allotment_proto::{convert, json, mesos};
use serde_json::json;

use super::super::cluster::resources;
use super::site::{BATCH, NetworkTestCluster, instance, labels};

fn backends(row: &allot::NetworkEndpoint) -> Vec<String> {
    let shown = |b: &allot::NetworkBackend| {
        let (address, port) = (Ipv4Addr::from(b.frontend.address), b.frontend.port);
        format!("{address}:{port} {:?} {:?}", b.port, b.host_port)
    };
    row.backends.iter().map(shown).collect()
}

/// The container port and the host port of the SRV records of a name.
fn srv(row: &allot::NetworkEndpoint, name: &str) -> Vec<(Option<u32>, Option<u32>)> {
    let named = row
        .srv
        .iter()
        .filter(|srv| srv.names.iter().any(|n| n == name));
    named.map(|srv| (srv.port, srv.host_port)).collect()
}

#[test]
fn an_app_on_a_bridge_has_every_name_and_keeps_them_after_a_failover() {
    let mut s = NetworkTestCluster::new(1);
    let mut web = instance(
        "web.shop",
        &[
            ("allot.service.publish", "8082:80/tcp"),
            ("allot.service.aliases", "www.shop.services.allot"),
        ],
    );
    web["ports"] = json!("31000-31000");
    web["container"]["network_infos"][0]["port_mappings"] =
        json!([{"host_port": 31000, "container_port": 80}]);
    // Too large for a registration, unless it is left out.
    web["labels"]["labels"]
        .as_array_mut()
        .unwrap()
        .push(json!({"key": "x", "value": "x".repeat(40_000)}));
    let port = json!({"number": 31000, "name": "http", "protocol": "tcp", "labels": labels(&[("VIP_0", "/shop/web:8080")])});
    web["discovery"] =
        json!({"visibility": "FRAMEWORK", "name": "web.shop", "ports": {"ports": [port]}});
    s.start(0, "w1", &web);
    let row = s.rows().endpoint("w1").unwrap().clone();
    assert_eq!(row.address, Some(Ipv4Addr::new(10, 213, 0, 1).into()));
    assert_eq!(
        row.names.join(" "),
        "web-shop.services.mesos web.shop.services.mesos web-shop.marathon.mesos \
         web.shop.marathon.mesos tasks.web.shop.services.allot tasks.www.shop.services.allot"
    );
    assert!(
        row.agent_names
            .contains(&"web-shop.marathon.slave.mesos".to_owned())
    );
    assert_eq!(
        srv(&row, "_web-shop._tcp.marathon.mesos"),
        [(Some(80), Some(31000))]
    );
    assert_eq!(
        srv(&row, "_http._web.shop._tcp.marathon.mesos"),
        [(Some(80), Some(31000))]
    );
    assert_eq!(
        srv(&row, "_web-shop._tcp.marathon.slave.mesos"),
        [(None, Some(31000))]
    );
    assert_eq!(
        backends(&row),
        [
            "10.214.0.1:8080 Some(80) Some(31000)",
            "10.214.0.2:0 None None",
            "0.0.0.0:8082 Some(80) Some(31000)"
        ]
    );
    assert_eq!(
        s.rows().resolve("www.shop.services.allot"),
        ["web.shop.services.allot"]
    );
    assert_eq!(
        s.rows()
            .resolve("shopweb.marathon.l4lb.thisdcos.directory")
            .len(),
        1
    );
    s.fail_over();
    s.reconnect(0);
    assert_eq!(s.rows().endpoint("w1"), Some(&row));
}

#[test]
fn a_task_on_the_host_network_is_reached_at_its_host_ports() {
    let mut s = NetworkTestCluster::new(1);
    let port = json!({"number": 31005, "protocol": "tcp", "labels": labels(&[("allot.service.port", "80")])});
    let web = json!({
        "ports": "31005-31005",
        "labels": labels(&[("allot.service", "web.services.allot"), ("allot.service.publish", "127.0.0.1:8082:80")]),
        "discovery": {"visibility": "EXTERNAL", "ports": {"ports": [port]}},
    });
    s.start(0, "w1", &web);
    let row = s.rows().endpoint("w1").unwrap();
    assert_eq!(row.address, None);
    assert_eq!(
        backends(row),
        [
            "10.214.0.1:80 None Some(31005)",
            "127.0.0.1:8082 None Some(31005)"
        ]
    );
    let other = s.add_framework("My.Kafka", |info| info.roles = vec!["data/kafka".into()]);
    s.launch(
        (other, 0),
        "b",
        &json!({"name": "Broker_0", "ports": "31006-31006"}),
    )
    .unwrap();
    s.pass(BATCH);
    let row = s.rows().endpoint("b").unwrap();
    assert_eq!(
        (row.team(), &*row.names[0]),
        ("data", "broker-0.my-kafka.mesos")
    );
    assert_eq!(
        srv(row, "_broker-0._udp.my-kafka.mesos"),
        [(None, Some(31006))]
    );
}

#[test]
fn a_task_of_a_group_has_the_address_and_port_mappings_of_its_executor() {
    let mut s = NetworkTestCluster::new(1);
    let mapping = json!({"host_port": 31000, "container_port": 80});
    let executor = json!({"type": "DEFAULT", "executor_id": {"value": "e"}, "container":
        {"type": "MESOS", "network_infos": [{"name": "bridge", "port_mappings": [mapping]}]}});
    let mut executor: mesos::ExecutorInfo = json::decode(executor.to_string().as_bytes()).unwrap();
    executor.resources =
        convert::resources_to_wire(&resources("cpus:0.1; mem:32; ports:[31000-31000]"), None);
    let mut task = mesos::TaskInfo::default();
    let group = |offer: &mesos::Offer| {
        task = NetworkTestCluster::describe("pod", offer, &json!({}));
        let task_group = mesos::TaskGroupInfo {
            tasks: vec![task.clone()],
        };
        mesos::offer::Operation {
            r#type: Some(mesos::offer::operation::Type::LaunchGroup.into()),
            launch_group: Some(mesos::offer::operation::LaunchGroup {
                executor: executor.clone(),
                task_group,
            }),
            ..Default::default()
        }
    };
    s.accept((0, 0), group).unwrap();
    task.executor = Some(Box::new(executor.clone()));
    s.started((0, 0), task);
    s.pass(BATCH);
    let row = s.rows().endpoint("pod").unwrap().clone();
    assert_eq!(
        srv(&row, "_pod._tcp.marathon.mesos"),
        [(Some(80), Some(31000))]
    );
    let framework_id = s.fws[0].info.id.clone().unwrap();
    s.nodes[0].ag.register.executors = vec![allot::ExecutorRecord {
        framework_id,
        executor,
    }];
    s.fail_over();
    s.reconnect(0);
    assert_eq!(s.rows().endpoint("pod"), Some(&row));
}

#[test]
fn masters_and_frameworks_have_records() {
    let mut s = NetworkTestCluster::new(1);
    let addresses = vec!["192.0.2.9:5050".into(), "Two.example:5050".into()];
    s.c.step(MasterInput::Masters { addresses });
    s.add_framework("leader", |info| info.hostname = Some("elsewhere".into()));
    let records = &s.rows().records;
    assert_eq!(records["leader.mesos"], ["master.example"]);
    assert_eq!(records["master.mesos"], ["192.0.2.9", "two.example"]);
    assert_eq!(records["marathon.mesos"], ["fw.example"]);
}

#[test]
fn a_service_with_tasks_wins_over_an_alias_and_an_alias_over_a_removed_service() {
    let mut s = NetworkTestCluster::new(1);
    s.start(
        0,
        "p1",
        &instance("pg", &[("allot.service.aliases", "db.services.allot")]),
    );
    let has_alias = |s: &NetworkTestCluster| {
        s.rows()
            .endpoint("p1")
            .unwrap()
            .names
            .contains(&"tasks.db.services.allot".to_owned())
    };
    assert!(has_alias(&s));
    s.start(0, "d1", &instance("db", &[]));
    assert_eq!(s.rows().resolve("db.services.allot"), ["db.services.allot"]);
    assert!(!has_alias(&s));
    s.end("d1");
    assert_eq!(s.rows().resolve("db.services.allot"), ["pg.services.allot"]);
    assert!(has_alias(&s));
}
