//! Groups of apps, and their start order.

use allotment_framework_sdk::api::TaskState;
use serde_json::{Value, json};

use crate::common::{AGENT, ServicesScenario};
use crate::scenarios::secs;

const SHOP: &str = r#"{
  "id": "/shop",
  "groups": [
    {"id": "data", "apps": [{"id": "db", "cmd": "serve", "cpus": 0.1, "mem": 16}]},
    {"id": "web", "dependencies": ["../data"], "apps": [
      {"id": "front", "cmd": "serve", "cpus": 0.1, "mem": 16, "instances": 2, "dependencies": ["back"]},
      {"id": "/shop/web/back", "cmd": "serve", "cpus": 0.1, "mem": 16}
    ]}
  ]
}"#;

fn world() -> ServicesScenario {
    ServicesScenario::new()
        .agent("a1", AGENT)
        .agent("a2", AGENT)
}

fn shop() -> ServicesScenario {
    let mut w = world();
    assert_eq!(w.ask("POST", "/v2/groups", SHOP).status, 201);
    w.settle();
    w
}

fn apps(w: &mut ServicesScenario) -> Vec<String> {
    let all = w.get("/v2/apps");
    let all = all["apps"].as_array().unwrap().iter();
    all.map(|app| app["id"].as_str().unwrap().to_owned())
        .collect()
}

/// The apps whose tasks are starting.
fn starting(w: &ServicesScenario) -> Vec<String> {
    let mut apps: Vec<String> = w
        .staging()
        .iter()
        .map(|id| {
            id.as_str()
                .split(".instance-")
                .next()
                .unwrap()
                .replace('_', "/")
        })
        .collect();
    apps.sort();
    apps
}

#[test]
fn apps_start_after_those_that_they_and_their_groups_depend_on() {
    let mut w = world();
    let made = w.ask("POST", "/v2/groups", SHOP);
    assert_eq!(made.status, 201, "{made:?}");
    assert_eq!(made.location.as_deref(), Some("/v2/groups/shop"));
    let deployment = w.get("/v2/deployments")[0].clone();
    assert_eq!(
        deployment["totalSteps"], 4,
        "start, then one for each layer"
    );
    let waits = w.why("/shop/web/front");
    assert_eq!(waits["verdict"], "waiting");
    assert!(
        waits["lines"]
            .to_string()
            .contains("waiting for /shop/data/db"),
        "{waits}"
    );
    w.offer();
    assert_eq!(starting(&w), ["shop/data/db"]);
    w.restart();
    w.offer();
    assert_eq!(
        starting(&w),
        ["shop/data/db"],
        "a new process keeps the order"
    );
    w.launches_run();
    w.offer();
    assert_eq!(starting(&w), ["shop/web/back"]);
    w.launches_run();
    w.offer();
    assert_eq!(starting(&w), ["shop/web/front", "shop/web/front"]);
    w.launches_run();
    assert_eq!(w.deployments(), 0);
}

#[test]
fn a_dependent_app_keeps_its_old_version_until_its_turn() {
    let mut w = shop();
    let newer = SHOP.replace("serve", "serve better");
    assert_eq!(w.ask("PUT", "/v2/groups", &newer).status, 200);
    w.offer();
    assert_eq!(starting(&w), ["shop/data/db"]);
    let front = w
        .running()
        .into_iter()
        .find(|id| id.as_str().starts_with("shop_web_front"))
        .unwrap();
    w.update(&front, TaskState::TaskFailed);
    w.pass(secs(2));
    w.offer();
    let again = w
        .staging()
        .into_iter()
        .find(|id| id.as_str().starts_with("shop_web_front"))
        .unwrap();
    let line = format!("{:?}", w.tasks[&again].task.command);
    assert!(
        !line.contains("better"),
        "it is replaced by what it was: {line}"
    );
    w.settle();
    assert_eq!(w.deployments(), 0);
    assert!(
        w.tasks
            .values()
            .all(|live| format!("{:?}", live.task.command).contains("better"))
    );
    assert_eq!(w.running().len(), 4);
}

