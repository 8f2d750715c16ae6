//! Steps, global apps, paced updates, autoscaling and changed secrets.

use std::collections::BTreeMap;

use allotment_framework_sdk::api::TaskState;
use allotment_routes::internal::wire::DefinitionTraffic;
use allotment_services::core::ServicesInput;
use serde_json::{Value, json};

use crate::common::{AGENT, ServicesScenario};

fn app(id: &str, instances: u32, labels: &Value) -> Value {
    json!({"id": id, "cmd": "old", "cpus": 0.1, "mem": 32, "instances": instances, "labels": labels})
}

fn cluster() -> ServicesScenario {
    ServicesScenario::new()
        .agent("a1", AGENT)
        .agent("a2", AGENT)
}

#[track_caller]
fn put(w: &mut ServicesScenario, target: &str, body: &Value) {
    let answer = w.ask("PUT", target, &body.to_string());
    assert!(answer.status < 300, "{answer:?}");
    w.run_for(1);
}

fn status(w: &mut ServicesScenario, id: &str) -> Value {
    w.get(&format!("/v2/apps{id}"))["app"]["allotStatus"].clone()
}

fn n_running(w: &ServicesScenario, app: &str) -> usize {
    w.running()
        .iter()
        .filter(|task| task.as_str().starts_with(app))
        .count()
}

fn end_one(w: &mut ServicesScenario, app: &str, state: TaskState) {
    let task = w
        .running()
        .into_iter()
        .find(|task| task.as_str().starts_with(app));
    w.update(&task.unwrap(), state);
    w.run_for(1);
}

fn shop(migration: &str) -> Value {
    let (mut step, mut web) = (
        app("migrate", 1, &json!({"ALLOT_STEP": "true"})),
        app("web", 2, &json!({})),
    );
    (step["cmd"], web["cmd"]) = (migration.into(), migration.into());
    web["dependencies"] = json!(["/shop/migrate"]);
    json!({"id": "/shop", "apps": [step, web]})
}

#[test]
fn a_step_runs_once_for_each_version_before_its_dependents() {
    let mut w = cluster();
    put(&mut w, "/v2/groups/shop", &shop("v1"));
    w.run_for(30);
    assert_eq!(
        (n_running(&w, "shop_migrate"), n_running(&w, "shop_web")),
        (1, 0)
    );
    end_one(&mut w, "shop_migrate", TaskState::TaskFinished);
    w.restart();
    put(&mut w, "/v2/groups/shop", &shop("v1"));
    w.run_for(30);
    assert_eq!(
        (
            n_running(&w, "shop_migrate"),
            n_running(&w, "shop_web"),
            w.deployments()
        ),
        (0, 2, 0)
    );
    assert_eq!(status(&mut w, "/shop/migrate")["state"], "completed");
    put(&mut w, "/v2/groups/shop", &shop("v2"));
    assert_eq!(n_running(&w, "shop_migrate"), 1);
}

#[test]
fn a_failed_step_stops_its_deployment_until_it_is_corrected() {
    let mut w = cluster();
    put(&mut w, "/v2/groups/shop", &shop("wrong"));
    end_one(&mut w, "shop_migrate", TaskState::TaskFailed);
    w.restart();
    w.run_for(60);
    assert_eq!(w.running(), []);
    let stopped = w.get("/v2/deployments")[0]["allotStatus"]["stopped"].to_string();
    assert!(stopped.contains("step /shop/migrate"), "{stopped}");
    assert!(w.why("/shop/web").to_string().contains("/shop/migrate"));
    put(&mut w, "/v2/groups/shop", &shop("right"));
    end_one(&mut w, "shop_migrate", TaskState::TaskFinished);
    w.run_for(5);
    assert_eq!((n_running(&w, "shop_web"), w.deployments()), (2, 0));
}

