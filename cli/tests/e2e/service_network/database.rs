//! PostgreSQL from a Compose file keeps every acknowledged row.

use super::start_cluster;

/// The volume is a directory of one agent, because two services mount it. Nothing pins them.
const FILE: &str = r#"
name: shop
services:
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD: secret, EDITION: "${EDITION}"}
    ports: ["5432:5432"]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 1s, start_period: 60s}
  backup:
    image: postgres:15
    command: sleep 86400
    volumes: ["data:/data:ro"]
volumes:
  data:
"#;

const PSQL: &str =
    "PGHOST=one PGUSER=postgres PGPASSWORD=secret PGCONNECT_TIMEOUT=2 timeout 10 psql -qAt";

#[test]
#[ignore = "needs root, docker-registry, skopeo and PostgreSQL"]
fn postgresql_keeps_its_commits_through_an_update_a_drain_and_its_deletion() {
    let cluster = start_cluster(&["postgres:15"]);
    let outside = &cluster.outside;
    let import = |edition: u32| format!("EDITION={edition} allot app import shop.yml --wait");
    std::fs::write(cluster.path("shop.yml"), FILE).unwrap();
    outside.ok(&import(1)).unwrap();
    let create = format!("{PSQL} -c 'create table if not exists ledger (n int)'");
    outside.until(&create).unwrap();
    let writer = format!(
        "n=0; until [ -e stop ]; do n=$((n + 1))
             if {PSQL} -c \"insert into ledger values ($n)\"; then echo $n >> acknowledged; fi
             sleep 0.3
         done"
    );
    std::fs::write(cluster.path("writer.sh"), writer).unwrap();
    outside.ok("touch acknowledged").unwrap();
    outside
        .ok("setsid --fork sh writer.sh > /dev/null 2>&1")
        .unwrap();
    let hosts = || {
        let tasks = cluster.tasks("shop_").unwrap();
        let running = tasks.iter().filter(|it| it["state"] == "TASK_RUNNING");
        Vec::from_iter(running.map(|it| it["hostname"].as_str().unwrap().to_owned()))
    };
    let host = hosts().remove(0);
    let assert_nothing_is_lost = |after: &str| {
        let n_before = outside.ok("wc -l < acknowledged").unwrap();
        let grows = format!("[ $(wc -l < acknowledged) -gt {} ]", n_before.trim());
        outside.until(&grows).unwrap();
        let lost = outside.until(&format!(
            "sort acknowledged > promised; {PSQL} -c 'select n from ledger' > rows
             sort rows | comm -23 promised -"
        ));
        assert_eq!(lost.unwrap(), "", "rows were lost in {after}");
        assert!(hosts().iter().all(|it| *it == host), "it moved in {after}");
    };
    assert_eq!(hosts(), [&*host; 2]);
    assert_nothing_is_lost("the start");

    outside.ok(&import(2)).unwrap();
    assert_nothing_is_lost("an update");

    outside
        .ok(&format!("allot node drain {host} --wait"))
        .unwrap();
    let waits = format!("allot why /shop/db | grep -i 'data is on {host}'");
    outside.until(&waits).unwrap();
    outside.ok(&format!("allot node activate {host}")).unwrap();
    assert_nothing_is_lost("a drain");

    outside
        .ok("allot app rm /shop/backup --wait; allot app rm /shop/db --wait")
        .unwrap();
    outside.ok(&import(3)).unwrap();
    assert_nothing_is_lost("a deletion");
    outside.ok("touch stop").unwrap();
}
