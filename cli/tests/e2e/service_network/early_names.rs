//! Names of apps that do not run or are not ready, and the questions other than a name's address.

use allotment_benches::hosts::TOOLS;
use serde_json::json;

use super::{app_on, deploy, inside, start_cluster_on};

#[test]
#[ignore = "needs root, docker-registry, skopeo, nginx and dig"]
fn a_name_never_leads_to_a_namesake_and_unready_peers_find_each_other() {
    let cluster = start_cluster_on(&["one", "two"], &["nginx:1.27", TOOLS]);
    let outside = &cluster.outside;
    let add = |app: &serde_json::Value| {
        std::fs::write(cluster.path("app.json"), app.to_string()).unwrap();
        outside.ok("allot app add app.json").unwrap();
    };
    deploy(&cluster, &app_on("/db", &["two"], "nginx:1.27"));
    let mut waiting = app_on("/blog/db", &["two"], "nginx:1.27");
    waiting["cpus"] = 64.into();
    add(&waiting);
    let mut client = app_on("/blog/client", &["one"], TOOLS);
    client["cmd"] = "sleep 1000".into();
    deploy(&cluster, &client);
    let in_blog = inside(&cluster, "blog_client");
    let ask = |command: &str| outside.ok(&format!("{in_blog} {command}")).unwrap();

    let own = ask("dig +short db.blog.services.allot");
    assert!(
        own.starts_with("10.214.") && own != ask("dig +short db.services.allot"),
        "{own}"
    );
    assert!(ask("getent hosts db").starts_with(&format!("{} ", own.trim())));
    for name in ["db", "tasks.db"] {
        let refused = outside
            .run(&format!("{in_blog} curl -sS -m 5 {name}"))
            .unwrap();
        assert!(
            refused.code != 0 && !refused.stdout.contains("nginx"),
            "{refused:?}"
        );
    }
    assert_eq!(
        ask(&format!("dig +short -x {}", own.trim())),
        "db.blog.services.allot.\n"
    );
    assert!(ask("dig SOA allot").contains("ANSWER: 1,"));
    for parent in ["blog.services.allot", "services.allot", "slave.mesos"] {
        let answer = ask(&format!("dig A {parent}"));
        assert!(
            answer.contains("status: NOERROR") && answer.contains("ANSWER: 0,"),
            "{answer}"
        );
    }

    let mut peers = app_on("/peers", &["one", "two"], TOOLS);
    peers["cmd"] = "sleep 1000".into();
    let check = "test $(dig +short all.peers.services.allot | wc -l) = 2";
    peers["healthChecks"] = json!([{"protocol": "COMMAND", "command": {"value": check}, "intervalSeconds": 2, "timeoutSeconds": 1}]);
    deploy(&cluster, &peers);
}
