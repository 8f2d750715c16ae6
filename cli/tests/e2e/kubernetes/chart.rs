//! PostgreSQL from a helm chart, with its data in a claim.

use anyhow::ensure;

use super::site::KubernetesTestCluster;

/// Lists the data directories on all hosts.
const FIND_DATA: &str = "find one two three -path '*/pgdata/PG_VERSION' 2> /dev/null || true";

/// Connects through the pod's name in its headless Service.
fn query(sql: &str) -> String {
    format!("kubectl exec db-0 -- psql -h db-0.db -d shop -qAt -c \"{sql}\"")
}

/// Waits until the database has its row, and this value of the setting that the chart passes.
pub(super) fn await_data(site: &KubernetesTestCluster, work_mem: &str) -> anyhow::Result<()> {
    let select = query("SELECT item, current_setting('work_mem') FROM orders");
    site.member().awaits(&select, &format!("teapot|{work_mem}"))
}

pub(super) fn install(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let member = site.member();
    member.ok("helm install db ./chart --wait --timeout 60s")?;
    member.prints(
        "kubectl get pvc data-db-0 -o jsonpath={.status.phase}",
        "Bound",
    )?;
    member.until(&query("SELECT 1"))?;
    member.ok(&query("CREATE TABLE orders AS SELECT 'teapot' AS item"))?;
    await_data(site, "2MB")
}

pub(super) fn upgrade_and_roll_back(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let member = site.member();
    member.ok("helm upgrade db ./chart --set workMem=3MB --wait --timeout 60s")?;
    await_data(site, "3MB")?;
    member.ok("helm rollback db 1 --wait --timeout 60s")?;
    await_data(site, "2MB")
}

pub(super) fn move_the_claim(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let (admin, member) = (site.admin(), site.member());
    let node = "kubectl get pod db-0 -o jsonpath={.spec.nodeName}";
    let to = if member.ok(node)? == "two" {
        "three"
    } else {
        "two"
    };
    member.ok("allot volume list | grep 'alpha/data-db-0 *in-use *256 MiB'")?;
    site.other().prints("allot volume list -o json", "[]")?;
    let command = format!("allot volume move alpha/data-db-0 --to {to}");
    admin.exits(&command, 2, "pod alpha/db-0 may still use")?;
    member.ok("kubectl scale sts db --replicas 0; kubectl wait pod/db-0 --for=delete")?;
    member.ok(&format!("{command} 2>&1 | grep administer"))?;
    admin.ok(&command)?;
    member.ok("kubectl scale sts db --replicas 1")?;
    await_data(site, "2MB")?;
    member.prints(node, to)?;
    admin.prints(&format!("({FIND_DATA}) | cut -d / -f 1"), to)
}

pub(super) fn uninstall(site: &KubernetesTestCluster) -> anyhow::Result<()> {
    let (admin, member) = (site.admin(), site.member());
    member.ok("helm uninstall db --wait --timeout 60s")?;
    member.awaits("kubectl get pods -l app=db -o name", "")?;
    ensure!(
        !admin.ok(FIND_DATA)?.is_empty(),
        "the data must stay as long as its claim"
    );
    admin.exits(
        "allot kubernetes down --delete-data",
        2,
        "volumes of claims",
    )?;

    member.ok("kubectl delete pvc data-db-0 --timeout=60s")?;
    admin.awaits("kubectl get pv -o name", "")?;
    admin.awaits(FIND_DATA, "")?;
    admin.prints(
        "allot kubernetes down --delete-data",
        "Kubernetes is deleted",
    )
}
