//! An agent hangs on a new cluster. The timing is tested in `master/tests/it/core/detection.rs`.

use crate::common::eventually;
use crate::site::NamedProcessCluster;

#[test]
#[ignore = "slow"]
fn instances_on_a_hung_agent_are_suspect_and_then_replaced() {
    let mut site = NamedProcessCluster::start(false);
    for name in ["agent-a", "agent-b", "services"] {
        site.add(name);
    }
    site.wait_for(2, "node", "registered");
    let app = r#"{"id": "/web", "cmd": "sleep 1000", "cpus": 2, "mem": 16, "instances": 2,
        "constraints": [["hostname", "UNIQUE"]]}"#;
    std::fs::write(site.path("app.json"), app).unwrap();
    site.allot(&["app", "add", "app.json"]).ok();
    let ids = |site: &NamedProcessCluster| -> Vec<_> {
        let tasks = site.wait_for(2, "task", "TASK_RUNNING");
        tasks.iter().map(|task| task["id"].clone()).collect()
    };
    let before = ids(&site);
    site.add("agent-c");
    site.restart("agent-a");
    site.wait_for(3, "node", "registered");
    assert_eq!(ids(&site), before);

    site.process("agent-a").signal("STOP");
    // The app may still be suspect from the restart, so only the node shows that the stop is noticed.
    eventually("the node is suspect", || {
        let nodes = site.allot(&["node", "list"]).ok();
        nodes.contains("suspect").then_some(())
    });
    eventually("the app is suspect", || {
        let apps = site.allot(&["app", "list"]).ok();
        (apps.contains("suspect") && apps.contains("1/2")).then_some(())
    });
    let nodes = site.allot(&["node", "list"]).ok();
    assert_eq!(nodes.matches("suspect").count(), 1, "{nodes}");
    let why = site.allot(&["why", "agent-a"]).ok();
    assert!(
        why.contains("suspect") && why.contains("unreachable in"),
        "{why}"
    );
    let why = site.allot(&["why", "/web"]).ok();
    assert!(why.contains("no response from agent-a"), "{why}");

    eventually("the instance is replaced", || {
        let tasks = site.rows(&["task", "list"]);
        let mut running = tasks.iter().filter(|task| task["state"] == "TASK_RUNNING");
        running.find(|task| task["hostname"] == "agent-c").map(drop)
    });
    eventually("the app is whole", || {
        site.allot(&["app", "list"])
            .ok()
            .contains("2/2")
            .then_some(())
    });
}
