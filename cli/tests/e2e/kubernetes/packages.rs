//! Other projects' programs as pods.

use allotment_benches::hosts::traefik_program;

use super::site::{KubernetesTestCluster, UserShell};

/// A controller: it watches Ingresses, Services and Endpoints with its service account, and writes
/// the status of Ingresses.
pub(super) fn traefik(site: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    let push = format!(
        "TRAEFIK='{}' bash bin/images 127.0.0.1:5000 traefik:2.11",
        traefik_program()?.display()
    );
    site.cluster.outside.ok(&push)?;
    site.admin()
        .ok("kubectl apply --namespace traefik -f traefik.yaml")?;
    member.ok("kubectl create deployment hello --image=nginx:1.27 --port=80; kubectl expose deployment hello
         kubectl create ingress hello --class=traefik --rule 'hello.example/*=hello:80'")?;
    member.until("kubectl rollout status deployment/traefik --timeout=60s")?;
    let get = "curl -sS -m 5 -H Host:hello.example two:$(kubectl get service traefik -o jsonpath={..nodePort})";
    member.until(&format!("{get} | grep '^nginx:1.27 hello-'"))?;
    member.awaits(
        "kubectl get ingress hello -o jsonpath={.status..hostname}",
        "edge.example",
    )?;
    member.ok("kubectl set image deployment/hello nginx=nginx:1.28")?;
    member.until(&format!("{get} | grep '^nginx:1.28 hello-'"))?;
    site.admin()
        .ok("kubectl delete ingressclass traefik")
        .map(drop)
}

/// The host `three` allows it the host's file systems and processes.
pub(super) fn node_exporter(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    site.cluster
        .outside
        .ok("bash bin/images 127.0.0.1:5000 prom/node-exporter:latest")?;
    member.ok("kubectl apply -f node-exporter.yaml")?;
    let three = site.cluster.host("three");
    let metrics = "curl -fsS -m 20 127.0.0.1:9100/metrics";
    // These come from /proc, /sys and the host's root.
    for metric in [
        "node_memory_MemTotal_bytes",
        "node_network_mtu_bytes",
        "node_os_info",
    ] {
        three.until(&format!("{metrics} | grep ^{metric}"))?;
    }
    member.exits(
        "kubectl exec node-exporter -- sh -c ': > /host/root/tmp/intruder'",
        1,
        "Read-only",
    )
}
