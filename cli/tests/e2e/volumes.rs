//! The data of a team's app through the life of its machines, on a secured cluster of three hosts.

use std::path::Path;

use allotment_benches::hosts::{NAMES, TOOLS, ThreeHostCluster};
use allotment_benches::site_test;

const ALLOT: &str = env!("CARGO_BIN_EXE_allot");
/// Each start adds its host to a file in the volume, and prints the file.
const APP: &str = r#"{"id": "/alpha/db", "cpus": 0.1, "mem": 32,
    "cmd": "echo $HOST >> /data/log; echo starts: $(cat /data/log); exec sleep 999",
    "container": {"type": "MESOS", "docker": {"image": "nicolaka/netshoot"}, "volumes": [
        {"containerPath": "data", "mode": "RW", "persistent": {"size": 16}},
        {"containerPath": "/data", "hostPath": "data", "mode": "RW"}]},
    "constraints": [["hostname", "UNLIKE", "one"]]}"#;
const MEMBER: &str = "allot --credentials member.pem";

struct VolumesTestCluster(ThreeHostCluster);

impl VolumesTestCluster {
    #[track_caller]
    fn ok(&self, script: &str) -> String {
        self.0.outside.ok(script).unwrap()
    }

    #[track_caller]
    fn until(&self, script: &str, pattern: &str) {
        let script = format!("sleep 0.2; {script} 2>&1 | tee /dev/stderr | grep -e '{pattern}'");
        self.0.outside.until(&script).unwrap();
    }

    #[track_caller]
    fn fails(&self, script: &str, cause: &str) {
        let printed = self.0.outside.run(script).unwrap();
        assert!(
            printed.code != 0 && printed.stderr.contains(cause),
            "{printed:?}"
        );
    }

    #[track_caller]
    fn has_started_on(&self, hosts: &[&str]) {
        self.until(
            "allot app logs /alpha/db",
            &format!("starts: {}$", hosts.join(" ")),
        );
    }

    fn stop_app(&self) {
        self.ok("allot app scale /alpha/db 0");
        self.until("allot app list", " 0/0 ");
        self.until("allot volume list", "/alpha/db *unused");
    }
}

#[test]
#[ignore = "needs root, iproute2, docker-registry and skopeo"]
fn an_app_never_starts_on_an_empty_volume_unless_its_data_is_abandoned() {
    crate::common::require_root();
    let mut site =
        VolumesTestCluster(ThreeHostCluster::start(Path::new(ALLOT), &[TOOLS], 1).unwrap());
    std::fs::write(site.0.path("db.json"), APP).unwrap();
    site.ok(&format!(
        "{MEMBER} login $(allot team add alpha daemon | cut -d ' ' -f 2); {MEMBER} app add db.json"
    ));
    site.until(
        &format!("{MEMBER} volume list"),
        "/alpha/db *in-use *16 MiB",
    );
    let listed = site.ok("allot volume list");
    let [_, two, three] = NAMES;
    let (first, second) = if listed.contains(two) {
        (two, three)
    } else {
        (three, two)
    };
    site.has_started_on(&[first]);
    components_keep_their_ports(&site);
    a_cloned_disk_is_rejected(&site, first);
    named_volumes_are_imported_and_moved(&site);

    site.0.reboot_host(first).unwrap();
    site.has_started_on(&[first, first]);

    site.ok("allot volume export alpha/db - | tar -xO log | grep -c . | grep -x 2");
    site.fails(
        "allot volume rm alpha/db --force",
        "may still use the volume",
    );
    let warning = site.ok(&format!("allot node drain {first} --immediate --wait 2>&1"));
    assert!(warning.contains("has volumes (1): /alpha/db"), "{warning}");
    site.until("allot why /alpha/db", "allot volume move");
    site.fails(
        &format!("{MEMBER} volume export alpha/db db.tar"),
        "administer",
    );
    site.fails("allot volume move alpha/db --to one", "constraints");
    site.ok(&format!(
        "allot volume export alpha/db db.tar; allot volume move alpha/db --to {second}; allot node activate {first}"
    ));
    site.has_started_on(&[first, first, second]);

    // The machine is decommissioned with the data, which is restored from the archive.
    site.0
        .host(second)
        .ok("systemctl kill --signal=USR1 allot-agent")
        .unwrap();
    site.until("allot volume list", "/alpha/db *missing");
    site.until("allot why /alpha/db", "allot volume rm");
    site.fails(
        &format!("allot volume move alpha/db --to {first}"),
        "is missing",
    );
    site.fails(
        &format!("allot volume import alpha/db db.json --to {first}"),
        "cannot unpack",
    );
    site.ok(&format!(
        "gzip < db.tar | allot volume import alpha/db - --to {first}"
    ));
    site.has_started_on(&[first, first, first]);

    site.0.start_agent(second, "").unwrap();
    site.until("allot volume list --orphans", &format!("orphan.*{second}"));
    site.stop_app();
    site.fails("allot volume import alpha/db db.tar", "--replace");
    site.fails(
        &format!("allot volume move alpha/db --to {second}"),
        "already has",
    );
    site.fails("allot volume rm alpha/db", "destroys the data of /alpha/db");
    site.ok(&format!(
        "allot volume rm 'services#data' --node {second}; allot volume rm alpha/db --force; allot node deactivate {first}"
    ));
    site.until("allot node list -o json | grep -c alpha", "^0$");
    site.ok("allot app scale /alpha/db 1");
    site.has_started_on(&[second]);
}

