//! PostgreSQL from a Compose file keeps every acknowledged row, whatever is done to the file.

use allotment_benches::hosts::ThreeHostCluster;

use super::start_cluster;

/// Nothing pins the services, and a member of the team runs every import.
const FILE: &str = r#"
name: shop
services:
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD: secret, EDITION: "${EDITION}"}
    ports: ["5432:5432"]
    volumes: [MOUNTS]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 1s, start_period: 60s}
  backup:
    profiles: [backup]
    image: postgres:15
    command: sleep 86400
    volumes: ["data:/data:ro"]
volumes:
  data:
  dumps:
"#;

const MEMBER: &str = "env ALLOT_CREDENTIALS=shop.pem allot";
const PSQL: &str =
    "PGHOST=one PGUSER=postgres PGPASSWORD=secret PGCONNECT_TIMEOUT=2 timeout 10 psql -qAt";

/// A database, and a client that notes each row that it has acknowledged.
struct Ledger {
    cluster: ThreeHostCluster,
    host: String,
}

impl Ledger {
    fn start(mounts: &str) -> Self {
        let mut ledger = Self {
            cluster: start_cluster(&["postgres:15"]),
            host: String::new(),
        };
        let writer = format!(
            "n=0; while true; do n=$((n + 1))
                 if {PSQL} -c \"insert into ledger values ($n)\"; then echo $n >> acknowledged; fi
                 sleep 0.3
             done"
        );
        std::fs::write(ledger.cluster.path("writer.sh"), writer).unwrap();
        ledger.run("allot login $(allot team add shop daemon | cut -d ' ' -f 2) --credentials shop.pem; touch acknowledged; mkdir -pm 777 shared/pg");
        ledger.import("", mounts);
        let outside = &ledger.cluster.outside;
        outside
            .until(&format!(
                "{PSQL} -c 'create table if not exists ledger (n int)'"
            ))
            .unwrap();
        outside.start_unit("writer", "sh writer.sh").unwrap();
        ledger.host = ledger.hosts().remove(0);
        ledger.assert_complete("the start");
        ledger
    }

    #[track_caller]
    fn run(&self, script: &str) -> String {
        self.cluster.outside.ok(script).unwrap()
    }

    #[track_caller]
    fn import(&self, variables: &str, mounts: &str) -> String {
        std::fs::write(
            self.cluster.path("shop.yml"),
            FILE.replace("MOUNTS", mounts),
        )
        .unwrap();
        self.run(&format!(
            "{variables} {MEMBER} app import shop.yml --wait 2>&1"
        ))
    }

    fn hosts(&self) -> Vec<String> {
        let tasks = self.cluster.tasks("shop_").unwrap();
        let running = tasks.iter().filter(|it| it["state"] == "TASK_RUNNING");
        running
            .map(|it| it["hostname"].as_str().unwrap().to_owned())
            .collect()
    }

    #[track_caller]
    fn assert_complete(&self, after: &str) {
        let (outside, n_before) = (&self.cluster.outside, self.run("wc -l < acknowledged"));
        outside
            .until(&format!(
                "[ $(wc -l < acknowledged) -gt {} ]",
                n_before.trim()
            ))
            .unwrap();
        let lost = outside.until(&format!(
            "sort acknowledged > promised; {PSQL} -c 'select n from ledger' > rows
             sort rows | comm -23 promised -"
        ));
        assert_eq!(lost.unwrap(), "", "rows were lost in {after}");
        assert!(
            self.hosts().iter().all(|it| *it == self.host),
            "it moved in {after}"
        );
    }
}

#[test]
#[ignore = "needs root, docker-registry, skopeo and PostgreSQL"]
fn postgresql_keeps_its_commits_through_edits_a_drain_a_move_and_a_reboot() {
    let data = "data:/var/lib/postgresql/data";
    let mut ledger = Ledger::start(data);
    let host = ledger.host.clone();

    ledger.import("", &format!("{data}, dumps:/dumps"));
    ledger.assert_complete("adding a volume");

    let notes = ledger.import("COMPOSE_PROFILES=backup", data);
    assert!(
        notes.contains("no longer mounts the volume shop_dumps"),
        "{notes}"
    );
    ledger.assert_complete("adding a backup service");
    ledger.run(&format!(
        "{MEMBER} task exec shop_backup -- cat /data/pgdata/PG_VERSION"
    ));

    ledger.import("EDITION=2 COMPOSE_PROFILES=backup", data);
    ledger.assert_complete("an update");

    ledger.run(&format!("allot node drain {host} --wait"));
    let waits = format!("allot why /shop/db | grep -i 'data is on {host}'");
    ledger.cluster.outside.until(&waits).unwrap();
    ledger.run(&format!("allot node activate {host}"));
    ledger.assert_complete("a drain");

    ledger.run(&format!(
        "{MEMBER} app rm /shop/backup --wait; {MEMBER} app rm /shop/db --wait"
    ));
    ledger.host = if host == "two" { "three" } else { "two" }.to_owned();
    let volume = "$(allot volume list | grep -o '^[0-9]*/shop_data')";
    ledger
        .cluster
        .outside
        .until(&format!("allot volume move {volume} --to {}", ledger.host))
        .unwrap();
    ledger.import("EDITION=3", data);
    ledger.assert_complete("a deletion and a move");

    ledger.cluster.reboot().unwrap();
    ledger.assert_complete("a reboot");
}

#[test]
#[ignore = "needs root, docker-registry, skopeo and PostgreSQL"]
fn postgresql_keeps_its_commits_on_a_relative_bind_mount_that_no_agent_allows() {
    let mounts = "./pg:/var/lib/postgresql/data";
    let ledger = Ledger::start(mounts);
    let notes = ledger.import("EDITION=2", mounts);
    assert!(
        notes.contains("stays in the named volume shop_dir.pg"),
        "{notes}"
    );
    ledger.assert_complete("an update");
}

#[test]
#[ignore = "needs root, docker-registry, skopeo and PostgreSQL"]
fn postgresql_keeps_its_commits_on_a_host_path() {
    let mounts = "./shared/pg:/var/lib/postgresql/data";
    let mut ledger = Ledger::start(mounts);
    ledger.run("[ -s shared/pg/pgdata/PG_VERSION ]");
    ledger.import("EDITION=2", mounts);
    ledger.assert_complete("an update");
    ledger.cluster.reboot().unwrap();
    ledger.assert_complete("a reboot");
}
