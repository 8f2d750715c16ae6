//! Steps, secrets that change, global apps and autoscaling.

use allotment_benches::hosts::{ReplicatedFramework, ThreeHostCluster};

use super::ALPHA;

/// As an editor on Windows saves it.
const COMPOSE: &str = "\u{feff}services:\r
  migrate:\r
    image: nginx:1.27\r
    command: sh -c 'echo migrating; exit ${CODE}'\r
  web:\r
    image: nginx:1.27\r
    depends_on: {migrate: {condition: service_completed_successfully}}\r
    configs: [banner]\r
    deploy: {replicas: 2, endpoint_mode: dnsrr}\r
configs:\r
  banner: {file: banner.txt}\r
";
const IMPORT: &str = "allot app import compose.yml --name alpha/shop --wait";
const N_MIGRATIONS: &str = "allot app logs alpha/shop/migrate | grep -c migrating";

pub(super) fn bad_input(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    for (flags, cause) in [
        ("--autoscale 5:2 --target-cpu 50%", "--autoscale"),
        ("--autoscale 1:2 --target-cpu lots", "ALLOT_AUTOSCALE_CPU"),
        ("--autoscale 1:2", "ALLOT_AUTOSCALE_MAX"),
        ("--global --instances 2", "--instances"),
        ("--label ALLOT_SCHEDULE=daily", "ALLOT_SCHEDULE"),
    ] {
        cluster.outside.fails(
            &format!("{ALPHA} allot app run --name alpha/wrong {flags} nginx:1.27"),
            cause,
        )?;
    }
    Ok(())
}

pub(super) fn migration(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    let host = &cluster.outside;
    std::fs::write(cluster.path("compose.yml"), COMPOSE)?;
    host.fails(
        &format!("{ALPHA} echo one > banner.txt; CODE=3 {IMPORT}"),
        "step /alpha/shop/migrate",
    )?;
    host.says(
        &format!("{ALPHA} allot why /alpha/shop/web"),
        "/alpha/shop/migrate",
    )?;
    host.ok(&format!("{ALPHA} CODE=0 {IMPORT}; CODE=0 {IMPORT}"))?;
    host.says("allot app list | grep migrate", "completed")?;
    host.says(N_MIGRATIONS, "2")?;
    let lookup =
        "allot run --image nginx:1.27 -- busybox nslookup -type=a web.shop.alpha.services.allot";
    host.awaits(&format!("{lookup} | grep -c '^Name:'"), "2")
}

pub(super) fn changed_secret(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    let host = &cluster.outside;
    let first_task = "$(allot task list --wide | grep -o 'alpha_shop_web[^ ]*' | head -n 1)";
    host.ok(&format!("{ALPHA} echo two > banner.txt; CODE=0 {IMPORT}"))?;
    host.says(
        &format!("allot task exec {first_task} -- cat /banner"),
        "two",
    )?;

    let app = r#"{"id": "/alpha/reader", "cmd": "echo key $KEY; exec sleep 999", "cpus": 0.1,
        "env": {"KEY": {"secret": "key"}}, "secrets": {"key": {"source": "/alpha/key"}}}"#;
    std::fs::write(cluster.path("reader.json"), app)?;
    let set = |value: &str| format!("{ALPHA} printf {value} | allot secret set /alpha/key");
    host.ok(&format!(
        "{}; allot app add reader.json --wait; {}",
        set("one"),
        set("two")
    ))?;
    host.awaits("allot app show alpha/reader", "stale: /alpha/key")?;
    host.says("allot why /alpha/reader", "allot app restart /alpha/reader")?;
    host.ok(&format!(
        "{ALPHA} allot app update alpha/reader --on-secret-change restart --wait; {}",
        set("three")
    ))?;
    host.awaits("allot app logs alpha/reader", "key three")
}

pub(super) fn global(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    let host = &cluster.outside;
    let filler =
        r#"{"id": "/filler", "cmd": "exec sleep 999", "cpus": 0.1, "mem": 2000, "instances": 12}"#;
    let hosts = "allot task list --wide | grep 'alpha_shipper.*RUNNING' | grep -oE ' (one|two|three) ' | sort | tr -d '\n'";
    host.ok(&format!("allot node deactivate three; {ALPHA} allot app run --name alpha/shipper --global --mem 1g --detach nginx:1.27"))?;
    host.awaits(hosts, " one  two ")?;
    host.ok(&format!(
        "allot node activate three; echo '{filler}' | allot app add -"
    ))?;
    host.awaits(hosts, " one  three  two ")?;
    host.says("allot why /alpha/shipper", "3 of 3")?;

    host.ok("allot node drain three --deadline 1s --wait")?;
    let ended = cluster
        .outside
        .ok("allot task list --all --node three -o json")?;
    let ended: Vec<serde_json::Value> = serde_json::from_str(&ended)?;
    let last = ended.iter().max_by(|a, b| {
        a["since"]
            .as_f64()
            .partial_cmp(&b["since"].as_f64())
            .unwrap()
    });
    anyhow::ensure!(
        last.is_some_and(|task| task["id"].to_string().contains("shipper")),
        "{last:?}"
    );
    // The waiting fillers would take the whole agent.
    host.ok("allot node activate three")?;
    host.awaits(hosts, " one  three  two ")?;
    host.ok("allot app rm filler").map(drop)
}

pub(super) fn reboot(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    cluster.reboot()?;
    let host = &cluster.outside;
    host.awaits(
        "allot task list --wide | grep -c 'alpha_shipper.*RUNNING'",
        "3",
    )?;
    host.awaits(
        "allot task list --wide | grep -c 'alpha_shop_web.*RUNNING'",
        "2",
    )?;
    host.says("allot app list | grep migrate", "completed")?;
    host.ok("! allot task list --all --wide | grep shop_migrate | grep -v 'FINISHED\\|FAILED'")?;
    host.says("grep -c hello syslog", "1")
}

pub(super) fn autoscaling(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    let host = &cluster.outside;
    host.ok("allot role quota set alpha --limit mem=3g")?;
    // Every instance is over its target, so only the quota stops the growth.
    let flags = "--mem 800 --autoscale 1:8 --target-mem 0.001%";
    host.ok(&format!(
        "{ALPHA} allot app run --name alpha/grows {flags} nginx:1.27"
    ))?;
    host.awaits("allot app list | grep grows", " 3/")?;
    host.awaits("allot why /alpha/grows", "quota")?;
    host.ok(&format!(
        "{ALPHA} allot app update alpha/grows --autoscale 1:2 --force"
    ))?;
    host.awaits("allot app list | grep grows", " 2/2 ")
}

pub(super) fn pool(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    cluster.start_framework("one", ReplicatedFramework::Pools, "")?;
    let host = &cluster.outside;
    let apps = r#"[{"id": "/everywhere", "cmd": "exec sleep 999", "cpus": 0.1, "labels": {"ALLOT_GLOBAL": "true"}},
        {"id": "/large", "cmd": "exec sleep 999", "mem": 5000, "labels": {"ALLOT_AUTOSCALE_MAX": "4", "ALLOT_AUTOSCALE_MEM": "0.001%"}}]"#;
    host.until("allot pool add spare --resources 'cpus:2;mem:8g' --max 2 --idle 2s")?;
    host.ok(&format!("echo '{apps}' | allot app add -"))?;
    host.awaits("allot app list | grep -c ' 4/4 '", "2")?;
    host.ok("allot app rm large --wait")?;
    host.awaits("allot node list | grep -c registered", "3")?;
    host.awaits("allot app list | grep everywhere", " 3/3 ")
}