#[test]
fn a_scheduled_step_neither_loses_nor_repeats_a_run_in_a_failover() {
    let (mut w, mut n_runs) = (cluster(), 0);
    put(
        &mut w,
        "/v2/apps/tick",
        &app("/tick", 1, &json!({"ALLOT_SCHEDULE": "@every 10s"})),
    );
    for _ in 0..25 {
        w.restart();
        w.run_for(2);
        if let Some(task) = w.running().pop() {
            w.update(&task, TaskState::TaskFinished);
            n_runs += 1;
        }
    }
    assert_eq!(n_runs, 5);
    assert_eq!(status(&mut w, "/tick")["runs"].as_array().unwrap().len(), 5);
}

#[test]
fn a_global_app_follows_the_agents_that_suit_it() {
    let mut w = cluster().agent("small", "cpus:0.05; mem:16; ports:[31000-31099]");
    let mut global = app("/shipper", 1, &json!({"ALLOT_GLOBAL": "true"}));
    global["constraints"] = json!([["hostname", "UNLIKE", "host-a4"]]);
    put(&mut w, "/v2/apps/shipper", &global);
    w.add_agent("a3", AGENT, &[]);
    w.add_agent("a4", AGENT, &[]);
    w.restart();
    w.run_for(2);
    let expected = BTreeMap::from([("a1", 1), ("a2", 1), ("a3", 1), ("a4", 0), ("small", 0)]);
    assert_eq!(w.tasks_per_agent(), expected);
    let before = w.running();
    put(&mut w, "/v2/apps/shipper", &json!({"cmd": "new"}));
    w.run_for(30);
    assert_eq!(w.deployments(), 0);
    assert_eq!(w.tasks_per_agent(), expected);
    assert!(before.iter().all(|task| !w.tasks.contains_key(task)));
    assert!(w.why("/shipper").to_string().contains("3 of 5"));
}

#[test]
fn waiting_apps_leave_a_new_agent_to_a_global_app_of_another_role() {
    let mut w = ServicesScenario::new().agent("a1", "cpus:4; mem:1000; ports:[31000-31099]");
    let mut global = app("/alpha/shipper", 1, &json!({"ALLOT_GLOBAL": "true"}));
    global["role"] = json!("alpha");
    put(&mut w, "/v2/apps/alpha/shipper", &global);
    let mut filler = app("/filler", 9, &json!({}));
    filler["mem"] = json!(500);
    put(&mut w, "/v2/apps/filler", &filler);
    w.add_agent("a2", "cpus:4; mem:1000; ports:[31000-31099]", &[]);
    w.run_for(5);
    let why = w.why("/alpha/shipper").to_string();
    assert!(!why.contains("no instance yet"), "{why}");
    assert_eq!(w.tasks_per_agent(), BTreeMap::from([("a1", 2), ("a2", 2)]));
}

#[test]
fn a_paused_update_stays_paused_in_a_failover_until_it_is_promoted() {
    let mut w = cluster();
    put(
        &mut w,
        "/v2/apps/web",
        &app("/web", 3, &json!({"ALLOT_UPDATE_DELAY": "10s"})),
    );
    let old = w.running();
    put(&mut w, "/v2/apps/web", &json!({"cmd": "new"}));
    let new = w.running().into_iter().find(|task| !old.contains(task));
    w.update(&new.unwrap(), TaskState::TaskFailed);
    w.restart();
    w.run_for(120);
    let n_old = |w: &ServicesScenario| old.iter().filter(|task| w.tasks.contains_key(task)).count();
    assert_eq!(
        (n_old(&w), &status(&mut w, "/web")["state"]),
        (2, &json!("paused"))
    );
    assert_eq!(w.ask("POST", "/v2/apps/web/promote", "").status, 200);
    w.run_for(60);
    assert_eq!((n_old(&w), w.running().len(), w.deployments()), (0, 3, 0));
}

