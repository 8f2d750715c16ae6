//! Agents that fetch endpoints on first use, as they do in a large cluster.

use allotment_benches::hosts::ThreeHostCluster;

use super::{app_on, deploy, inside, start_cluster_on};

pub(super) const PARTIAL: &str = "--whole-table-max 0";
const PAGE: &str = "Welcome to nginx";

/// The virtual IPs whose backends a host lacks.
fn unfetched(cluster: &ThreeHostCluster, host: &str) -> Vec<String> {
    let list = "nft list set ip $(nft list tables | grep -o 'allot.*-lb') unfetched";
    let listed = cluster.host(host).ok(list).unwrap();
    let words = listed.split([' ', ',', '\t', '\n']);
    words
        .filter(|it| it.starts_with("10."))
        .map(str::to_owned)
        .collect()
}

#[test]
#[ignore = "needs root, docker-registry, skopeo and nginx"]
fn the_first_request_to_a_service_succeeds_by_name_and_by_address() {
    let cluster = start_cluster_on(&["one"], &["nginx:1.27"]);
    for host in ["two", "three"] {
        cluster.start_agent(host, PARTIAL).unwrap();
    }
    for app in ["/named", "/numbered", "/listed", "/unused"] {
        deploy(&cluster, &app_on(app, &["three"], "nginx:1.27"));
    }
    deploy(&cluster, &app_on("/client", &["two"], "nginx:1.27"));
    let (client, two) = (inside(&cluster, "client"), cluster.host("two"));
    let get = |target: &str| format!("timeout 20 busybox wget -q -O - http://{target}/");
    let vip = |app: &str| {
        let find = format!("allot network | grep {app}.services | grep -o '10.214[0-9.]*'");
        cluster.outside.ok(&find).unwrap().trim().to_owned()
    };
    let [named, numbered, unused] = ["named", "numbered", "unused"].map(vip);
    assert!(
        [&named, &numbered]
            .iter()
            .all(|it| unfetched(&cluster, "two").contains(it))
    );
    assert_eq!(unfetched(&cluster, "one"), [""; 0]);

    for target in ["named", &numbered, "tasks.listed", "listed.marathon.mesos"] {
        cluster
            .outside
            .says(&format!("{client} {}", get(target)), PAGE)
            .unwrap();
    }
    cluster.host("three").says(&get(&named), PAGE).unwrap();
    let lacking = unfetched(&cluster, "two");
    assert_eq!(
        [&named, &numbered, &unused].map(|it| lacking.contains(it)),
        [false, false, true]
    );
    cluster
        .outside
        .ok("allot app restart /named --wait")
        .unwrap();
    two.says(&get(&named), PAGE).unwrap();

    // What a host has used outlasts the master and the agent. The rest arrives with the next leader.
    cluster
        .host("one")
        .ok("systemctl kill --signal=KILL allot-master")
        .unwrap();
    two.ok("systemctl kill --signal=KILL allot-agent; systemctl start allot-agent")
        .unwrap();
    two.says(&get(&named), PAGE).unwrap();
    cluster
        .host("one")
        .ok("systemctl start allot-master")
        .unwrap();
    two.awaits(&get(&unused), PAGE).unwrap();
    assert!(!unfetched(&cluster, "two").contains(&numbered));

    cluster
        .outside
        .ok("allot ingress enable --node two")
        .unwrap();
    two.until("! nft list ruleset | grep -A2 'set unfetched' | grep elements")
        .unwrap();
}