fn components_keep_their_ports(site: &VolumesTestCluster) {
    site.ok(&format!(
        "{MEMBER} app run --name alpha/web -p 8080:80 --detach {TOOLS} sleep 999"
    ));
    site.until(
        "allot why /alpha/web",
        "8080/tcp is used by the services framework",
    );
    site.ok("allot app rm /alpha/web");
}

fn a_cloned_disk_is_rejected(site: &VolumesTestCluster, original: &str) {
    site.ok(&format!(
        "mkdir clone; cp -a {original}/agent/meta {original}/agent/credentials.pem clone"
    ));
    let start = "unset ALLOT_CREDENTIALS; allot agent --work-dir $PWD/clone --ip 0.0.0.0 --no-cluster-network";
    site.fails(
        start,
        &format!("is a copy of that of the running agent {original}"),
    );
    site.until("allot doctor", "outside at .* was rejected");
    site.until(
        "allot doctor",
        "agent token is valid for any number of uses",
    );
    site.fails(&format!("{start} --master outside:1"), "rejected-as-copy");
}

fn named_volumes_are_imported_and_moved(site: &VolumesTestCluster) {
    let printed = site.ok(
        "head -c 3M /dev/urandom > large; tar -c large | allot volume import 0/cache - --to two
         allot volume move 0/cache --to one -o json
         allot volume export 0/cache - | tar -xO | cmp - large
         allot volume show 0/cache; allot volume rm 0/cache",
    );
    assert!(
        printed.contains("\"moved\"") && printed.contains("3 MiB"),
        "{printed}"
    );
    site.fails("allot volume show 0/cache", "not found");
    site.fails(
        "tar -c large | allot volume import 0/../x - --to two",
        "neither",
    );
}

#[test]
#[ignore = "needs root, iproute2, nftables, docker-registry, skopeo, e2fsprogs and Kubernetes"]
fn a_site_loses_nothing_through_random_actions_and_failures() {
    crate::common::require_root();
    // These have restarts, a restore, a drain, the loss of the queue leader's machine, a site-wide
    // power cut, a forced deletion, and `down` and `up`.
    let seeds = site_test::SiteTestArgs::new(5, 2);
    site_test::run(Path::new(ALLOT), &seeds, &|line| eprintln!("{line}")).unwrap();
}
