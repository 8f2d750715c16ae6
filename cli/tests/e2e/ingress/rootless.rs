//! An ordinary user tries the ingress on one machine.

use allotment_benches::hosts::{Requests, ThreeHostCluster};

use super::{IMAGES, ensure_none_failed};
use crate::common::require_root;
use crate::service_network::{AS_NOBODY, allot};

#[test]
#[ignore = "needs root, user namespaces, docker-registry, skopeo and nginx"]
fn a_local_cluster_without_root_serves_a_host_through_an_update() {
    require_root();
    let cluster = ThreeHostCluster::boot(allot(), &IMAGES).unwrap();
    let (host, nginx) = (&cluster.outside, "127.0.0.1:5000/library/nginx");
    host.ok("install -d -o 65534 home").unwrap();
    let local =
        format!("{AS_NOBODY} local --data home/cluster --agents 2 --resources 'cpus:2;mem:1024'");
    let refused = host.run(&format!("{local} --ingress-port 80")).unwrap();
    assert!(
        refused.code != 0 && refused.stderr.contains("port 80"),
        "{refused:?}"
    );

    host.start_unit("local", &format!("{local} --ingress-port 8000"))
        .unwrap();
    host.until("grep -x 'ready ingress http://127.0.0.1:8000' $HOME/local.log")
        .unwrap();
    let run = format!(
        "{AS_NOBODY} app run --name web --replicas 2 --shutdown-delay 1s --host web {nginx}:1.27"
    );
    let printed = host.ok(&run).unwrap();
    assert!(printed.contains("url: http://web:8000/"), "{printed}");
    host.ok("curl -fsS -H Host:web 127.0.0.1:8000").unwrap();

    let requests = Requests::start(host, &[([127, 0, 0, 1], 8000).into()]).unwrap();
    host.ok(&format!(
        "{AS_NOBODY} app update web --image {nginx}:1.28 --wait"
    ))
    .unwrap();
    ensure_none_failed(&requests.after(20).unwrap()).unwrap();
    drop(requests);
    host.ok("curl -fsS -H Host:web 127.0.0.1:8000 | grep nginx:1.28; systemctl stop local")
        .unwrap();
    host.until("! pgrep -f 'launcher [-]-ingress'").unwrap();
}
