//! Large apps: their data is split into pieces, and changes that would not fit the store are
//! rejected up front.

use serde_json::json;

use crate::common::ServicesScenario;

#[test]
fn many_instances_with_large_environments_are_launched_in_pieces() {
    let mut w = ServicesScenario::new().agent("a1", "cpus:100; mem:90000; ports:[31000-31999]");
    let env = json!({"A": "x".repeat(64 * 1024)});
    let app = json!({"id": "/large", "cmd": "serve", "cpus": 0.1, "mem": 16, "instances": 280,
                     "env": env});
    assert_eq!(w.post(&app.to_string()).status, 201);
    assert_eq!(
        w.post(r#"{"id":"/small","cmd":"serve","cpus":0.1}"#).status,
        201
    );
    w.settle();
    assert_eq!((w.running().len(), w.deployments()), (281, 0));
    let largest = w.largest_accept;
    assert!(
        largest < 5 * 1024 * 1024,
        "one ACCEPT carries {largest} bytes"
    );
}

#[test]
fn a_change_too_large_for_the_store_is_rejected_without_blocking_others() {
    let mut w = ServicesScenario::new().agent("a1", "cpus:100; mem:90000; ports:[31000-31999]");
    let id = "i".repeat(170);
    let app = json!({"id": id, "cmd": "serve", "instances": 100_000});
    let refused = w.post(&app.to_string());
    assert_eq!(refused.status, 507);
    let message = refused.body.unwrap()["message"].to_string();
    assert!(message.contains("58720256 bytes"), "{message}");
    assert_eq!(w.post(r#"{"id":"/small","cmd":"serve"}"#).status, 201);
}

#[test]
fn the_versions_of_a_large_app_do_not_fill_the_store() {
    let mut w = ServicesScenario::new();
    let env = |i: u32| json!({"env": {"N": i, "A": "x".repeat(100_000), "B": "x".repeat(100_000)}});
    let mut first = env(0);
    for (key, value) in [
        ("id", json!("/a")),
        ("cmd", json!("serve")),
        ("instances", json!(0)),
    ] {
        first[key] = value;
    }
    first["env"]["N"] = json!("0");
    assert_eq!(w.post(&first.to_string()).status, 201);
    for i in 1..30 {
        let mut change = env(i);
        change["env"]["N"] = json!(i.to_string());
        assert_eq!(w.ask("PUT", "/v2/apps/a", &change.to_string()).status, 200);
    }
    let versions = w
        .store
        .iter()
        .filter(|(key, _)| key.starts_with("version/"));
    let (n, len) = versions.fold((0, 0), |(n, len), (_, value)| (n + 1, len + value.len()));
    assert!(
        n >= 2 && len < 2 * 1024 * 1024 + 250_000,
        "{n} versions, {len} bytes"
    );
}

#[test]
fn a_deployment_that_no_value_of_the_store_could_hold_is_kept_in_pieces() {
    let mut w = ServicesScenario::new();
    let apps = (0..2000).map(|i| serde_json::json!({"id": format!("a{i}"), "cmd": "serve"}));
    let group = serde_json::json!({"id": "g".repeat(170), "apps": apps.collect::<Vec<_>>()});
    assert_eq!(w.ask("POST", "/v2/groups", &group.to_string()).status, 201);
    assert!(w.store.contains_key("deployment/0#1"));
    assert!(w.store.values().all(|value| value.len() <= 1 << 20));
    w.restart();
    assert_eq!(w.deployments(), 1);
    w.ask("DELETE", "/v2/groups?force=true", "");
    assert!(w.store.keys().all(|key| !key.starts_with("deployment")));
}
