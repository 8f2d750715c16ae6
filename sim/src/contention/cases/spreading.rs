//! Replicas spread as room appears, and later if they could not. Apps share GPUs.

use allotment_test_cluster::TestAgentSpec;
use serde_json::{Value, json};

use crate::contention::site::{ContentionSite, KUBERNETES, TEAM};

/// The time from a warning to the first move, with the allowed latency.
const FIRST_MOVE: u64 = 125;

/// Three replicas on one agent of three.
fn concentrated(fields: &Value) -> ContentionSite {
    let mut site = ContentionSite::new(1, 3, 4);
    site.cluster().deactivate("a2");
    site.cluster().deactivate("a3");
    site.app("web", 3, 1, fields);
    site.expect_running("web", 3, 5);
    site.run_for(3);
    assert_eq!(site.why("web")["placementWarning"], Value::Null);
    site.cluster().activate("a2");
    site.cluster().activate("a3");
    site.run_for(3);
    assert_eq!(site.why("web")["placementWarning"]["instancesOnHost"], 3);
    assert_eq!(site.services_stats().concentrated, 1);
    site
}

fn n_launches(site: &mut ContentionSite) -> usize {
    let tasks = site.cluster().tasks().iter();
    tasks.filter(|it| it.info.name.starts_with("web")).count()
}

#[test]
fn replicas_that_arrive_on_full_agents_spread_as_room_appears() {
    for name in ["web", KUBERNETES] {
        // The jobs of one agent end together, some seconds before those of the next.
        let mut site = ContentionSite::new(1, 3, 4);
        for seconds in [20, 26, 32] {
            site.jobs("first", 1, 4, seconds, false);
        }
        site.expect_running("first", 3, 2);
        site.jobs("later", 50, 1, 3600, false);
        site.run_for(2);
        match name {
            KUBERNETES => site.replica_set(3),
            _ => site.app(name, 3, 1, &Value::Null),
        }
        site.expect_running(name, 3, 35);
        assert_eq!(site.hosts(name).len(), 3, "{name}");
    }
}

#[test]
fn a_concentrated_app_is_spread_on_a_cluster_that_stays_full() {
    let mut site = concentrated(&Value::Null);
    site.jobs("filler", 1000, 1, 100, false);
    site.run_checking(FIRST_MOVE + 2 * 135, |it| {
        assert!((3..=4).contains(&it.running("web").len()));
    });
    assert_eq!((site.hosts("web").len(), n_launches(&mut site)), (3, 5));
    let stats = site.services_stats();
    assert_eq!((stats.concentrated, stats.moved), (0, 2));
}

#[test]
fn at_its_limit_an_app_moves_only_within_its_minimum_capacity() {
    for (minimum, n_hosts) in [(1.0, 1), (0.5, 3)] {
        let strategy = json!({ "upgradeStrategy": { "minimumHealthCapacity": minimum } });
        let mut site = concentrated(&strategy);
        site.limit_team(3);
        site.jobs("long", 10, 1, 3600, false);
        site.run_checking(FIRST_MOVE + 90, |it| assert!(it.running("web").len() >= 2));
        site.expect_running("web", 3, 0);
        assert_eq!(
            (site.hosts("web").len(), n_launches(&mut site)),
            (n_hosts, 2 + n_hosts)
        );
    }
}

fn named_volume() -> Value {
    let parameters = json!([{ "key": "volume", "value": "pg:/data" }]);
    json!({ "type": "DOCKER", "docker": { "image": "postgres", "parameters": parameters } })
}

#[test]
fn an_app_is_updated_beside_its_data_on_a_cluster_that_stays_full() {
    let mut site = ContentionSite::new(1, 3, 4);
    let fields = json!({ "container": named_volume(), "labels": { "ALLOT_DATA": "exclusive" } });
    site.app("web", 2, 1, &fields);
    site.expect_running("web", 2, 5);
    let hosts = site.hosts("web");
    assert_eq!(hosts.len(), 1);
    site.jobs("filler", 1000, 1, 20, false);
    site.run_for(5);
    site.rest(
        "PUT",
        &format!("/v2/apps/{TEAM}/web"),
        &json!({ "env": { "A": "b" } }),
    );
    site.run_checking(90, |it| {
        assert!(it.running("web").len() <= 2 && it.hosts("web").is_subset(&hosts));
    });
    assert_eq!((site.running("web").len(), n_launches(&mut site)), (2, 4));
}

#[test]
fn apps_with_volumes_or_without_rebalancing_only_get_the_warning() {
    let volume = json!({ "containerPath": "data", "hostPath": "/srv", "mode": "RW" });
    for (fields, is_on, cause) in [
        (
            json!({ "labels": { "ALLOT_REBALANCE": "false" } }),
            true,
            "ALLOT_REBALANCE",
        ),
        (
            json!({ "container": { "type": "MESOS", "volumes": [volume] } }),
            true,
            "volumes",
        ),
        (json!({ "container": named_volume() }), true, "volumes"),
        (Value::Null, false, "--no-rebalance"),
    ] {
        let mut site = concentrated(&fields);
        site.restart_services(is_on);
        site.run_for(FIRST_MOVE + 10);
        assert_eq!(n_launches(&mut site), 3);
        let warning = site.why("web")["placementWarning"].to_string();
        assert!(warning.contains(cause), "{warning}");
    }
}

#[test]
fn a_move_that_finds_no_room_is_given_up_and_delays_no_recovery() {
    let mut site = concentrated(&Value::Null);
    site.app("other", 2, 4, &Value::Null);
    site.run_for(FIRST_MOVE);
    assert_eq!(site.why("web")["verdict"], "running");
    let task = site.running("web")[0].id.clone();
    site.cluster().exit_task(&task, 1);
    site.run_for(3);
    site.expect_running("web", 3, 0);
    site.run_for(2 * FIRST_MOVE + 40);
    assert!(
        site.why("web")["placementWarning"]["next"]
            .to_string()
            .contains("the last failed")
    );
    assert_eq!(n_launches(&mut site), 4);
    assert_eq!(
        site.rest("GET", "/v2/queue", &Value::Null)["queue"],
        json!([])
    );
}

#[test]
fn fractions_of_a_gpu_never_span_two_devices() {
    let mut site = ContentionSite::new(1, 1, 2);
    let spec = TestAgentSpec::new("gpu", "cpus:16;mem:8192;gpus:2;ports:[31000-31099]");
    site.cluster().add_agent(spec);
    site.app("large", 3, 1, &json!({ "gpus": 0.6 }));
    site.app("plain", 1, 1, &Value::Null);
    site.run_for(5);
    assert_eq!(site.running("large").len(), 2);
    site.app("small", 3, 1, &json!({ "gpus": 0.25 }));
    site.run_for(5);
    assert_eq!(site.running("small").len(), 2);
    assert!(site.hosts("plain").iter().eq(["a1"]));
    assert_eq!(site.cluster().tasks().len(), 5, "no launch fails");
    let path = format!("/v2/apps/{TEAM}/small");
    assert_eq!(site.rest("GET", &path, &Value::Null)["app"]["gpus"], 0.25);
}
