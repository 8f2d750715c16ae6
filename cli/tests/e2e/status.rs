//! `allot status` and `allot replica` on a secured cluster. All its processes share one machine;
//! `operations.rs` has three.

use serde_json::{Value, json};

use crate::common::{allot, eventually, free_port};
use crate::site::NamedProcessCluster;

/// The exit code and output of `allot status` for a user with `view`.
fn status(site: &NamedProcessCluster) -> (i32, Value) {
    let finished = site.as_user("user1", &["status", "--output=json"]);
    let status = serde_json::from_str(&finished.stdout).unwrap_or_else(|_| panic!("{finished:?}"));
    (finished.code, status)
}

fn component<'a>(status: &'a Value, name: &str) -> &'a Value {
    let mut components = status["components"].as_array().unwrap().iter();
    components
        .find(|it| it["name"] == name)
        .unwrap_or(&Value::Null)
}

/// The sorted states of a component's processes.
fn states<'a>(status: &'a Value, name: &str) -> Vec<&'a str> {
    let replicas = component(status, name)["replicas"].as_array();
    let replicas = replicas.into_iter().flatten();
    let mut states: Vec<_> = replicas.filter_map(|it| it["state"].as_str()).collect();
    states.sort_unstable();
    states
}

fn wait_for_batch(site: &NamedProcessCluster, expected: &[&str]) {
    eventually(&format!("batch has {expected:?}"), || {
        let (_, status) = status(site);
        let is_available = component(&status, "batch")["is_available"] == true;
        (is_available && states(&status, "batch") == expected).then_some(())
    });
}

#[test]
fn a_viewer_sees_each_failure_and_an_administrator_manages_replicas() {
    let mut site = NamedProcessCluster::start(true);
    site.add_two_masters();
    site.add("agent-a");
    site.add("services");
    site.add_user("user1");
    for name in ["batch-0", "batch-1", "batch-2"] {
        let token = site.token(&["program", "batch"]);
        site.run(name, &["--replica", "--join", &token]);
    }
    wait_for_batch(&site, &["follower", "follower", "leader"]);
    let healthy = eventually("the cluster is healthy", || {
        let (code, status) = status(&site);
        (code == 0 && states(&status, "services") == ["leader"]).then_some(status)
    });
    assert_eq!(
        states(&healthy, "master"),
        ["follower", "follower", "leader"]
    );
    assert_eq!(healthy["machine_failures_tolerated"], 0, "{healthy}");
    assert_eq!(healthy["last_backup"], json!({ "state": "never" }));
    let versions = json!([env!("CARGO_PKG_VERSION")]);
    let agents = json!({ "total": 1, "responding": 1, "versions": versions });
    assert_eq!(healthy["agents"], agents);
    // The command gives up after 4 s, which a busy machine can need.
    let table = eventually("the viewer gets the status", || {
        let shown = site.as_user("user1", &["status"]);
        (shown.code == 0).then_some(shown.stdout)
    });
    assert!(
        table.contains("can stop master, services, batch"),
        "{table}"
    );

    let (first, last) = (site.address("batch-0"), site.address("batch-2"));
    site.allot(&["replica", "lead", "batch", &last]).ok();
    assert_eq!(component(&status(&site).1, "batch")["leader"], *last);
    for (args, code, reason) in [
        (["remove", "batch", &last], 1, "latest leader"),
        (["remove", "batch", "127.0.0.1"], 2, "several replicas"),
        (["lead", "batch", "nowhere"], 3, "allot replica list batch"),
        (["lead", "services", &last], 3, "has replicas"),
    ] {
        let rejected = site.allot(&[&["replica"], &args[..]].concat());
        assert_eq!(rejected.code, code, "{rejected:?}");
        assert!(rejected.stderr.contains(reason), "{rejected:?}");
    }
    let denied = site.as_user("user1", &["replica", "remove", "batch", &first]);
    assert_eq!(denied.code, 1, "{denied:?}");
    assert!(denied.stderr.contains("`administer`"), "{denied:?}");

    // A stopped process accepts connections and never responds.
    site.process("batch-0").signal("STOP");
    site.take("services").kill_9();
    let (code, degraded) = status(&site);
    assert_eq!((code, &degraded["state"]), (1, &json!("degraded")));
    assert_eq!(states(&degraded, "services"), ["unreachable"]);
    let fix = format!("allot replica rm batch {first}");
    assert!(
        degraded["problems"].to_string().contains(&fix),
        "{degraded}"
    );
    site.take("batch-0").kill_9();
    assert_eq!(site.allot(&["replica", "lead", "batch", &first]).code, 4);
    site.allot(&["replica", "remove", "batch", &first]).ok();
    wait_for_batch(&site, &["follower", "leader"]);
    let listed = site.as_user("user1", &["replica", "list", "--output=json"]);
    assert_eq!(listed.json().as_array().unwrap().len(), 2);

    site.take("master-0").kill_9();
    site.take("master-1").kill_9();
    let (code, stopped) = status(&site);
    assert_eq!((code, &stopped["agents"]), (1, &Value::Null));
    assert_eq!(component(&stopped, "master")["is_available"], false);
}

#[test]
fn an_unreachable_cluster_has_its_own_exit_code() {
    let nobody = format!("--master=127.0.0.1:{}", free_port());
    for command in [&["status"][..], &["replica", "list"]] {
        assert_eq!(allot(&[command, &[&nobody]].concat()).code, 4);
    }
}

#[test]
fn an_operators_flags_override_those_of_the_unit() {
    for framework in ["batch", "functions", "pools"] {
        let directory = crate::common::temp_dir();
        let data = |name: &str| format!("--data={}", directory.path().join(name).display());
        let unit = [framework, "--print-config", "--replica", &data("of-unit")];
        let config = allot(&[&unit[..], &["--replica", &data("shared")]].concat()).ok();
        assert!(config.contains("/shared") && !config.contains("of-unit"));
    }
}
