//! Definitions: names before any task, and the owners of hosts and ports.

use allotment_master::internal::core::{MasterReply, MasterRequest, network};
use allotment_proto::mesos;
use allotment_proto::scheduler::call;
use allotment_routes::internal::wire::{
    ConfigureIngressRequest, DefinitionStatus, IngressGroup, IngressSettings, Route,
    ServiceDefinition, ServiceDefinitions,
};
use allotment_routes::{MASTER_AGENT_ID, ROUTES_EXECUTOR_ID};
use prost::Message as _;

use super::super::cluster::{SECOND, call_of};
use super::site::{BATCH, NetworkTestCluster, instance};

/// The app `/TEAM/NAME`, with one route for `HOST[/PATH]`.
fn app(team: &str, name: &str, address: &str) -> ServiceDefinition {
    let service = format!("{name}.{team}.services.allot");
    ServiceDefinition {
        key: format!("/{team}/{name}"),
        kind: "app".into(),
        role: team.into(),
        name: service.clone(),
        routes: vec![Route {
            service,
            port: 80,
            ..Route::for_address(address).unwrap()
        }],
        ..ServiceDefinition::default()
    }
}

impl NetworkTestCluster {
    fn send_definitions(&mut self, definitions: &ServiceDefinitions) {
        let mut call = call_of(call::Type::Message);
        call.message = Some(Box::new(call::Message {
            agent_id: mesos::AgentId {
                value: MASTER_AGENT_ID.into(),
            },
            executor_id: mesos::ExecutorId {
                value: ROUTES_EXECUTOR_ID.into(),
            },
            data: definitions.encode_to_vec().into(),
        }));
        self.c.calls(&self.fws[0], call);
        self.pass(BATCH);
    }

    fn define(&mut self, definition: ServiceDefinition) {
        self.send_definitions(&ServiceDefinitions {
            definitions: vec![definition],
            ..ServiceDefinitions::default()
        });
    }

    fn undefine(&mut self, key: &str) {
        self.send_definitions(&ServiceDefinitions {
            removed: vec![key.into()],
            ..ServiceDefinitions::default()
        });
    }

    fn definition_status(&mut self) -> DefinitionStatus {
        self.framework_events.clear();
        self.send_definitions(&ServiceDefinitions::default());
        let message = self.framework_events.pop().unwrap().message.unwrap();
        DefinitionStatus::decode(message.data).unwrap()
    }

    /// Asserts that only this definition has a problem, which mentions `cause`.
    #[track_caller]
    fn assert_rejected(&mut self, key: &str, cause: &str) {
        let problems = self.definition_status().problems;
        assert!(
            problems.len() == 1
                && problems[0].key == key
                && problems[0].messages[0].contains(cause),
            "{problems:?}"
        );
    }

    fn configure(&mut self, settings: IngressSettings) -> Result<IngressSettings, String> {
        let request = ConfigureIngressRequest {
            settings: Some(settings),
            released_hosts: Vec::new(),
        };
        let reply = self
            .c
            .ask(MasterRequest::ConfigureIngress(Box::new(request)));
        self.pass(BATCH);
        match reply {
            Ok(MasterReply::IngressSettings(settings)) => Ok(*settings),
            other => Err(other.unwrap_err().to_string()),
        }
    }
}

fn on_agents(agents: &[&str]) -> IngressSettings {
    IngressSettings {
        groups: vec![IngressGroup {
            name: "external".into(),
            agents: agents.iter().map(|name| (*name).to_owned()).collect(),
            ..IngressGroup::default()
        }],
        ..IngressSettings::initial()
    }
}

#[test]
fn a_name_exists_from_its_definition_on_and_keeps_its_address() {
    let mut s = NetworkTestCluster::new(1);
    let name = "db.blog.services.allot";
    s.define(ServiceDefinition {
        routes: Vec::new(),
        role: "*".into(),
        ..app("blog", "db", "unused")
    });
    let vip = s.rows().services[name].vip;
    assert!(vip.is_some());
    s.fail_over();
    s.reconnect(0);
    assert_eq!(s.rows().services[name].vip, vip);
    s.start(0, "t1", &instance("db.blog", &[]));
    assert_eq!(s.rows().services[name].vip, vip);
}

#[test]
fn a_name_without_tasks_expires_only_after_its_definition_is_removed() {
    let mut s = NetworkTestCluster::new(0);
    s.define(app("blog", "kept", "a.example"));
    s.define(app("blog", "removed", "b.example"));
    s.undefine("/blog/removed");
    s.pass(25 * 3600 * SECOND);
    let keys = s.c.registry.store[network::NAMESPACE].keys();
    let services = Vec::from_iter(keys.filter_map(|key| key.strip_prefix("service/")));
    assert_eq!(services, ["kept.blog.services.allot"]);
}

