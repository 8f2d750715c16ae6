//! A control plane grows to three nodes, loses its first machine, and gets a new one.

use allotment_benches::hosts::TOOLS;
use anyhow::ensure;
use serde_json::Value;

use super::site::KubernetesTestCluster;

const ALL: &str = "one,two,three";

type ThreeNodeStep = fn(&mut KubernetesTestCluster) -> anyhow::Result<()>;

const STEPS: [(&str, ThreeNodeStep); 4] = [
    ("bad choices of nodes", reject_bad_nodes),
    ("grow from one node to three", grow),
    ("lose the first machine", lose_the_first_machine),
    ("replace it", replace_the_first_machine),
];

#[test]
#[ignore = "needs root, docker-registry, skopeo and Kubernetes"]
fn three_nodes_keep_serving_without_one_and_accept_its_replacement() {
    let mut report = super::stopwatch();
    let mut site = KubernetesTestCluster::start_with(&[TOOLS]).unwrap();
    report("the cluster");
    for (name, step) in STEPS {
        let result = step(&mut site);
        report(name);
        if let Err(error) = result {
            panic!("the step `{name}` failed: {error:#}\n{}", site.state());
        }
    }
}

fn reject_bad_nodes(site: &mut KubernetesTestCluster) -> anyhow::Result<()> {
    for (nodes, fix) in [
        ("one,two", "name one, or three"),
        ("one,two,one", "three different nodes"),
        ("one,two,four", "named four"),
    ] {
        let up = format!("allot kubernetes add --node {nodes}");
        site.admin().exits(&up, 2, fix)?;
    }
    site.admin()
        .exits("allot kubernetes status", 3, "no Kubernetes control plane")
}

/// The etcd apps of the nodes whose etcd and API server must be ready.
fn ensure_ready(site: &KubernetesTestCluster, expected: &[&str]) -> anyhow::Result<()> {
    let printed = site.admin().ok("allot kubernetes status -o json")?;
    let nodes: Vec<Value> = serde_json::from_str(&printed)?;
    let is_ready = |node: &&Value| node["etcd_ready"] == true && node["api_server_ready"] == true;
    let ready = nodes.iter().filter(is_ready).map(|node| &node["etcd_app"]);
    let expected = expected.iter().map(|app| format!("/kubernetes/{app}"));
    ensure!(
        nodes.len() == 3 && ready.cloned().eq(expected.map(Value::from)),
        "{printed}"
    );
    Ok(())
}

fn grow(site: &mut KubernetesTestCluster) -> anyhow::Result<()> {
    site.up("one")?;
    site.admin().ok("kubectl create configmap on-one")?;
    site.up(ALL)?;
    ensure_ready(site, &["etcd", "etcd-2", "etcd-3"])?;
    let member = site.member();
    member.ok("allot kubernetes config --kubeconfig $KUBECONFIG")?;
    member.ok("kubectl create configmap on-three").map(drop)
}

fn lose_the_first_machine(site: &mut KubernetesTestCluster) -> anyhow::Result<()> {
    let standby = "allot services --ip 0.0.0.0 --leader-lease 5s --join services.token";
    let two = site.cluster.host("two");
    two.ok("allot token add program services > services.token")?;
    two.start_unit("allot-services", standby)?;
    two.until("grep ^ready $HOME/allot-services.log")?;
    // It has the leader of every election, because it was there first.
    site.cluster.power_off("one");

    let (admin, member) = (site.admin(), site.member());
    member.until("kubectl get configmap on-three")?;
    admin.ok("kubectl get configmap on-one; kubectl create configmap on-two")?;
    ensure_ready(site, &["etcd-2", "etcd-3"])?;

    // A Job needs the controller manager, the scheduler and the framework. Each connection to the
    // Service picks an API server at random.
    let account = "/var/run/secrets/kubernetes.io/serviceaccount";
    member.ok(&format!(
        "kubectl create job client --image {TOOLS} -- sh -ec 'for n in $(seq 20); do
             curl -fsS --max-time 10 --cacert {account}/ca.crt -o /dev/null \
                 -H \"Authorization: Bearer $(cat {account}/token)\" https://kubernetes.default.svc/api
         done; echo served; sleep 1000'"
    ))?;
    member.awaits("kubectl logs job/client", "served")?;
    // One of these reaches the framework through a standby.
    for node in ["two", "three"] {
        let logs = format!("kubectl --context allot@{node} logs job/client --namespace alpha");
        admin.prints(&logs, "served")?;
    }
    member.prints("kubectl get pods -o name | wc -l", "1")?;
    let key = "$(printf /registry/configmaps/default/on-two | base64)";
    admin
        .ok(&format!(
            "allot kubernetes backup ~/whole; grep -q {key} ~/whole"
        ))
        .map(drop)
}

fn replace_the_first_machine(site: &mut KubernetesTestCluster) -> anyhow::Result<()> {
    site.admin().ok("allot node rm one")?;
    std::fs::rename(site.cluster.path("one/agent"), site.cluster.path("lost"))?;
    let one = site.cluster.power_on("one")?;
    one.ok("systemctl start allot-master")?;
    site.cluster.outside.until("allot node list")?;
    site.cluster.start_agent("one", "")?;
    site.up(ALL)?;
    ensure_ready(site, &["etcd-2", "etcd-3", "etcd-4"])?;
    let objects = "kubectl --context allot@one get configmap on-one on-two";
    site.admin().ok(objects)?;
    site.member().awaits("kubectl logs job/client", "served")
}
