//! Crashes of the control plane, backups, and a full stop.

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::site::KubernetesTestCluster;
use super::{chart, workloads};

/// The long-running pods as Kubernetes reports them, and their servers' process ids on each host.
fn running(site: &KubernetesTestCluster) -> anyhow::Result<String> {
    let mut all = site.admin().ok(
        "kubectl get pods --namespace alpha -l app --no-headers -o custom-columns=\
         :metadata.name,:metadata.uid,:status.podIP,:..restartCount,:..running.startedAt",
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

fn ensure_undisturbed(site: &KubernetesTestCluster, before: &str, by: &str) -> anyhow::Result<()> {
    // When a new pod has run, the control plane has recovered.
    workloads::run_job(site, &format!("after-{by}"))?;
    let after = running(site)?;
    ensure!(after == before, "pods changed ({by}):\n{before}\n\n{after}");
    workloads::await_answers(site, "nginx:1.28")
}

pub(super) fn kill_the_framework(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    kill(site, "framework", "allot kubernetes serve")
}

pub(super) fn kill_the_api_server(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    kill(site, "api-server", "kube-apiserver")
}

fn kill(site: &KubernetesTestCluster, name: &str, command: &str) -> anyhow::Result<()> {
    let before = running(site)?;
    // A test host sees only its own processes.
    let kill = format!("kill -KILL $(pgrep -f \"^$PWD/bin/{command} \")");
    site.cluster.host("one").ok(&kill)?;
    ensure_undisturbed(site, &before, name)
}

pub(super) fn kill_the_leading_master(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let before = running(site)?;
    let masters: Vec<Value> = serde_json::from_str(&site.admin().ok("allot master list -o json")?)?;
    let leader = masters.iter().find(|master| master["leader"] == true);
    let leader = leader.context("no master leads")?.to_string();
    let mut hosts = site.cluster.hosts.iter();
    let host = hosts.find(|host| leader.contains(&format!("{}:5050", host.name)));
    let host = host.with_context(|| format!("no host has the leader {leader}"))?;
    host.ok("systemctl kill --signal=KILL allot-master")?;
    ensure_undisturbed(site, &before, "master")?;
    host.ok("systemctl start allot-master").map(drop)
}

pub(super) fn backup_and_restore(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let (admin, member) = (site.admin(), site.member());
    let before = running(site)?;
    member.ok("kubectl create configmap earlier")?;
    admin.ok("allot kubernetes backup ~/whole; head -n 20 ~/whole > ~/damaged")?;
    member.ok("kubectl delete configmap earlier; kubectl create configmap later")?;
    let present = "kubectl get configmap earlier later --ignore-not-found -o name";

    admin.exits("allot kubernetes restore ~/damaged", 2, "truncated")?;
    member.prints(present, "configmap/later")?;
    admin.ok("allot kubernetes restore ~/whole")?;
    member.awaits(present, "configmap/earlier")?;
    ensure_undisturbed(site, &before, "restore")
}

pub(super) fn down_and_up(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    // Otherwise the waiting jobs would take the pods' cores.
    site.other().ok("allot job rm 1")?;
    // The steps that `up --node` advises for moving the control plane.
    let admin = site.admin();
    admin.exits(
        "allot kubernetes up --node two",
        2,
        "--delete-data --keep-claims",
    )?;
    admin
        .ok("allot kubernetes backup ~/whole; allot kubernetes down --delete-data --keep-claims")?;
    admin.prints("allot task list | grep -c _alpha_ || true", "0")?;
    site.up("two")?;
    admin.ok("allot kubernetes restore ~/whole")?;
    site.member()
        .ok("allot kubernetes config --kubeconfig $KUBECONFIG")?;
    workloads::await_answers(site, "nginx:1.28")?;
    chart::await_data(site, "2MB")
}