#[test]
fn a_dependency_cycle_is_rejected_and_changes_nothing() {
    let mut w = shop();
    let answer = w.ask(
        "PATCH",
        "/v2/apps/shop/data/db",
        r#"{"dependencies":["../../web/front"]}"#,
    );
    assert_eq!(answer.status, 422);
    let text = answer.body.unwrap().to_string();
    assert!(
        text.contains("cyclic") && text.contains("/shop/data/db needs"),
        "{text}"
    );
    assert_eq!(w.deployments(), 0);
    assert_eq!(
        w.get("/v2/apps/shop/data/db")["app"]["dependencies"],
        json!([])
    );
    let answer = w.post(r#"{"id":"/lonely","cmd":"serve","dependencies":["/nobody"]}"#);
    let text = answer.body.unwrap()["warnings"].to_string();
    assert!(
        text.contains("app or group /nobody does not exist"),
        "{text}"
    );
}

#[test]
fn a_group_is_shown_as_a_tree_and_in_part() {
    let mut w = shop();
    let root = w.get("/v2/groups");
    assert_eq!(
        (&root["id"], &root["apps"], &root["pods"]),
        (&json!("/"), &json!([]), &json!([]))
    );
    let shop = &root["groups"][0];
    assert_eq!(shop["id"], "/shop");
    let web = &shop["groups"][1];
    assert_eq!(web["dependencies"], json!(["/shop/data"]));
    let ids: Vec<&Value> = web["apps"]
        .as_array()
        .unwrap()
        .iter()
        .map(|app| &app["id"])
        .collect();
    assert_eq!(ids, ["/shop/web/back", "/shop/web/front"]);
    assert_eq!(web["apps"][1]["dependencies"], json!(["/shop/web/back"]));
    let part = w.get("/v2/groups/shop/?embed=group.apps");
    assert!(part.get("groups").is_none() && part["apps"] == json!([]));
    assert_eq!(
        w.get("/v2/groups//shop/web/apps").as_array().unwrap().len(),
        2
    );
    assert_eq!(w.ask("GET", "/v2/groups/nobody", "").status, 404);
    assert_eq!(
        w.ask("GET", "/v2/groups/shop/web/back", "").status,
        404,
        "an app is no group"
    );
    assert_eq!(w.ask("PATCH", "/v2/groups/shop", "{}").status, 422);
}

#[test]
fn given_lists_replace_the_existing_ones() {
    let mut w = shop();
    let only_front = r#"{"apps":[{"id":"front","cmd":"serve","cpus":0.1,"mem":16}]}"#;
    let steps = w
        .ask("PUT", "/v2/groups/shop/web?dryRun=true", only_front)
        .body
        .unwrap();
    assert_eq!(
        steps["steps"][0]["actions"],
        json!([{"action": "StopApplication", "app": "/shop/web/back"}])
    );
    assert_eq!(
        (apps(&mut w).len(), w.deployments()),
        (3, 0),
        "nothing happened"
    );
    assert_eq!(w.ask("PUT", "/v2/groups/shop/web", only_front).status, 200);
    w.settle();
    assert_eq!(apps(&mut w), ["/shop/data/db", "/shop/web/front"]);
    assert_eq!(
        w.get("/v2/groups/shop/web")["dependencies"],
        json!(["/shop/data"]),
        "was not given"
    );
    assert_eq!(
        w.ask("PUT", "/v2/groups/shop", r#"{"groups":[{"id":"web"}]}"#)
            .status,
        200
    );
    w.settle();
    assert_eq!(apps(&mut w), ["/shop/web/front"]);
    assert_eq!(w.ask("GET", "/v2/groups/shop/data", "").status, 404);
}

#[test]
fn deleting_a_group_deletes_its_contents() {
    let mut w = shop();
    w.post(r#"{"id":"/shop-2/web","cmd":"serve","cpus":0.1}"#);
    assert_eq!(w.ask("POST", "/v2/groups", r#"{"id":"empty"}"#).status, 201);
    assert_eq!(w.ask("POST", "/v2/groups", r#"{"id":"empty"}"#).status, 409);
    assert_eq!(
        w.ask("POST", "/v2/groups", r#"{"id":"/shop-2/web"}"#)
            .status,
        409,
        "an app"
    );
    w.restart();
    w.settle();
    assert_eq!(
        w.get("/v2/groups/empty")["apps"],
        json!([]),
        "it is kept without apps"
    );
    assert_eq!(w.ask("DELETE", "/v2/groups/shop", "").status, 200);
    w.settle();
    assert_eq!(apps(&mut w), ["/shop-2/web"]);
    assert_eq!(w.ask("DELETE", "/v2/groups/shop", "").status, 404);
    w.ask("DELETE", "/v2/apps/shop-2/web", "");
    w.settle();
    assert_eq!(
        w.ask("GET", "/v2/groups/shop-2", "").status,
        404,
        "nobody made it"
    );
    assert_eq!(w.ask("DELETE", "/v2/groups", "").status, 200);
    assert_eq!(w.get("/v2/groups")["groups"], json!([]));
    let groups: Vec<&String> = w
        .store
        .keys()
        .filter(|key| key.starts_with("group"))
        .collect();
    assert!(groups.is_empty(), "{groups:?} are left in the store");
}

#[test]
fn a_group_goes_back_to_a_version_and_scales_as_a_whole() {
    let mut w = shop();
    let first = w.get("/v2/groups/shop/versions")[0].clone();
    w.pass(secs(5));
    let change = r#"{"scaleBy": 1.5, "apps": [{"id": "x"}]}"#;
    let answer = w.ask("PUT", "/v2/groups/shop", change).body.unwrap();
    assert_eq!(answer["warnings"][0]["path"], "/apps");
    w.settle();
    assert_eq!(w.running().len(), 2 + 2 + 3, "each rounded up");
    w.post(r#"{"id":"/shop/late","cmd":"serve","cpus":0.1}"#);
    w.settle();
    let then = w.get(&format!(
        "/v2/groups/shop/versions/{}",
        first.as_str().unwrap()
    ));
    assert_eq!(then["groups"][1]["apps"][1]["instances"], 2);
    let back = json!({ "version": first }).to_string();
    assert_eq!(w.ask("PUT", "/v2/groups/shop", &back).status, 200);
    w.settle();
    assert_eq!(w.running().len(), 4);
    assert!(
        !apps(&mut w).contains(&"/shop/late".to_owned()),
        "it came later"
    );
    w.ask("DELETE", "/v2/apps/shop/data/db", "");
    w.settle();
    let answer = w.ask("PUT", "/v2/groups/shop", &back);
    assert_eq!(answer.status, 422, "one of its apps is gone for good");
    assert!(
        answer
            .body
            .unwrap()
            .to_string()
            .contains("the oldest complete version")
    );
}

#[test]
fn a_fetched_group_can_be_edited_and_sent_back() {
    let mut w = shop();
    let mut shop = w.get("/v2/groups/shop");
    shop["groups"][0]["apps"][0]["instances"] = json!(2);
    assert_eq!(
        w.ask("PUT", "/v2/groups/shop", &shop.to_string()).status,
        200
    );
    w.settle();
    assert_eq!(w.running().len(), 5, "its version is no wish to go back");
    shop["id"] = json!("/copy");
    shop["apps"] = json!([]);
    shop["groups"] = json!([{"id": "a", "apps": [{"id": "b", "cmd": "serve", "cpus": 0.1}]}]);
    let made = w.ask("POST", "/v2/groups", &shop.to_string());
    assert_eq!(made.status, 201, "{made:?}");
}

#[test]
fn an_invalid_group_is_rejected_by_path_and_changes_nothing() {
    let mut w = shop();
    let bad = json!({"id": "/shop", "apps": [
        {"id": "a", "cmd": "serve", "cpus": -1},
        {"id": "/elsewhere", "cmd": "serve"},
        {"id": "web", "cmd": "serve"},
    ], "groups": [
        {"id": "web", "apps": [{"cmd": "serve"}], "enforceRole": true},
        {"apps": []},
    ], "enforceRole": true});
    let answer = w.ask("PUT", "/v2/groups", &bad.to_string());
    assert_eq!(answer.status, 422);
    let details = answer.body.unwrap()["details"].clone();
    let paths: Vec<&str> = details
        .as_array()
        .unwrap()
        .iter()
        .map(|d| d["path"].as_str().unwrap())
        .collect();
    for path in [
        "/apps(0)/cpus",
        "/apps(1)/id",
        "/groups(0)/apps(0)/id",
        "/groups(1)/id",
        "/groups(0)/enforceRole",
    ] {
        assert!(paths.contains(&path), "{path} is not in {paths:?}");
    }
    for clash in [
        r#"{"apps":[{"id":"web","cmd":"serve"}]}"#,
        r#"{"groups":[{"id":"x","apps":[{"id":"y","cmd":"serve"},{"id":"y/z","cmd":"serve"}]}]}"#,
        r#"{"apps":[{"id":"x","cmd":"serve"}],"groups":[{"id":"x"}]}"#,
    ] {
        assert_eq!(
            w.ask("PUT", "/v2/groups/shop", clash).status,
            422,
            "{clash}"
        );
    }
    assert_eq!(
        w.ask("PUT", "/v2/groups/shop/web/back", r#"{"apps":[]}"#)
            .status,
        422
    );
    assert_eq!((apps(&mut w).len(), w.deployments()), (3, 0));
}
