//! Quotas, permissions, and fields that have no effect.

use super::site::{KubernetesTestCluster, UserShell};

pub(super) fn quota(site: &KubernetesTestCluster, _: &UserShell<'_>) -> anyhow::Result<()> {
    // The other cases' pods belong to `alpha`.
    let (admin, member) = (site.admin(), site.other());
    admin.ok("allot role quota set beta --limit mem=2048")?;
    member.ok("kubectl apply -f large.yaml")?;
    member.until("kubectl describe pod large | grep 'FailedScheduling.*beta.*limit'")?;
    member.ok("allot why beta/large | grep 'beta.*limit'")?;
    member.prints(
        "kubectl get pod large -o jsonpath={.status.phase}",
        "Pending",
    )?;
    admin.ok("allot role quota set beta --limit mem=8192")?;
    let runs = "kubectl wait pod/large --for=jsonpath={.status.phase}=Succeeded --timeout=60s";
    member.ok(runs)?;
    admin.ok("allot role quota rm beta").map(drop)
}

pub(super) fn another_team(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    let other = site.other();
    member.ok("kubectl create secret generic web")?;
    other.ok("kubectl get pods")?;
    for command in [
        "get pods --namespace teams",
        "get secret web --namespace teams",
        "run guest --image=nginx:1.27 --namespace alpha",
        "get secrets --namespace kube-system",
        "annotate namespace beta allot/role=alpha --overwrite",
    ] {
        other.exits(&format!("kubectl {command}"), 1, "forbidden")?;
    }
    Ok(())
}

/// The framework's rows of the permission matrix, which has no control plane.
pub(super) fn routes(site: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    let (admin, other) = (site.admin(), site.other());
    member.ok("kubectl run private --image=nginx:1.27")?;
    // Only a master gets a certificate for the name `one`.
    let get = "curl -sS --connect-to ::one: https://localhost:6447/v1";
    let curl = |route: &str| format!("{get}/{route} -o /dev/null -w %{{http_code}}");
    let own = "--cacert ~/.config/allot/credentials.pem --cert ~/.config/allot/credentials.pem";
    for route in ["login -X POST", "why", "pods"] {
        admin.prints(&format!("{} --cacert admin.pem", curl(route)), "401")?;
        member.prints(&format!("{} {own}", curl(route)), "200")?;
    }
    let why = format!("{get}/why?subject=private {own} | grep -c routes/private");
    member.awaits(&why, "1")?;
    other.prints(&format!("{why} || true"), "0")?;
    let listed = "allot ps --all | grep -c '^pod *routes/private '";
    member.awaits(listed, "1")?;
    other.prints(&format!("{listed} || true"), "0")?;
    let in_web_ui = format!(
        "curl -sS --connect-to ::one: {own} https://localhost:5050/ui/api/pods -L | grep -c routes/private"
    );
    member.awaits(&in_web_ui, "1")?;
    other.prints(&format!("{in_web_ui} || true"), "0")?;

    // `view` does not include `run`.
    admin.ok("allot user add viewer1 view; allot user password viewer1 > ~/password")?;
    let viewer = "--cacert admin.pem --user viewer1:$(cat ~/password)";
    admin.prints(&format!("{} {viewer}", curl("login -X POST")), "403")?;
    admin.prints(&format!("{} {viewer}", curl("why")), "200")
}

pub(super) fn unsupported(_: &KubernetesTestCluster, member: &UserShell<'_>) -> anyhow::Result<()> {
    member.ok("kubectl apply -f unsupported.yaml")?;
    for (object, message) in [
        ("pod/remote", r"spec.volumes\[share\].nfs is not supported"),
        ("pod/privileged", "NET_ADMIN.*does not allow"),
        ("pod/locking", "IPC_LOCK has an effect only"),
    ] {
        member.until(&format!(
            "kubectl events --for {object} | grep 'Warning.*{message}'"
        ))?;
    }
    member.ok("kubectl wait pod/locking --for=condition=Ready --timeout=60s")?;
    let has_it = "mask=$(kubectl exec locking -- grep CapBnd /proc/self/status | cut -f 2); echo $((0x$mask >> 14 & 1))";
    member.prints(has_it, "0")?;
    member.prints(
        "kubectl get pod remote -o jsonpath={.status.phase}",
        "Pending",
    )?;
    member
        .ok("kubectl delete -f unsupported.yaml --timeout=60s")
        .map(drop)
}
