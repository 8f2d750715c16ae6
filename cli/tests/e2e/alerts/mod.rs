//! The shipped alert rules, in a real Prometheus while the faults happen.
//!
//! `rules` checks their durations on synthetic series. `cluster` and `prometheus` run the processes.

mod cluster;
mod prometheus;
mod rules;

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use serde_json::json;

use crate::common::{eventually, finish, require_root, temp_dir, text};
use crate::full_disk::SmallTestDisk;
use cluster::{MonitoredCluster, unix_secs};
use prometheus::TestPrometheus;

const RULES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../packaging/monitoring/alerts.yml"
);
const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/monitoring.md");
const DAY_SECS: u64 = 24 * 3600;

/// A provider whose site accepts the pool and then fails.
const BROKEN_PROVIDER: &str =
    "#!/bin/sh\ncat >/dev/null\n[ \"$1\" = check ] || { echo the site is down >&2; exit 1; }\n";

fn read_yaml<T: serde::de::DeserializeOwned>(file: &str) -> T {
    serde_yaml_ng::from_slice(&std::fs::read(file).unwrap()).unwrap()
}

#[track_caller]
fn shell(directory: &Path, script: &str) {
    let mut shell = Command::new("sh");
    finish(shell.args(["-ec", script]).current_dir(directory)).ok();
}

#[test]
#[ignore = "needs root, prometheus, openssl and python3"]
fn prometheus_is_silent_while_healthy_and_alerts_on_each_fault() {
    require_root();
    let (directory, mount_point) = (temp_dir(), temp_dir());
    let (files, disk) = (directory.path(), mount_point.path());
    let _mounted = SmallTestDisk::mount_mib(disk, 256);
    let mut cluster = start_cluster(disk, files);
    let prometheus = start_prometheus(&cluster, files);

    prometheus.wait_for(&format!("sum(up) == {}", cluster.targets().len()));
    prometheus.wait_for_exactly(&["BackupMissing"]);
    let backup = files.join("backup");
    cluster.allot(&["backup", text(&backup)]).ok();
    // The cluster has standbys and no Spark.
    prometheus.wait_for("absent_over_time(ALERTS[3s])");
    assert_every_series_exists(&prometheus);

    // Faults that leave every process running.
    age_backup(&cluster);
    cluster.kill("agent-1");
    cluster.shorten_certificate("agent-1", Duration::from_secs(10 * DAY_SECS));
    cluster.run("agent-1", &[]);
    certify_for_ten_days(&cluster, files);
    let pool = ["--provider=broken", "--resources=cpus:1;mem:64", "--min=1"];
    let add = [&["pool", "add", "site", "--max=1"], &pool[..]].concat();
    cluster.allot(&add).ok();
    send_failing_event(&cluster, files, "huge", "--cpus=100");
    cluster.join("spark-1", &[]);
    let mut firing = vec![
        "BackupOld",
        "CertificateExpiring",
        "CaExpiring",
        "PoolFailing",
        "FrameworkNotScraped spark",
    ];
    prometheus.wait_for_exactly(&[&firing[..], &["FunctionsStalled"]].concat());
    let agent = cluster.address("agent-1");
    prometheus.wait_for(&format!(
        r#"ALERTS{{alertname="AllotmentCertificateExpiring",instance="{agent}"}}"#
    ));

    send_failing_event(&cluster, files, "small", "--cpus=0.1");
    fill(disk);
    firing.extend(["FunctionEventsFailed", "FunctionCallsFail"]);
    prometheus.wait_for_exactly(&[&firing[..], &["DiskLow", "DiskFull", "InodesLow"]].concat());
    // Every process but those of services has a directory.
    let n_disks = cluster.targets().len() - 3;
    prometheus.wait_for(&format!(
        r#"count(ALERTS{{alertname="AllotmentDiskFull"}}) == {n_disks}"#
    ));
    std::fs::remove_dir_all(disk.join("filler")).unwrap();

    // One machine is lost, with the first master. The next leader knows the backup's age.
    for name in ["master-1", "batch-3", "functions-3", "services-2"] {
        cluster.kill(name);
    }
    firing.extend(["ProcessDown", "MasterUnreachable"]);
    let replicas = ["ReplicaOutOfSync batch", "ReplicaOutOfSync functions"];
    prometheus.wait_for_exactly(&[&firing[..], &replicas].concat());

    cluster.kill("functions-2");
    prometheus.wait_for(
        r#"ALERTS{alertstate="firing",alertname="AllotmentWritesBlocked",framework="functions"}"#,
    );

    // The frameworks' series disappear. Spark never had any.
    for framework in ["batch", "functions", "services", "pools", "spark"] {
        cluster.kill(framework);
    }
    let dead = [
        "ProcessDown",
        "BatchDisconnected batch",
        "ServicesWithoutLeader services",
        "FrameworkWithoutLeader functions",
        "FrameworkWithoutLeader pools",
        // It covers the last ten minutes.
        "FunctionCallsFail",
    ];
    let from_masters = [
        "FrameworkWithoutLeader spark",
        "FrameworkDisconnected",
        "MasterUnreachable",
        "BackupOld",
        "CertificateExpiring",
        "CaExpiring",
    ];
    prometheus.wait_for_exactly(&[&dead[..], &from_masters].concat());

    cluster.kill("master");
    cluster.kill("agent");
    prometheus.wait_for_exactly(&[&dead[..], &["NoLeader", "BackupMissing"]].concat());
    prometheus.assert_rules_are_healthy();
}

