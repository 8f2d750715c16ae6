//! No request fails while instances, agents, the master and hosts come and go.

use anyhow::ensure;

use super::{ALPHA, IngressSite, certificates, ensure_none_failed};

pub(super) fn update_drain_and_restarts(site: &mut IngressSite) -> anyhow::Result<()> {
    let requests = site.start_requests()?;
    site.ok(&format!(
        "{ALPHA} app update alpha/web --image nginx:1.28 --wait"
    ))?;
    ensure_none_failed(&requests.after(20)?)?;
    site.cluster.drain_an_instance("alpha_web")?;
    let drained = requests.after(20)?;
    ensure_none_failed(&drained)?;
    ensure!(
        drained
            .servers
            .iter()
            .all(|it| it.starts_with("nginx:1.28 ")),
        "{drained:?}"
    );

    let (one, two) = (site.cluster.host("one"), site.cluster.host("two"));
    one.ok("systemctl kill --signal=KILL allot-master")?;
    two.ok("systemctl kill --signal=KILL allot-agent")?;
    ensure_none_failed(&requests.after(50)?)?;
    one.start_all_units()?;
    two.start_all_units()?;
    site.awaits("allot ingress | grep -c ' serving '", "2")?;
    ensure_none_failed(&requests.after(20)?)?;
    ensure_none_failed(&requests.after(1)?)?;
    drop(requests);

    two.ok("pkill -KILL -f 'launcher [-]-ingress'")?;
    site.awaits("curl -sS shop.example", "nginx:1.28")
}

pub(super) fn host_dies(site: &mut IngressSite) -> anyhow::Result<()> {
    let spread = r#"{"id": "/alpha/web", "constraints": [["hostname", "UNIQUE"]], "upgradeStrategy": {"minimumHealthCapacity": 0.5, "maximumOverCapacity": 0}}"#;
    site.write("spread.json", spread)?;
    site.cluster.outside.until(
        "curl -fsS --cacert ca.pem --cert admin.pem -X PUT --json @spread.json https://marathon:8080/v2/apps/alpha/web",
    )?;
    site.awaits("curl -sS --cacert ca.pem --cert admin.pem https://marathon:8080/v2/deployments | wc -c | tr -d ' ' | grep -x '[23]'", "")?;
    let requests = site.start_requests()?;
    let before = requests.after(30)?;
    ensure!(before.servers.len() == 3, "{before:?}");
    // Without its link, the host cannot even reset its connections.
    site.cluster.host("three").ok("ip link set eth0 down")?;
    site.cluster.power_off("three");
    ensure_none_failed(&requests.after(200)?)?;
    ensure_none_failed(&requests.after(1)?)?;
    site.cluster.power_on("three")?.start_all_units()
}

pub(super) fn reboot(site: &mut IngressSite) -> anyhow::Result<()> {
    let before = certificates::served(site, "acme.example")?;
    site.ok("systemctl stop pebble")?;
    site.cluster.reboot()?;
    site.awaits("curl -sS shop.example", "nginx:1.28")?;
    site.awaits(
        "curl -sS --cacert pebble-root.crt https://acme.example",
        "503",
    )?;
    ensure!(certificates::served(site, "acme.example")? == before);

    site.ok("allot ingress disable")?;
    site.cluster
        .host("two")
        .until("! pgrep -f 'launcher [-]-ingress'")?;
    site.says("allot why http://shop.example", "the ingress is disabled")
}
