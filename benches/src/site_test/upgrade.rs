//! The rolling upgrade, while every framework has work running.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;
use serde_json::json;

use super::actions::{operate, restart};
use super::{FRAMEWORKS, KUBERNETES_UP};
use crate::hosts::{NAMES, ThreeHostCluster};

/// The id prefixes of the tasks that must survive: the app, the pod and the Spark driver.
const LONG_TASKS: [&str; 2] = ["db", "spark"];

/// Masters first, then agents, then frameworks, as the manual says.
pub(super) fn run(cluster: &mut ThreeHostCluster, allot: &Path) -> anyhow::Result<()> {
    start_spark_application(cluster)?;
    let before = long_tasks(cluster)?;
    ensure!(before.len() == 3, "the long tasks are {before:?}");

    cluster.install(allot)?;
    let everywhere = ["master", "agent"].map(|unit| NAMES.map(|host| (host, unit)));
    let frameworks = FRAMEWORKS.map(|unit| ("one", unit));
    let services = [("one", "services")];
    for (host, unit) in [everywhere.as_flattened(), &frameworks, &services].concat() {
        restart(cluster, host, unit, "TERM")?;
        cluster.outside.until("allot master check")?;
    }
    operate(cluster, KUBERNETES_UP)?;

    let after = long_tasks(cluster)?;
    ensure!(
        after == before,
        "the upgrade replaced {before:?} with {after:?}"
    );
    operate(
        cluster,
        "touch shared/upgraded; timeout 60 allot spark wait spark-upgrade",
    )
}

/// Its driver is a shell command that runs until the upgrade is over.
fn start_spark_application(cluster: &ThreeHostCluster) -> anyhow::Result<()> {
    let upgraded = cluster.path("shared/upgraded");
    let script = format!("until [ -e {} ]; do sleep 1; done", upgraded.display());
    let pod = json!({
        "metadata": {
            "name": "spark-upgrade",
            "labels": { "spark-app-selector": "spark-upgrade", "spark-role": "driver" },
        },
        "spec": { "containers": [{
            "command": ["sh", "-c", script],
            "resources": { "requests": { "cpu": "0.1", "memory": "32Mi" } },
        }] },
    });
    cluster.outside.ok(&format!(
        "curl -sS --fail-with-body --insecure --cert admin.pem --json '{pod}' \
         https://marathon:7092/api/v1/namespaces/default/pods"
    ))?;
    let running = "allot task list | grep ^spark | grep -i running";
    cluster.outside.until(running).map(drop)
}

fn long_tasks(cluster: &ThreeHostCluster) -> anyhow::Result<BTreeSet<String>> {
    let mut ids = BTreeSet::new();
    for prefix in LONG_TASKS {
        let tasks = cluster.tasks(prefix)?;
        ids.extend(tasks.iter().map(|task| task["id"].to_string()));
    }
    Ok(ids)
}
