//! PostgreSQL from a helm chart, with its data in a claim.

use anyhow::ensure;

use super::site::{KubernetesTestCluster, UserShell};

/// A script that lists the claim's data directories on all hosts.
fn find_data(member: &UserShell<'_>) -> anyhow::Result<String> {
    let volume = member.ok("kubectl get pvc data-db-0 -o jsonpath={.spec.volumeName}")?;
    Ok(format!(
        "find one two three -path '*{volume}*/pgdata/PG_VERSION' 2> /dev/null || true"
    ))
}

/// Connects through the pod's name in its headless Service.
fn query(sql: &str) -> String {
    format!("kubectl exec db-0 -- psql -h db-0.db -d shop -qAt -c \"{sql}\"")
}

/// Waits until the database has its row, and this value of the setting that the chart passes.
pub(super) fn await_data(member: &UserShell<'_>, work_mem: &str) -> anyhow::Result<()> {
    let select = query("SELECT item, current_setting('work_mem') FROM orders");
    member.awaits(&select, &format!("teapot|{work_mem}"))
}

pub(super) fn install(member: &UserShell<'_>) -> anyhow::Result<()> {
    member.ok("helm install db ./chart --wait --timeout 60s")?;
    member.prints(
        "kubectl get pvc data-db-0 -o jsonpath={.status.phase}",
        "Bound",
    )?;
    member.until(&query("SELECT 1"))?;
    member.ok(&query("CREATE TABLE orders AS SELECT 'teapot' AS item"))?;
    await_data(member, "2MB")
}

pub(super) fn install_upgrade_and_roll_back(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    install(member)?;
    member.ok("helm upgrade db ./chart --set workMem=3MB --wait --timeout 60s")?;
    await_data(member, "3MB")?;
    member.ok("helm rollback db 1 --wait --timeout 60s")?;
    await_data(member, "2MB")?;

    let admin = site.admin();
    let find_data = find_data(member)?;
    member.ok("helm uninstall db --wait --timeout 60s")?;
    member.awaits("kubectl get pods -l app=db -o name", "")?;
    ensure!(
        !admin.ok(&find_data)?.is_empty(),
        "the data must stay as long as its claim"
    );
    member.ok("kubectl delete pvc data-db-0 --timeout=60s")?;
    admin.awaits("kubectl get pv | grep -c helm/ || true", "0")?;
    admin.awaits(&find_data, "")
}

pub(super) fn move_the_claim(
    site: &KubernetesTestCluster,
    member: &UserShell<'_>,
) -> anyhow::Result<()> {
    let admin = site.admin();
    install(member)?;
    let node = "kubectl get pod db-0 -o jsonpath={.spec.nodeName}";
    let to = if member.ok(node)? == "two" {
        "three"
    } else {
        "two"
    };
    member.ok("allot volume list | grep 'move-claim/data-db-0 *in-use *256 MiB'")?;
    site.other().prints("allot volume list -o json", "[]")?;
    let command = format!("allot volume move move-claim/data-db-0 --to {to}");
    admin.exits(&command, 2, "pod move-claim/db-0 may still use")?;
    member.ok("kubectl scale sts db --replicas 0; kubectl wait pod/db-0 --for=delete")?;
    member.ok(&format!("{command} 2>&1 | grep administer"))?;
    admin.ok(&command)?;
    member.ok("kubectl scale sts db --replicas 1")?;
    await_data(member, "2MB")?;
    member.prints(node, to)?;
    admin.prints(&format!("({}) | cut -d / -f 1", find_data(member)?), to)
}

/// `down --delete-data` protects the data of claims.
pub(super) fn delete_everything(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let admin = site.admin();
    site.steady()?;
    admin.exits("allot kubernetes rm --delete-data", 2, "volumes of claims")?;
    admin.ok("kubectl delete statefulsets,pvc --all --all-namespaces --timeout=80s")?;
    admin.awaits("kubectl get pv -o name", "")?;
    admin.awaits("allot kubernetes rm --delete-data", "Kubernetes is deleted")
}
