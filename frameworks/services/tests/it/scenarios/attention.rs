//! The list of apps that need attention, each explained in two sentences.

use allotment_framework_sdk::api::TaskState;
use serde_json::json;

use crate::common::{AGENT, ServicesScenario};

#[test]
fn waiting_apps_are_listed_with_cause_and_numbers() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    let since = w.cluster.now().as_millis() / 1000;
    w.post(r#"{"id":"big","cmd":"serve","cpus":32,"mem":131072}"#);
    w.post(r#"{"id":"far","cmd":"serve","constraints":[["rack","IS","r7"]]}"#);
    w.post(r#"{"id":"fine","cmd":"serve"}"#);
    w.post(r#"{"id":"many","cmd":"serve","cpus":2,"instances":2}"#);
    w.settle();
    let all = w.get("/v2/why")["attention"].take();
    let headlines: Vec<_> = all
        .as_array()
        .unwrap()
        .iter()
        .map(|a| &a["headline"])
        .collect();
    assert_eq!(
        headlines,
        [
            "Requests 32 cores and 128 GiB; the largest agent has 4 cores and 4 GiB.",
            "Requires rack r7, which no agent has.",
            "Requests 2 cores; the agent with the most room has 1 core free.",
        ]
    );
    assert_eq!(all[2]["running"], 1);
    assert_eq!(all[0]["since"], since);
    assert_eq!(
        w.why("/big")["next"],
        "Reduce the app's resource requests, or add a larger agent."
    );
    assert_eq!(w.why("/fine")["headline"], "Running, 1 of 1 ready.");
}

#[test]
fn a_crashing_app_is_failing_until_it_stays_up() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.post(r#"{"id":"web","cmd":"serve"}"#);
    w.settle();
    for _ in 0..3 {
        let task = w.running().remove(0);
        w.update(&task, TaskState::TaskFailed);
        w.run_for(5);
        let web = w.get("/v2/why")["attention"][0].take();
        assert_eq!(
            (&web["state"], &web["running"]),
            (&json!("failing"), &json!(1))
        );
        assert_eq!(web["lastFailedTaskId"], task.as_str());
    }
    assert_eq!(
        w.why("/web")["headline"],
        "Exited with code 1, 3 times in a row."
    );
    w.run_for(60);
    assert_eq!(w.get("/v2/why")["attention"], json!([]));
}
