//! Apps with persistent volumes: their instances always return to their data.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::Plan;
use allotment_framework_sdk::api::TaskState;
use allotment_services::ServicesConfig;
use allotment_services::core::ServicesInput;
use allotment_types::Resources;
use serde_json::{Value, json};

use crate::common::{AGENT, CallFault, ServicesScenario};

const DB: &str = r#"{"id":"/db","instances":2,"cpus":1,"mem":64,
    "container":{"type":"MESOS","docker":{"image":"postgres:16"},"volumes":[
        {"containerPath":"data","mode":"RW","persistent":{"size":512}},
        {"containerPath":"/var/lib/postgresql","hostPath":"data","mode":"RW"}]},
    "residency":{"taskLostBehavior":"WAIT_FOREVER"}}"#;

fn world() -> ServicesScenario {
    let config = ServicesConfig {
        role: "db".parse().unwrap(),
        ..ServicesConfig::default()
    };
    ServicesScenario::with(config)
        .agent("a1", AGENT)
        .agent("a2", AGENT)
}

/// The volumes that tasks use, with their agents.
fn used(w: &ServicesScenario) -> BTreeMap<String, String> {
    let mut used = BTreeMap::new();
    for live in w.tasks.values() {
        for (_, volume) in live.task.resources.volumes() {
            assert_eq!(volume.container_path, "data");
            let twice = used.insert(volume.id.clone(), live.agent.clone());
            assert_eq!(twice, None, "two tasks have one volume");
        }
    }
    used
}

#[test]
fn an_instance_returns_to_its_data() {
    let mut w = world();
    assert_eq!(w.post(DB).status, 201);
    w.settle();
    let before = used(&w);
    assert_eq!((w.running().len(), before.len()), (2, 2));
    let task = w.running()[0].clone();
    w.update(&task, TaskState::TaskFailed);
    w.restart();
    w.run_for(5);
    assert_eq!((w.running().len(), used(&w)), (2, before));
    let app = w.get("/v2/apps/db")["app"].clone();
    let volume = &app["tasks"][0]["localVolumes"][0];
    assert_eq!(volume["containerPath"], "data");
    assert_eq!(app["residency"]["taskLostBehavior"], "WAIT_FOREVER");
    assert_eq!(app["unreachableStrategy"], "disabled");
}

#[test]
fn an_instance_whose_agent_is_full_waits_for_it_and_says_so() {
    let mut w = world();
    w.post(&DB.replace("\"instances\":2", "\"instances\":1"));
    w.settle();
    let home = used(&w).into_values().next().unwrap();
    w.deactivate(&home);
    let task = w.running()[0].clone();
    w.update(&task, TaskState::TaskFailed);
    w.run_for(30);
    assert!(w.tasks.is_empty());
    let why = w.why("/db")["lines"].to_string();
    assert!(
        why.contains(&format!(
            "has its persistent volumes on {}",
            w.agents[&home]
        )),
        "{why}"
    );
    w.activate(&home);
    w.run_for(5);
    assert_eq!(used(&w).into_values().next(), Some(home));
}

