//! A cluster that an ordinary user starts serves a published port.

use allotment_benches::hosts::{Requests, ThreeHostCluster};

use super::{AS_NOBODY, allot, assert_none_failed};
use crate::common::require_root;

#[test]
#[ignore = "needs root, user namespaces, docker-registry, skopeo and nginx"]
fn a_rootless_cluster_balances_a_published_port_through_an_update() {
    require_root();
    let cluster = ThreeHostCluster::boot(allot(), &["nginx:1.27", "nginx:1.28"]).unwrap();
    // The registry is local to this host, so it needs no flag.
    let (host, nginx) = (&cluster.outside, "127.0.0.1:5000/library/nginx");
    host.ok("install -d -o 65534 home").unwrap();
    let local =
        format!("{AS_NOBODY} local --data home/cluster --agents 2 --resources 'cpus:2;mem:1024'");
    host.start_unit("local", &local).unwrap();
    host.until("grep '^ready services' $HOME/local.log")
        .unwrap();
    let run = "app run --name web --replicas 2 -p 8082:80 --shutdown-delay 1s";
    host.ok(&format!("{AS_NOBODY} {run} {nginx}:1.27")).unwrap();
    let count =
        "curl -fsS -H 'Connection: close' 'http://127.0.0.1:8082/?[1-40]' | grep ^nginx: | sort -u";
    host.until(&format!("test $({count} | wc -l) = 2")).unwrap();

    let requests = Requests::start(host, &[([127, 0, 0, 1], 8082).into()]).unwrap();
    let update = format!("{AS_NOBODY} app update web --image {nginx}:1.28 --wait");
    host.ok(&update).unwrap();
    assert_none_failed(&requests.after(20).unwrap(), "the update");
    let afterwards = requests.after(20).unwrap();
    assert_none_failed(&afterwards, "the time after the update");
    let is_new = |server: &String| server.starts_with("nginx:1.28 ");
    assert!(afterwards.servers.iter().all(is_new), "{afterwards:?}");
    host.ok("systemctl stop local").unwrap();
}
