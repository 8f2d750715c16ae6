//! With the default shutdown delay, Traefik follows an update and a drain in time.

use allotment_benches::hosts::{Requests, ThreeHostCluster, start_traefik};

use super::{allot, assert_none_failed, task_ids};
use crate::common::require_root;

#[test]
#[ignore = "needs root, docker-registry, skopeo, nginx and Traefik 2"]
fn an_update_and_a_drain_lose_no_request_behind_traefik() {
    require_root();
    let cluster = ThreeHostCluster::start(allot(), &["nginx:1.27", "nginx:1.28"], 1).unwrap();
    let outside = &cluster.outside;
    let run = "allot app run --name web --instances 3 -p 8082:80 nginx:1.27";
    outside.ok(run).unwrap();
    let traefik = start_traefik(&cluster).unwrap();
    let requests = Requests::start(outside, &[traefik, traefik]).unwrap();

    let update = "allot app update web --image nginx:1.28 --wait";
    outside.ok(update).unwrap();
    let updated = task_ids(&cluster, "web", 3);
    assert_none_failed(&requests.after(30).unwrap(), "the update");

    cluster.drain_an_instance("web").unwrap();
    assert_ne!(task_ids(&cluster, "web", 3), updated);
    let drained = requests.after(30).unwrap();
    assert_none_failed(&drained, "the drain");
    let is_new = |server: &String| server.starts_with("nginx:1.28 ");
    assert!(
        drained.servers.len() > 3 && drained.servers.iter().all(is_new),
        "Traefik should have used the three new instances and a replacement: {drained:?}"
    );
    assert_none_failed(&requests.finish(), "the drain");
}