/// Three masters, an agent, and every framework but Spark.
fn start_cluster(disk: &Path, files: &Path) -> MonitoredCluster {
    let providers = files.join("providers");
    std::fs::create_dir(&providers).unwrap();
    let provider = providers.join("broken");
    std::fs::write(&provider, BROKEN_PROVIDER).unwrap();
    std::fs::set_permissions(provider, std::fs::Permissions::from_mode(0o755)).unwrap();

    let mut cluster = MonitoredCluster::start(disk);
    for name in ["master-2", "master-3"] {
        cluster.join(name, &[]);
    }
    for name in ["agent-1", "services-1", "batch-1", "functions-1"] {
        cluster.join(name, &[]);
    }
    cluster.join("pools-1", &["--providers", text(&providers)]);
    // The test kills the later processes as standbys.
    eventually("the first processes lead", || {
        let listed = cluster.allot(&["framework", "list", "-o", "json"]).json();
        (listed.as_array().unwrap().len() == 4).then_some(())
    });
    cluster.join("services-2", &[]);
    for name in ["batch-2", "batch-3", "functions-2", "functions-3"] {
        cluster.join(name, &["--replica"]);
    }
    cluster
}

/// Follows the manual.
fn start_prometheus(cluster: &MonitoredCluster, files: &Path) -> TestPrometheus {
    cluster.allot(&["user", "add", "prometheus", "view"]).ok();
    let password = cluster.allot(&["user", "password", "prometheus"]).ok();
    std::fs::write(files.join("allot-password"), password).unwrap();
    let extract = "sed -n '/BEGIN CERTIFICATE/,/END CERTIFICATE/p'";
    let credentials = cluster.admin();
    shell(files, &format!("{extract} {credentials:?} > ca.pem"));
    TestPrometheus::start(files, &cluster.targets())
}

/// A rule is silent for the wrong reason if a process lacks the series that it reads.
fn assert_every_series_exists(prometheus: &TestPrometheus) {
    let queries = [
        "count(allotment:certificate_expiry_timestamp_seconds) == count(up)",
        r#"count(allotment:disk_available_bytes) == count(up{component!="services"})"#,
        "count(master_ca_expiry_timestamp_seconds) == 3",
        "count(allotment:replicas_out_of_sync == 0) == 3",
        "min(batch_replicas_in_sync or functions_replicas_in_sync) == 3",
    ];
    prometheus.wait_for(&queries.join(" and on () "));
}

/// Rewrites the record of the last backup as if two days had passed.
fn age_backup(cluster: &MonitoredCluster) {
    let record = cluster.allot(&["store", "get", "allotment/backups", "last"]);
    let mut record = record.json();
    record["finished_at"] = json!(unix_secs() - 2 * DAY_SECS);
    let record = record.to_string();
    let records = [("last", record.as_bytes())];
    crate::store::put(&cluster.admin(), "allotment/backups", &records);
}

/// Has a site's CA sign the cluster's.
fn certify_for_ten_days(cluster: &MonitoredCluster, files: &Path) {
    let request = cluster.allot(&["ca", "request"]).ok();
    std::fs::write(files.join("request.pem"), request).unwrap();
    shell(
        files,
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout site.key \
             -out site.pem -days 3650 -subj /CN=Site
         openssl x509 -req -in request.pem -CA site.pem -CAkey site.key -days 10 \
             -copy_extensions copyall -out signed.pem
         cat site.pem >> signed.pem",
    );
    let signed = files.join("signed.pem");
    cluster.allot(&["ca", "certify", text(&signed)]).ok();
}

/// Deploys a function that raises an exception, and sends it one event.
fn send_failing_event(cluster: &MonitoredCluster, files: &Path, name: &str, cpus: &str) {
    let code = files.join("broken.py");
    std::fs::write(&code, "def handler(event, context):\n    raise OSError\n").unwrap();
    let deploy = ["function", "deploy", name, text(&code), "--retries=0", cpus];
    cluster.allot(&deploy).ok();
    let invoke = ["function", "invoke", "--async", name, "{}"];
    cluster.allot(&invoke).ok();
}

/// Leaves about 4% of the disk's space and inodes free.
fn fill(disk: &Path) {
    let stat = statvfs(disk).unwrap();
    let bytes = (stat.blocks_available() - stat.blocks() / 25) * stat.fragment_size();
    let inodes = stat.files() - stat.files_free() + 6000;
    let n_files = 6000 - inodes / 25;
    shell(
        disk,
        &format!(
            "mount -o remount,nr_inodes={inodes} {disk:?}
             mkdir filler && cd filler
             fallocate -l {bytes} big
             seq {n_files} | xargs touch"
        ),
    );
}
