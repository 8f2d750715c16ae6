//! DNS, Services and NetworkPolicy.

use allotment_benches::hosts::NAMES;

use super::site::{KubernetesTestCluster, UserShell};

/// The sections are those of Kubernetes' DNS specification.
pub(super) fn dns(_: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    member.ok(
        "kubectl apply -f dns.yaml; kubectl wait pod --all --for=condition=Ready --timeout=80s",
    )?;
    let ip = member.ok("kubectl get service web -o jsonpath={.spec.clusterIP}")?;
    let pod = member.ok("kubectl get pod server -o jsonpath={.status.podIP}")?;
    let dashed = pod.replace('.', "-");
    let zone = "dns.svc.cluster.local";
    let records = [
        (
            "2.2",
            "TXT dns-version.cluster.local".to_owned(),
            "\"1.1.0\"".to_owned(),
        ),
        ("2.3.1", format!("A web.{zone}"), ip.clone()),
        (
            "2.3.2",
            format!("SRV _http._tcp.web.{zone}"),
            format!("80 web.{zone}."),
        ),
        ("2.3.3", format!("-x {ip}"), format!("web.{zone}.")),
        ("2.4.1", format!("A peers.{zone}"), pod.clone()),
        ("2.4.1", format!("A first.peers.{zone}"), pod.clone()),
        (
            "2.4.2",
            format!("SRV _http._tcp.peers.{zone}"),
            format!("80 first.peers.{zone}."),
        ),
        (
            "2.4.2",
            format!("SRV peers.{zone}"),
            format!("80 first.peers.{zone}."),
        ),
        ("2.4.3", format!("-x {pod}"), format!("first.peers.{zone}.")),
        (
            "2.5",
            format!("CNAME elsewhere.{zone}"),
            "outside.example.".to_owned(),
        ),
        ("pods", format!("A {dashed}.dns.pod.cluster.local"), pod),
        (
            "kube-dns",
            format!("+tcp @kube-dns.kube-system A web.{zone}"),
            ip,
        ),
    ];
    for (section, question, answer) in records {
        // Without the priority and weight of an SRV record.
        let dig = format!(
            "kubectl exec client -- dig +short {question} | sed -E 's/^[0-9]+ [0-9]+ //' # {section}"
        );
        member.awaits(&dig, &answer)?;
    }
    for name in ["empty", "missing"] {
        member.ok(&format!(
            "kubectl exec client -- dig A {name}.{zone} | grep NXDOMAIN"
        ))?;
    }
    // nginx asks the Service `kube-dns` for its upstream.
    member
        .until("kubectl exec client -- curl -fsS -m 5 web/resolved | grep found")
        .map(drop)
}

pub(super) fn node_ports_and_endpoints(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    member.ok("kubectl apply -f endpoints.yaml; kubectl wait pod --all --for=condition=Ready --timeout=80s")?;
    for host in NAMES {
        for port in [31000, 32767] {
            site.cluster.outside.until(&format!(
                "curl -fsS -m 2 {host}:{port} | grep 'nginx:1.27 vote'"
            ))?;
        }
    }
    site.admin()
        .ok("kubectl apply --namespace endpoints -f manual-endpoints.yaml")?;
    for service in ["by-endpoints:80", "by-slice:5000"] {
        member.awaits(
            &format!("kubectl exec vote -- timeout 5 wget -q -O - {service}/v2/"),
            "{}",
        )?;
    }
    let api = "kubectl get endpoints,endpointslices --namespace default --no-headers 2> /dev/null | grep -c 10.78.0.1";
    site.admin().awaits(api, "2")
}

/// Prints, for each pod of the DaemonSet `server` and then for its Service, whether a client reaches
/// the port.
pub(super) fn reach(client: &str, port: u16) -> String {
    format!(
        "servers=$(kubectl get pods -l app=server -o jsonpath='{{.items[*].status.podIP}}')
         kubectl exec {client} -- sh -c 'n=0; for server; do n=$((n+1))
             (curl -fs -m 3 -o /dev/null $server:{port} && printf y || printf n) > /tmp/$n &
         done; wait; cat /tmp/?' - $servers server"
    )
}

pub(super) fn start_policy_pods(member: &UserShell<'_>) -> anyhow::Result<()> {
    member.ok("kubectl apply -f policy-pods.yaml; kubectl wait pod/friend pod/stranger --for=condition=Ready --timeout=80s")?;
    member.rolls_out("daemonset/server")
}

pub(super) fn policies(_: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    start_policy_pods(member)?;
    member.awaits(&reach("stranger", 81), "yyyy")?;
    member.ok("kubectl apply -f policy-ingress.yaml")?;
    member.awaits(&reach("stranger", 80), "nnnn")?;
    member.awaits(&reach("friend", 80), "yyyy")?;
    member.prints(&reach("friend", 81), "nnnn")?;
    member.ok("allot why policy/$(kubectl get pods -l app=server -o jsonpath={.items[0].metadata.name}) | grep 'NetworkPolicy friends'")?;
    member.ok("kubectl label pod stranger role=friend")?;
    member.awaits(&reach("stranger", 80), "yyyy")?;

    // The policy holds from a new pod's first packet. It leaves DNS and one address open.
    member.ok("kubectl apply -f policy-egress.yaml")?;
    let results = "blocked\nresolved\n{}";
    member.awaits("kubectl logs confined", results)?;
    member.ok("kubectl delete networkpolicy --all")?;
    member.awaits(&reach("confined", 81), "yyyy")
}