#[test]
fn a_host_stays_with_its_team_through_a_failover_and_for_an_hour_without_routes() {
    let mut s = NetworkTestCluster::new(1);
    s.define(app("alpha", "web", "shop.example"));
    s.define(app("beta", "web", "shop.example/login"));
    s.assert_rejected("/beta/web", "belongs to team alpha");
    s.undefine("/alpha/web");
    s.fail_over();
    s.reconnect(0);
    s.pass(3500 * SECOND);
    s.assert_rejected("/beta/web", "belongs to team alpha");
    s.pass(200 * SECOND);
    assert_eq!(s.definition_status().problems, []);
}

#[test]
fn a_wildcard_and_an_assignment_cover_the_names_below() {
    let mut s = NetworkTestCluster::new(1);
    s.define(app("alpha", "web", "*.example"));
    s.define(app("beta", "web", "a.example"));
    s.assert_rejected("/beta/web", "belongs to team alpha");
    let mut settings = IngressSettings::initial();
    settings
        .domain_teams
        .insert("example".into(), "beta".into());
    s.configure(settings).unwrap();
    s.assert_rejected("/alpha/web", "belongs to team beta");
}

#[test]
fn the_earlier_of_two_equal_routes_is_published_until_it_is_removed() {
    let mut s = NetworkTestCluster::new(1);
    s.define(app("alpha", "z", "shop.example/cart"));
    s.define(app("alpha", "a", "shop.example/cart"));
    s.define(app("alpha", "other", "shop.example/cart/items"));
    let mut changed = app("alpha", "z", "shop.example/cart");
    changed.routes[0].port = 8080;
    s.define(changed);
    s.assert_rejected("/alpha/a", "app /alpha/z has had the same route for longer");
    s.undefine("/alpha/z");
    assert_eq!(s.definition_status().problems, []);
}

#[test]
fn a_route_gets_neither_another_frameworks_service_nor_a_port_that_is_in_use() {
    let mut s = NetworkTestCluster::new(1);
    s.start(
        0,
        "t1",
        &instance("published", &[("allot.service.publish", "8082:80")]),
    );
    for (service, listen_port, cause) in [
        ("db.other.allot", 0, "not one of its framework's"),
        ("web.services.allot", 443, "the ingress itself"),
        ("web.services.allot", 8082, "a service that publishes it"),
        ("web.services.allot", 31_000, "31000"),
    ] {
        let mut definition = app("alpha", "web", "shop.example");
        let route = &mut definition.routes[0];
        (route.service, route.listen_port) = (service.into(), listen_port);
        if listen_port != 0 {
            route.host.clear();
        }
        s.define(definition);
        s.assert_rejected("/alpha/web", cause);
    }
}

#[test]
fn frameworks_learn_the_nodes_and_a_stale_change_of_the_settings_is_refused() {
    let mut s = NetworkTestCluster::new(3);
    let addresses = |s: &mut NetworkTestCluster| {
        let nodes = s.definition_status().addresses.unwrap().nodes;
        Vec::from_iter(nodes.into_iter().map(|node| node.address))
    };
    let stored = s.configure(on_agents(&["n0", "N2"])).unwrap();
    assert_eq!(addresses(&mut s), ["192.0.2.1", "192.0.2.3"]);
    let stale = s.configure(on_agents(&["n1"])).unwrap_err();
    assert!(stale.contains("try again"), "{stale}");
    s.fail_over();
    s.reconnect(0);
    assert_eq!(
        addresses(&mut s).len(),
        2,
        "a node stays while it is awaited"
    );
    s.configure(IngressSettings {
        groups: Vec::new(),
        ..stored
    })
    .unwrap();
    assert_eq!(addresses(&mut s).len(), 0);
}

#[test]
fn a_timeout_is_limited_in_either_form() {
    let mut s = NetworkTestCluster::new(1);
    let mut with_field = app("alpha", "web", "shop.example");
    with_field.routes[0].response_timeout_seconds = 70_000;
    s.define(with_field);
    s.assert_rejected("/alpha/web", "timeout is 70000 s");
    let mut with_entry = app("alpha", "web", "shop.example");
    with_entry.routes[0].task_ports = [("/timeout".to_owned(), 80_000)].into();
    s.define(with_entry);
    s.assert_rejected("/alpha/web", "timeout is 80000 s");
}
