//! The web UI grants no access that a user would not have without it.

use serde_json::{Value, json};

use super::WebUiTestCluster;
use crate::common::{curl, eventually, text};
use crate::secured::SecuredTestCluster;

#[test]
#[ignore = "needs curl"]
fn every_port_rejects_cross_origin_posts() {
    let mut local = WebUiTestCluster::start(&[]);
    let spark = local.process.ready("spark");
    for url in [
        format!("{}/allot.v1.Operator/KillTask", local.master),
        format!("{}/ui/api/role", local.master),
        format!("{}/api/v1", local.agent),
        format!("{}/v2/apps", local.services),
        format!("{}/allot.v1.Batch/RemoveJobs", local.batch),
        format!("{spark}/api/v1/namespaces/default/pods"),
    ] {
        let (status, said) = curl(&["-XPOST", "-HOrigin: http://other.test", &url]);
        assert!(
            status == 403 && said.contains("cross-origin requests"),
            "{url}: {status} {said}"
        );
    }
}

#[test]
#[ignore = "needs curl"]
fn each_visitors_permissions_also_apply_behind_the_master() {
    let mut cluster = SecuredTestCluster::start();
    let token = cluster.token(&["token", "add", "agent"]);
    cluster.start_agent(&["--join", &token, "--tasks-end-with-agent"]);
    let token = cluster.token(&["token", "add", "program", "services"]);
    cluster.start_component("services", &["--join", &token]);
    cluster.wait_for_agent();
    let trust = cluster.add_user("alice", &["run:/shop", "view:eng"]);
    cluster.add_user("bob", &["view"]);
    cluster.add_user("carol", &["administer"]);
    let [alice, bob, carol] = ["alice", "bob", "carol"]
        .map(|name| format!("{name}:{}", cluster.token(&["user", "password", name])));
    let page = cluster.url().replace("http:", "https:") + "/ui/";
    let ask = |who: &str, route: &str, more: &[&str]| {
        curl(
            &[
                &[
                    "--cacert",
                    text(&trust),
                    "--user",
                    who,
                    &format!("{page}api/{route}"),
                ],
                more,
            ]
            .concat(),
        )
    };
    let read = |who: &str, route: &str, more: &[&str]| -> Value {
        serde_json::from_str(&ask(who, route, more).1).unwrap()
    };

    // No password is requested over plaintext.
    let (status, head) = curl(&["--include", &format!("{}/ui/", cluster.url())]);
    assert!(status == 307 && head.contains(&page), "{head}");
    assert_eq!(ask("alice:wrong", "cluster", &[]).0, 401);

    for id in ["/shop/web", "/db"] {
        let app = json!({ "id": id, "cmd": "echo a secret; sleep 1000", "cpus": 0.1 }).to_string();
        eventually("the app is taken", || {
            (ask(&carol, "v2/apps", &["--json", &app]).0 == 201).then_some(())
        });
    }
    let task = eventually("the database runs", || {
        let tasks = read(&bob, "tasks?state=running&text=db.", &[]);
        Some(format!("id={}", tasks["rows"][0]["id"].as_str()?))
    });
    assert_eq!(read(&bob, "apps", &[])["matched"], 2);
    assert_eq!(read(&alice, "apps", &[])["matched"], 1);
    eventually("alice sees the task of her own app alone", || {
        (read(&alice, "tasks", &[])["matched"] == 1).then_some(())
    });
    assert_eq!(ask(&bob, &format!("usage?{task}"), &[]).0, 200);
    let tail = format!("tail?{task}&path=stdout");
    eventually("carol reads the output", || {
        ask(&carol, &tail, &[]).1.contains("a secret").then_some(())
    });

    let window = ["--json", r#"{"rows": 24, "columns": 80}"#];
    let weight = ["--json", r#"{"weight": {"role": "eng", "weight": 2}}"#];
    let replay = [
        "--json",
        r#"{"seconds": 60, "allocator": "drf", "roles": []}"#,
    ];
    for (who, route, more) in [
        (&alice, "v2/apps/db", &["-XDELETE"][..]),
        (&alice, &format!("task?{task}"), &[]),
        (&alice, "events", &[]),
        (&alice, "replay", &replay),
        (&bob, &tail, &[]),
        (&bob, &format!("download?{task}&path=stdout"), &[]),
        (&bob, &format!("shell?{task}"), &window),
        (&bob, &format!("task?{task}"), &["-XDELETE"]),
        (&bob, "role", &weight),
    ] {
        let (status, said) = ask(who, route, more);
        assert!(
            status == 403 && said.contains("lacks the permission"),
            "{route}: {status} {said}"
        );
    }
    let shell = read(&carol, &format!("shell?{task}"), &window);
    let shell = format!("shell/{}?version=0", shell["id"].as_str().unwrap());
    assert_eq!(
        [&carol, &bob].map(|who| ask(who, &shell, &[]).0),
        [200, 404]
    );

    assert_eq!(ask(&carol, "role", &weight).0, 200);
    eventually("the audit log names her", || {
        let log = std::fs::read_to_string(cluster.path("master-0/audit.log")).ok()?;
        log.lines()
            .any(|line| line.contains("carol") && line.contains("SetWeight"))
            .then_some(())
    });
    assert!(cluster.by_admin(&["top"]).ok().contains("db."));
}