#[test]
fn an_update_replaces_instances_where_they_are() {
    let mut w = world();
    w.post(DB);
    w.settle();
    let before = used(&w);
    w.ask("PATCH", "/v2/apps/db", r#"{"env":{"A":"1"}}"#);
    // Half of the instances, which is one, may be down.
    assert_eq!(w.kills().len(), 1);
    w.settle();
    assert_eq!((w.running().len(), used(&w)), (2, before));
    assert!(w.tasks.values().all(|live| live.task.env["A"] == "1"));
    assert_eq!(w.deployments(), 0);
}

#[test]
fn a_single_instance_is_replaced_too() {
    let mut w = world();
    w.post(&DB.replace("\"instances\":2", "\"instances\":1"));
    w.settle();
    let before = used(&w);
    w.ask("POST", "/v2/apps/db/restart", "");
    w.settle();
    assert_eq!((w.deployments(), used(&w)), (0, before));
}

#[test]
fn data_outlives_a_scale_down_and_not_its_app() {
    let mut w = world();
    w.post(DB);
    w.settle();
    let before = used(&w);
    w.ask("PATCH", "/v2/apps/db", r#"{"instances":0}"#);
    w.settle();
    assert_eq!((w.tasks.len(), w.n_volumes()), (0, 2));
    w.restart();
    w.ask("PATCH", "/v2/apps/db", r#"{"instances":2}"#);
    w.settle();
    assert_eq!(used(&w), before);
    let task = w.running()[0].clone();
    w.ask("DELETE", &format!("/v2/apps/db/tasks/{task}?wipe=true"), "");
    w.run_for(3);
    assert_eq!((w.running().len(), w.n_volumes()), (2, 2));
    assert_ne!(used(&w), before);
    w.ask("DELETE", "/v2/apps/db", "");
    w.run_for(3);
    assert_eq!((w.tasks.len(), w.n_volumes()), (0, 0));
    assert!(w.is_all_returned());
    w.pass(Duration::from_secs(120));
    assert!(!w.wants_offers, "offers are wanted for nothing");
}

#[test]
fn unrecorded_volumes_are_not_destroyed() {
    let mut w = world();
    let role = "db".parse().unwrap();
    let disk: Resources = "disk:100".parse().unwrap();
    let old = disk.reserved(&role, None);
    let old = old.as_volume("services#data#1234", "data", None);
    w.create_volume("a1", &old);
    w.post(DB);
    w.settle();
    w.ask("DELETE", "/v2/apps/db", "");
    w.run_for(3);
    assert_eq!(w.n_volumes(), 1);
}

#[test]
fn volumes_that_were_refused_are_asked_for_again() {
    let mut w = world();
    w.set_fault(Some(CallFault::DropOperations));
    w.post(DB);
    w.run_for(5);
    assert!(w.tasks.is_empty());
    w.set_fault(None);
    w.run_for(30);
    assert_eq!((w.running().len(), w.n_volumes()), (2, 2));
}

#[test]
fn unsupported_persistent_volumes_are_rejected() {
    let mut w = ServicesScenario::new();
    let answer = w.post(DB);
    assert_eq!(answer.status, 422);
    assert!(answer.body.unwrap().to_string().contains("--role"));
    let mut w = world();
    w.post(DB);
    w.settle();
    let larger = DB.replace("512", "1024");
    let answer = w.ask("PUT", "/v2/apps/db?force=true", &larger);
    assert_eq!(answer.status, 422);
    let persistent = |fields: Value| {
        let mut app: Value = serde_json::from_str(DB).unwrap();
        app["id"] = json!("/x");
        let volume = app.pointer_mut("/container/volumes/0").unwrap();
        let fields = fields.as_object().unwrap().clone();
        volume.as_object_mut().unwrap().extend(fields);
        app.to_string()
    };
    for (fields, path) in [
        (
            json!({"persistent": {}}),
            "/container/volumes(0)/persistent/size",
        ),
        (
            json!({"persistent": {"size": 1, "type": "block"}}),
            "/container/volumes(0)/persistent/type",
        ),
        (json!({"containerPath": "/data"}), "/container/volumes(0)"),
        (json!({"mode": "RO"}), "/container/volumes(0)"),
    ] {
        let answer = w.post(&persistent(fields.clone()));
        let details = answer.body.unwrap()["details"].clone();
        assert_eq!(details[0]["path"], path, "{fields}: {details}");
    }
}

#[test]
fn an_instance_that_waits_for_its_agent_holds_up_no_other() {
    for away in ["a1", "a2"] {
        let mut w = world();
        w.post(&DB.replace(r#""cpus":1"#, r#""constraints":[["hostname","UNIQUE"]]"#));
        w.settle();
        w.deactivate(away);
        for task in w.running() {
            w.update(&task, TaskState::TaskKilled);
        }
        w.settle();
        assert_eq!(w.running().len(), 1, "{away}");
        assert_eq!(
            w.why("/db")["headline"],
            "The agent with its persistent volumes is unavailable or excluded by its constraints."
        );
        // Until the next offer, and without a reason from the master, the core names the agent.
        w.activate(away);
        w.step(ServicesInput::Plan(Plan::default()));
        assert_eq!(
            w.why("/db")["headline"],
            format!(
                "Waiting for agent {}, which has its persistent volumes.",
                w.agents[away]
            )
        );
    }
}

#[test]
fn an_instance_whose_task_is_gone_waits_for_its_data() {
    for state in [TaskState::TaskGone, TaskState::TaskGoneByOperator] {
        let mut w = world();
        w.post(&DB.replace("\"instances\":2", "\"instances\":1"));
        w.settle();
        let before = used(&w);
        let home = before.values().next().unwrap().clone();
        w.deactivate(&home);
        let task = w.running()[0].clone();
        if state == TaskState::TaskGoneByOperator {
            // A real master never lets an agent return with this id once it is marked as gone.
            w.inject_end(&task, state, None);
        }
        w.update(&task, TaskState::TaskGone);
        w.restart();
        w.run_for(30);
        assert_eq!((w.tasks.len(), w.n_volumes()), (0, 1));
        w.activate(&home);
        w.run_for(5);
        assert_eq!(used(&w), before);
    }
}

#[test]
fn the_volumes_of_a_deleted_app_are_destroyed_after_a_failover() {
    let mut w = world();
    w.post(DB);
    w.settle();
    w.ask("DELETE", "/v2/apps/db", "");
    w.kills_end();
    w.restart();
    w.run_for(70);
    assert_eq!(w.n_volumes(), 0, "the volumes are left");
}
