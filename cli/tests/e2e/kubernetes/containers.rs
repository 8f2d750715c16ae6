//! What the kubelet does for a container and for its node.

use super::site::{KubernetesTestCluster, UserShell};

pub(super) fn secrets_at_restart(
    _: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    member.ok("kubectl apply -f password.yaml")?;
    member.awaits("kubectl logs client -c setup", "prepared")?;
    let reason =
        "kubectl get pod client -o jsonpath={.status.containerStatuses[0].state.waiting.reason}";
    member.awaits(reason, "CreateContainerConfigError")?;
    member.ok("allot why secrets/client | grep 'Secret \"db\" not found'")?;
    member.ok("kubectl create secret generic db --from-literal password=wrong")?;
    member.awaits("kubectl logs client -c main", "wrong wrong")?;
    member.ok(r#"kubectl patch secret db -p '{"stringData": {"password": "right"}}'"#)?;
    member.awaits("kubectl logs client -c main", "right right")?;
    member.until("kubectl events --for pod/client | grep 'Warning *BackOff'")?;
    member.prints(
        "kubectl get pod client -o jsonpath={.status.initContainerStatuses[0].restartCount}",
        "0",
    )
}

pub(super) fn termination_messages(
    _: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    member.ok("kubectl apply -f exits.yaml")?;
    let ends = r#"{.status.phase}{range .status.containerStatuses[*]}|{.name} {.state.terminated.exitCode} {.state.terminated.message}{end}"#;
    member.until(&format!(
        "kubectl get pod exits -o jsonpath='{ends}' | grep '^Failed|a-default 0 done|b-moved 2 broken|c-log 3 last words|d-typo 128 .*no-such-program'"
    )).map(drop)
}

pub(super) fn probes_events_and_qos(
    _: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    member.ok("kubectl apply -f probes.yaml")?;
    member.until("kubectl events --for pod/redirecting | grep 'Unhealthy.*404'")?;
    member.ok("kubectl exec redirecting -- sh -c 'echo > /tmp/ready'; kubectl wait pod/redirecting pod/burstable --for=condition=Ready --timeout=60s")?;
    let score = |pod| {
        format!(
            "kubectl exec {pod} -- sh -c 'cat /proc/$(busybox pidof nginx sleep | busybox cut -d \" \" -f 1)/oom_score_adj'"
        )
    };
    member.prints(&score("redirecting"), "1000")?;
    member.prints(&score("burstable"), "875")?;
    member.ok("kubectl delete pod burstable --timeout=60s")?;
    let reasons = "kubectl get events --field-selector involvedObject.name=burstable -o custom-columns=:reason --no-headers | sort";
    member.awaits(reasons, "Killing\nPulled\nScheduled\nStarted")
}

pub(super) fn node_labels_and_leases(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    member.prints(
        "kubectl get nodes -l beta.kubernetes.io/os=linux,beta.kubernetes.io/arch -o name | wc -l",
        "3",
    )?;
    member.prints(
        "kubectl get nodes -l node-role.kubernetes.io/control-plane -o name",
        "node/one",
    )?;
    let admin = site.admin();
    let renewed = "kubectl get lease two --namespace kube-node-lease -o jsonpath={.spec.renewTime}";
    let first = admin.until(renewed)?;
    admin.until(&format!("[ $({renewed}) != {first} ]"))?;
    admin.ok("allot kubernetes status | grep -E '^one +registered +ready +ready .* running +running +running'").map(drop)
}
