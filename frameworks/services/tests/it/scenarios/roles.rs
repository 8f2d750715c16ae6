//! Roles, reservations and regions.

use allotment_framework_sdk::Event;
use allotment_services::ServicesConfig;
use allotment_services::core::ServicesInput;

use crate::common::{AGENT, ServicesScenario};

#[test]
fn apps_take_what_is_reserved_as_far_as_they_accept_it() {
    let config = ServicesConfig {
        role: "public".parse().unwrap(),
        ..ServicesConfig::default()
    };
    let mut w = ServicesScenario::with(config)
        .agent("a1", "cpus:3; mem:999; cpus(public):2; mem(public):999");
    w.post(r#"{"id":"a","cmd":"serve","ports":[],"acceptedResourceRoles":["*"]}"#);
    w.post(
        r#"{"id":"b","cmd":"serve","ports":[],"acceptedResourceRoles":["public"],"instances":3}"#,
    );
    w.offer_until_earmarked();
    w.settle();
    let plain = w
        .tasks
        .values()
        .map(|live| live.task.resources.plain().cpus().whole());
    assert_eq!(plain.collect::<Vec<_>>(), [1, 0, 0]);
    assert_eq!(w.why("/b")["verdict"], "fits-not-now");
}

#[test]
fn a_group_enforces_its_role_on_new_apps() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.post(r#"{"id":"/eng/x/old","cmd":"serve"}"#);
    w.settle();
    let enforce = r#"{"enforceRole":true}"#;
    assert_eq!(w.ask("PATCH", "/v2/groups/eng/x", enforce).status, 422);
    assert_eq!(w.ask("PATCH", "/v2/groups/eng", enforce).status, 200);
    assert_eq!(
        w.post(r#"{"id":"/eng/a","cmd":"serve","role":"*"}"#).status,
        422
    );
    assert_eq!(
        w.ask("PUT", "/v2/apps/eng/x/old", r#"{"instances":0}"#)
            .status,
        200
    );
    let db = r#"{"id":"/eng/db","cmd":"serve","container":{"type":"MESOS",
        "volumes":[{"containerPath":"data","mode":"RW","persistent":{"size":10}}]}}"#;
    assert_eq!(w.post(db).body.unwrap()["role"], "eng");
    w.restart();
    w.settle();
    let task = &w.tasks.values().next().unwrap().task;
    assert!(task.resources.to_string().contains("disk(eng)"));
    assert_eq!(task.env["MARATHON_APP_ENFORCE_GROUP_ROLE"], "TRUE");
    w.ask("DELETE", "/v2/apps/eng/db", "");
    w.kills_end();
    w.restart();
    w.offer();
    assert!(w.is_all_returned());
}

#[test]
fn a_role_that_the_master_rejects_is_dropped_and_reported() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.post(r#"{"id":"/eng/a","cmd":"serve","role":"eng"}"#);
    w.pass(std::time::Duration::from_secs(2));
    w.post(r#"{"id":"/ops/a","cmd":"serve","role":"ops"}"#);
    // The test cluster has no permissions, so its master accepts every role.
    w.step(ServicesInput::Event(Event::Rejected {
        call: "UPDATE_FRAMEWORK".to_owned(),
        message: "program services lacks the permission run:ops; ask".to_owned(),
    }));
    w.settle();
    assert_eq!(w.why("/eng/a")["verdict"], "running");
    assert!(w.why("/ops/a")["headline"].to_string().contains("run:ops"));
}

#[test]
fn only_apps_with_a_region_constraint_leave_the_masters_region() {
    let mut w = ServicesScenario::new();
    w.add_agent_with("far", AGENT, |it| it.domain("us/b"));
    w.step(ServicesInput::Region(Some("eu".to_owned())));
    w.post(r#"{"id":"home","cmd":"serve"}"#);
    w.post(r#"{"id":"away","cmd":"serve","constraints":[["@region","IS","us"]]}"#);
    w.settle();
    assert_eq!(w.running().len(), 1);
    assert_eq!(w.get("/v2/apps/away")["app"]["tasks"][0]["zone"], "b");
    assert_eq!(
        w.why("/home")["headline"],
        "Is restricted to the master's region eu, which has no agents."
    );
}
