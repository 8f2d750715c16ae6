//! Quotas, permissions, and fields that have no effect.

use super::site::KubernetesTestCluster;

pub(super) fn quota(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let (admin, member) = (site.admin(), site.member());
    admin.ok("allot role quota set alpha --limit mem=2048")?;
    member.ok("kubectl apply -f large.yaml")?;
    member.until("kubectl describe pod large | grep 'FailedScheduling.*alpha.*limit'")?;
    member.ok("allot why alpha/large | grep 'alpha.*limit'")?;
    member.prints(
        "kubectl get pod large -o jsonpath={.status.phase}",
        "Pending",
    )?;
    admin.ok("allot role quota set alpha --limit mem=8192")?;
    let runs = "kubectl wait pod/large --for=jsonpath={.status.phase}=Succeeded --timeout=60s";
    member.ok(runs).map(drop)
}

pub(super) fn another_team(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let other = site.other();
    other.prints("kubectl get pods -o name", "")?;
    for command in [
        "get pods --namespace alpha",
        "get secret web --namespace alpha",
        "run guest --image=nginx:1.27 --namespace alpha",
        "get secrets --namespace kube-system",
        "annotate namespace beta allot/role=alpha --overwrite",
    ] {
        other.exits(&format!("kubectl {command}"), 1, "forbidden")?;
    }
    Ok(())
}

/// The framework's rows of the permission matrix, which has no control plane.
pub(super) fn routes(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let (admin, member, other) = (site.admin(), site.member(), site.other());
    // Only a master gets a certificate for the name `one`.
    let get = "curl -sS --connect-to ::one: https://localhost:6447/v1";
    let curl = |route: &str| format!("{get}/{route} -o /dev/null -w %{{http_code}}");
    let own = "--cacert ~/.config/allot/credentials.pem --cert ~/.config/allot/credentials.pem";
    for route in ["login -X POST", "why"] {
        admin.prints(&format!("{} --cacert admin.pem", curl(route)), "401")?;
        member.prints(&format!("{} {own}", curl(route)), "200")?;
    }
    let why = format!("{get}/why?subject=large {own} | grep -c alpha/large");
    member.prints(&why, "1")?;
    other.prints(&format!("{why} || true"), "0")?;

    // `view` does not include `run`.
    admin.ok("allot user add viewer1 view; allot user password viewer1 > ~/password")?;
    let viewer = "--cacert admin.pem --user viewer1:$(cat ~/password)";
    admin.prints(&format!("{} {viewer}", curl("login -X POST")), "403")?;
    admin.prints(&format!("{} {viewer}", curl("why")), "200")
}

pub(super) fn unsupported(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let member = site.member();
    let warning = "Warning: Validation failed for ValidatingAdmissionPolicy";
    member.exits("kubectl apply -f unsupported.yaml", 0, warning)?;
    for (object, message) in [
        ("pod/remote", r"spec.volumes\[share\].nfs is not supported"),
        ("pod/privileged", "NET_ADMIN.*does not allow"),
        ("networkpolicy/closed", "NetworkPolicy is not enforced"),
    ] {
        member.until(&format!(
            "kubectl events --for {object} | grep 'Warning.*{message}'"
        ))?;
    }
    member.prints(
        "kubectl get pod remote -o jsonpath={.status.phase}",
        "Pending",
    )?;
    member
        .ok("kubectl delete -f unsupported.yaml --timeout=60s")
        .map(drop)
}