/// Sends this many requests per second, and returns the number of instances after each second.
fn load(w: &mut ServicesScenario, requests: u64, seconds: usize) -> Vec<usize> {
    let traffic = DefinitionTraffic {
        key: "/web".into(),
        requests,
        ..DefinitionTraffic::default()
    };
    let second = |_| {
        w.report_traffic(traffic.clone());
        w.run_for(1);
        w.running().len()
    };
    (0..seconds).map(second).collect()
}

#[test]
fn the_count_follows_the_load_and_outlasts_updates_and_failovers() {
    let labels = json!({"ALLOT_INGRESS_HOSTS": "shop.example", "ALLOT_AUTOSCALE_MAX": "30",
        "ALLOT_AUTOSCALE_REQUESTS": "10", "ALLOT_AUTOSCALE_DOWN_DELAY": "1m"});
    let (mut w, mut web) = (cluster(), app("/web", 1, &labels));
    put(&mut w, "/v2/apps/web", &web);
    assert_eq!(load(&mut w, 20, 30).last(), Some(&2));
    let counts = load(&mut w, 200, 60);
    assert!(
        counts.is_sorted() && counts[20..].iter().all(|n| *n == 20),
        "{counts:?}"
    );
    w.restart();
    web["cmd"] = "new".into();
    put(&mut w, "/v2/apps/web", &web);
    assert!(load(&mut w, 200, 30).iter().all(|n| *n == 20));
    let counts = load(&mut w, 20, 90);
    assert_eq!((counts[50], counts[89]), (20, 2));
    assert!(w.why("/web").to_string().contains("between 1 and 30"));
}

#[test]
fn instances_with_an_old_secret_are_shown_or_replaced() {
    for (policy, n_stale) in [("keep", json!(2)), ("restart", Value::Null)] {
        let (mut w, mut web) = (
            cluster(),
            app("/web", 2, &json!({"ALLOT_ON_SECRET_CHANGE": policy})),
        );
        (web["secrets"], web["env"]) = (
            json!({"s": {"source": "/key"}}),
            json!({"KEY": {"secret": "s"}}),
        );
        put(&mut w, "/v2/apps/web", &web);
        let old = w.running();
        for (version, launched) in [(1, old.clone()), (2, Vec::new())] {
            w.restart();
            w.step(ServicesInput::SecretVersions {
                versions: [("/key".to_owned(), version)].into(),
                launched,
            });
            w.run_for(10);
        }
        assert_eq!(status(&mut w, "/web")["stale"], n_stale);
        assert_eq!(
            (w.running() == old, w.running().len()),
            (policy == "keep", 2)
        );
    }
}

#[test]
fn an_invalid_label_is_rejected_by_its_name() {
    for (label, labels) in [
        ("ALLOT_SCHEDULE", json!({"ALLOT_SCHEDULE": "61 * * * *"})),
        (
            "ALLOT_SCHEDULE_TIME_ZONE",
            json!({"ALLOT_SCHEDULE": "@daily", "ALLOT_SCHEDULE_TIME_ZONE": "Mars"}),
        ),
        (
            "ALLOT_AUTOSCALE_MIN",
            json!({"ALLOT_AUTOSCALE_MIN": "5", "ALLOT_AUTOSCALE_MAX": "2", "ALLOT_AUTOSCALE_CPU": "50%"}),
        ),
        ("ALLOT_AUTOSCALE_MAX", json!({"ALLOT_AUTOSCALE_MAX": "2"})),
        ("ALLOT_UPDATE_ORDER", json!({"ALLOT_UPDATE_ORDER": "first"})),
        (
            "ALLOT_RESTART",
            json!({"ALLOT_STEP": "true", "ALLOT_RESTART": "always"}),
        ),
        ("ALLOT_GLOBAL", json!({"ALLOT_GLOBAL": "everywhere"})),
    ] {
        let answer = cluster().post(&app("/web", 1, &labels).to_string());
        assert!(
            answer.status == 422 && format!("{answer:?}").contains(label),
            "{label}: {answer:?}"
        );
    }
}
