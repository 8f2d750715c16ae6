//! Crashes of the control plane, backups, and a full stop.

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::site::{KubernetesTestCluster, UserShell};
use super::{chart, network, workloads};

/// The long-running pods as Kubernetes reports them, and their servers' process ids on each host.
fn running(site: &KubernetesTestCluster) -> anyhow::Result<String> {
    let mut all = site
        .steady()?
        .ok("kubectl get pods -l app --no-headers -o custom-columns=\
         :metadata.name,:metadata.uid,:status.podIP,:..restartCount,:..running.startedAt")?;
    // The pods of earlier cases may still be stopping.
    site.admin().awaits(
        "allot task list | grep -E '_[0-9a-f-]{36}' | grep -vcE '_(steady|beta)_' || true",
        "0",
    )?;
    ensure!(
        all.lines().count() == 6 && !all.contains("<none>"),
        "web, api, db and three tools should run:\n{all}"
    );
    for host in &site.cluster.hosts {
        let ids = host.ok("pgrep -x nginx || true; pgrep -o -x postgres || true")?;
        all = format!("{all}\n{}: {ids:?}", host.name);
    }
    Ok(all)
}

fn ensure_undisturbed(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
    before: &str,
) -> anyhow::Result<()> {
    // When a new pod has run, the control plane has recovered.
    workloads::run_job(member, "after")?;
    let after = running(site)?;
    ensure!(after == before, "pods changed:\n{before}\n\n{after}");
    workloads::await_answers(&site.steady()?, "nginx:1.27")
}

pub(super) fn kill_the_framework(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    kill(site, member, "allot kubernetes serve")
}

pub(super) fn kill_the_api_server(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    kill(site, member, "kube-apiserver")
}

fn kill(site: &KubernetesTestCluster, member: &UserShell<'_>, command: &str) -> anyhow::Result<()> {
    let before = running(site)?;
    // A test host sees only its own processes.
    let kill = format!("kill -KILL $(pgrep -f \"^$PWD/bin/{command} \")");
    site.cluster.host("one").ok(&kill)?;
    ensure_undisturbed(site, member, &before)
}

pub(super) fn kill_the_leading_master(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    let before = running(site)?;
    let masters: Vec<Value> = serde_json::from_str(&site.admin().ok("allot master list -o json")?)?;
    let leader = masters.iter().find(|master| master["leader"] == true);
    let leader = leader.context("no master leads")?.to_string();
    let mut hosts = site.cluster.hosts.iter();
    let host = hosts.find(|host| leader.contains(&format!("{}:5050", host.name)));
    let host = host.with_context(|| format!("no host has the leader {leader}"))?;
    host.ok("systemctl kill --signal=KILL allot-master")?;
    ensure_undisturbed(site, member, &before)?;
    host.ok("systemctl start allot-master").map(drop)
}

pub(super) fn backup_and_restore(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    let admin = site.admin();
    let before = running(site)?;
    member.ok("kubectl create configmap earlier")?;
    admin.ok("allot kubernetes backup ~/whole; head -n 20 ~/whole > ~/damaged")?;
    member.ok("kubectl delete configmap earlier; kubectl create configmap later")?;
    let present = "kubectl get configmap earlier later --ignore-not-found -o name";

    admin.exits("allot kubernetes restore ~/damaged", 2, "truncated")?;
    member.prints(present, "configmap/later")?;
    admin.ok("allot kubernetes restore ~/whole")?;
    member.awaits(present, "configmap/earlier")?;
    ensure_undisturbed(site, member, &before)
}

pub(super) fn down_and_up(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    let steady = site.steady()?;
    workloads::run_job(member, "earlier")?;
    // The steps that `up --node` advises for moving the control plane.
    let admin = site.admin();
    admin.exits(
        "allot kubernetes add --node two",
        2,
        "--delete-data --keep-claims",
    )?;
    admin.ok("allot kubernetes backup ~/whole; allot kubernetes rm --delete-data --keep-claims")?;
    admin.prints("allot task list | grep -c _steady_ || true", "0")?;
    site.up("two")?;
    admin.ok("allot kubernetes restore ~/whole")?;
    site.configure_teams()?;
    workloads::await_answers(&steady, "nginx:1.27")?;
    member.prints("kubectl logs job/earlier", "done earlier")?;
    chart::await_data(&steady, "2MB")
}

/// A restarted agent keeps its pods isolated. After a reboot, a pod without a controller starts again
/// on its node, and is isolated again.
pub(super) fn reboot(site: &mut KubernetesTestCluster) -> anyhow::Result<()> {
    let member = site.namespace("reboot")?;
    network::start_policy_pods(&member)?;
    member.ok("kubectl apply -f policy-ingress.yaml")?;
    member.awaits(&network::reach("stranger", 80), "nnnn")?;
    site.cluster
        .host("three")
        .ok("systemctl stop allot-agent; systemctl start allot-agent")?;
    site.cluster.wait_for_agent("three")?;
    member.awaits(&network::reach("friend", 80), "yyyy")?;
    member.prints(&network::reach("stranger", 80), "nnnn")?;
    let identity = "kubectl get pod friend -o jsonpath='{.metadata.uid} {.spec.nodeName}'";
    let before = member.ok(identity)?;

    site.cluster.reboot()?;
    let member = site.member_in("reboot");
    site.admin()
        .until("kubectl get nodes --request-timeout=5s")?;
    let state = "kubectl get pod friend -o jsonpath='{..restartCount} {.status.containerStatuses[0].ready}'";
    member.awaits(state, "1 true")?;
    member.prints(identity, &before)?;
    member.awaits(&network::reach("friend", 80), "yyyy")?;
    member.awaits(&network::reach("stranger", 80), "nnnn")
}
