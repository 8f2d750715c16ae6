//! Random edits of a Compose file's volumes and their users.
//!
//! The oracle is a model of the agents' disks, which knows only the launched tasks. As under Compose,
//! every task that mounts a volume of the file must get the directory that its first writer got.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use allotment_framework_sdk::api::{Command, TaskState};
use allotment_services::compose::{ComposeError, GroupStorage};
use allotment_types::{Random, TaskId};
use serde_json::{Value, json};

use super::data::{apps_of, cluster, convert, deploy, hosts_of, put, storage, tasks_of};
use crate::common::ServicesScenario;

/// Each of these seeds has found a fault.
const HARD_SEEDS: [u64; 5] = [59, 623, 860, 1129, 1600];
const KEYS: [&str; 2] = ["pg", "wal_files"];

#[derive(Default)]
struct Disks {
    /// The number of the directory that a persistent volume's id, or a name, leads to.
    directories: BTreeMap<(String, String), usize>,
    /// The directory that the first writer got at each path.
    ledger: BTreeMap<String, usize>,
    seen: BTreeSet<TaskId>,
}

impl Disks {
    fn directory(&mut self, agent: &str, name: &str) -> usize {
        let next = self.directories.len();
        *self
            .directories
            .entry((agent.to_owned(), name.to_owned()))
            .or_insert(next)
    }

    /// Mounts the volumes of the tasks as an agent does, and compares them with the ledger.
    fn check(&mut self, w: &ServicesScenario, history: &[String]) {
        for (id, live) in &w.tasks {
            let Command::InContainer { container, .. } = &live.task.command else {
                panic!("{id} has no container");
            };
            if live.kill_wanted {
                continue;
            }
            self.seen.insert(id.clone());
            for request in container
                .volumes
                .iter()
                .filter_map(|it| it.source.as_ref()?.docker_volume.as_ref())
            {
                let (_, volume) = request.driver_options.as_ref().unwrap().parameter[0]
                    .value
                    .split_once('/')
                    .unwrap();
                let adopted = self.directory(&live.agent, volume);
                let named = self.directory(&live.agent, &request.name);
                let has_other_data =
                    named != adopted && self.ledger.values().any(|it| *it == named);
                assert!(!has_other_data, "{id} adopts into other data: {history:#?}");
                self.directories
                    .insert((live.agent.clone(), request.name.clone()), adopted);
            }
            for parameter in container.docker.iter().flat_map(|it| &it.parameters) {
                let mut parts = parameter.value.split(':');
                let (name, target) = (parts.next().unwrap(), parts.next().unwrap());
                let mut volumes = live.task.resources.volumes().map(|(_, it)| it);
                let persistent = volumes.find(|it| it.container_path == name);
                let found = self.directory(&live.agent, persistent.map_or(name, |it| &it.id));
                if parts.next() != Some("ro") {
                    self.ledger.entry(target.to_owned()).or_insert(found);
                }
                let first = self.ledger.get(target).copied().unwrap_or(found);
                assert_eq!(
                    found, first,
                    "{id} on {} has another {target}: {history:#?}",
                    live.agent
                );
            }
        }
        let has_volumes = |id: &TaskId| format!("{:?}", w.tasks[id].task.command).contains(":/pg");
        assert!(
            tasks_of(w, "db").into_iter().filter(has_volumes).count() <= 1,
            "two writers: {history:#?}"
        );
    }
}

fn service(name: &str, keys: &[&str], mode: &str, edition: u64) -> String {
    let mounts = json!(Vec::from_iter(
        keys.iter().map(|key| format!("{key}:/{key}{mode}"))
    ));
    format!("  {name}: {{image: {name}, volumes: {mounts}, environment: {{EDITION: {edition}}}}}\n")
}

fn file(services: &str) -> String {
    format!("services:\n{services}volumes: {{pg: , wal_files: }}")
}

/// Imports as release 0.3.0 did: a volume that only `db` has ever mounted is a persistent one.
fn deploy_as_earlier(w: &mut ServicesScenario, file: &str, shared: &BTreeSet<&str>) -> Value {
    let mut apps = apps_of(convert(file, Path::new("/srv"), &storage(w)).unwrap());
    let db = apps.as_array_mut().unwrap().last_mut().unwrap();
    for key in KEYS.into_iter().filter(|it| !shared.contains(it)) {
        let (name, path) = (format!("shop_{key}"), key.replace('_', "-"));
        if !db.to_string().contains(&format!("{name}:")) {
            continue;
        }
        *db = serde_json::from_str(
            &db.to_string()
                .replace(&format!("{name}:"), &format!("{path}:")),
        )
        .unwrap();
        let volume = json!({ "containerPath": path, "mode": "RW", "persistent": { "size": 1024 } });
        db["container"]["volumes"]
            .as_array_mut()
            .unwrap()
            .push(volume);
        let adoptions = db["labels"]["ALLOT_DATA_ADOPT"]
            .as_str()
            .unwrap_or_default()
            .split(',');
        db["labels"]["ALLOT_DATA_ADOPT"] =
            Vec::from_iter(adoptions.filter(|it| !it.starts_with(&name)))
                .join(",")
                .into();
    }
    if !db["container"].to_string().contains("shop_") {
        db["labels"]
            .as_object_mut()
            .unwrap()
            .retain(|key, _| !key.starts_with("ALLOT_DATA"));
    }
    put(w, &apps)
}

fn deploy_persistent(w: &mut ServicesScenario, file: &str) -> Value {
    deploy_as_earlier(w, file, &BTreeSet::new())
}

/// One step of a cluster that offers in random order, and kills slowly.
fn turn(w: &mut ServicesScenario, random: &mut Random, mut check: impl FnMut(&ServicesScenario)) {
    w.pass(Duration::from_secs(3));
    let mut agents = Vec::from_iter(w.agents.keys().cloned());
    agents.sort_by_cached_key(|_| random.below(100));
    w.offer_in_order(&agents);
    check(w);
    w.launches_run();
    if let Some(task) = w.kills().first().filter(|_| random.below(3) > 0) {
        w.update(task, TaskState::TaskKilled);
    }
}

/// The first `n_earlier` edits are imported by release 0.3.0.
fn edit_randomly(seed: u64, n_earlier: u64) {
    let (mut w, mut random) = (cluster(&[]), Random::new(seed));
    let (mut disks, mut history) = (Disks::default(), vec![format!("seed {seed}, {n_earlier}")]);
    let mut ever_shared = BTreeSet::new();
    for n in 0..8 {
        let own = Vec::from_iter(KEYS.into_iter().filter(|_| random.below(3) > 0));
        let is_known =
            |key: &&str| own.contains(key) || disks.ledger.contains_key(&format!("/{key}"));
        let shared = Vec::from_iter(
            KEYS.into_iter()
                .filter(is_known)
                .filter(|_| random.below(4) == 0),
        );
        let mut services = service("db", &own, "", random.below(2));
        if shared.is_empty() {
            w.ask("DELETE", "/v2/apps/shop/backup?force=true", "");
        } else {
            services += &service("backup", &shared, ":ro", 0);
        }
        ever_shared.extend(shared);
        match n < n_earlier {
            true => deploy_as_earlier(&mut w, &file(&services), &ever_shared),
            false => deploy(&mut w, &file(&services)),
        };
        history.push(services);
        // Some edits come while the previous one is being deployed.
        for _ in 0..[1, 2, 3, 10][usize::try_from(random.below(4)).unwrap()] {
            turn(&mut w, &mut random, |w| disks.check(w, &history));
            if random.below(8) == 0 {
                w.restart();
                history.push("failover".to_owned());
            }
        }
    }
    for _ in 0..20 {
        turn(&mut w, &mut random, |w| disks.check(w, &history));
    }
    assert_eq!(w.deployments(), 0, "{history:#?} {}", w.why("/shop/db"));
}

#[test]
fn a_service_keeps_its_data_when_volumes_are_added_dropped_and_shared() {
    (0..18).for_each(|seed| edit_randomly(seed, seed % 9));
    HARD_SEEDS
        .into_iter()
        .for_each(|seed| edit_randomly(seed, 8));
}

#[test]
fn each_replica_adopts_its_own_volume() {
    for seed in 0..5 {
        let (mut w, mut random) = (cluster(&[]), Random::new(seed));
        let db = service("db", &["pg"], "", 0).replace(
            "{image",
            "{deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}, image",
        );
        deploy_persistent(&mut w, &file(&db));
        w.settle();
        let before = hosts_of(&w, "db");
        deploy(&mut w, &file(&(db + &service("backup", &["pg"], ":ro", 0))));
        for _ in 0..15 {
            turn(&mut w, &mut random, |w| {
                assert!(
                    hosts_of(w, "db")
                        .iter()
                        .all(|(agent, n)| before.get(agent) == Some(n)),
                    "seed {seed}"
                );
            });
        }
        assert_eq!((hosts_of(&w, "db"), w.deployments()), (before, 0));
    }
}

#[test]
fn a_dropped_volume_stays_claimed_until_its_app_is_deleted() {
    let mut w = cluster(&[]);
    deploy_persistent(&mut w, &file(&service("db", &KEYS, "", 0)));
    w.settle();
    // Release 0.2.0 stored no list of an instance's volumes.
    for value in w.store.values_mut() {
        let mut stored: serde_json::Value = serde_json::from_slice(value).unwrap();
        stored.as_object_mut().map(|it| it.remove("holdings"));
        *value = stored.to_string().into_bytes();
    }
    w.restart();
    let answer = deploy(&mut w, &file(&service("db", &[], "", 0))).to_string();
    assert!(
        answer.contains("no longer mounts the persistent volume pg, wal-files"),
        "{answer}"
    );
    w.run_for(3);
    w.restart();
    assert_eq!(
        (w.core().volume_claims().claims.len(), w.n_volumes()),
        (2, 2)
    );
    w.ask("DELETE", "/v2/apps/shop/db", "");
    w.run_for(3);
    assert_eq!(
        (w.core().volume_claims().claims.len(), w.n_volumes()),
        (0, 0)
    );
}

#[test]
fn a_marathon_app_gets_its_first_and_second_volume_by_partial_updates() {
    let mut w = cluster(&[]);
    w.post(r#"{"id": "/db", "cmd": "serve", "instances": 2, "cpus": 0.5}"#);
    let mut volumes = Vec::new();
    for path in ["data", "log"] {
        w.run_for(3);
        volumes.push(json!({ "containerPath": path, "mode": "RW", "persistent": { "size": 8 } }));
        let body = json!({ "container": { "type": "MESOS", "volumes": volumes } });
        let answer = w.ask("PUT", "/v2/apps/db", &body.to_string());
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    w.run_for(3);
    let held = w
        .tasks
        .values()
        .map(|it| it.task.resources.volumes().count());
    assert_eq!(
        (Vec::from_iter(held), w.core().volume_claims().claims.len()),
        (vec![2, 2], 4)
    );
}

#[test]
fn an_import_that_cannot_see_the_cluster_does_not_switch_the_kind_of_a_volume() {
    let alone = service("db", &["pg"], "", 0);
    let shared = format!("{alone}{}", service("backup", &["pg"], ":ro", 0));
    let mut w = cluster(&[]);
    deploy_persistent(&mut w, &file(&alone));
    w.settle();
    for second in [&alone, &shared] {
        let apps =
            apps_of(convert(&file(second), Path::new("/srv"), &GroupStorage::default()).unwrap());
        let answer = w.ask("PUT", "/v2/apps?partialUpdate=false", &apps.to_string());
        assert!(
            answer
                .body
                .unwrap()
                .to_string()
                .contains("would start without the data"),
            "{second}"
        );
    }

    let mut w = cluster(&[]);
    deploy(&mut w, &file(&alone));
    w.settle();
    let container = json!({
        "type": "DOCKER", "docker": { "image": "db", "parameters": [{ "key": "volume", "value": "pg:/pg" }] },
        "volumes": [{ "containerPath": "pg", "mode": "RW", "persistent": { "size": 1024 } }],
    });
    let earlier = json!([{ "id": "/shop/db", "container": container }]);
    let answer = w.ask("PUT", "/v2/apps?partialUpdate=false", &earlier.to_string());
    assert!(
        answer
            .body
            .unwrap()
            .to_string()
            .contains("would start without the data")
    );
}

#[test]
fn an_adopted_volume_outlives_its_app_and_does_not_follow_a_new_name() {
    let (mut w, db) = (cluster(&[]), file(&service("db", &["pg"], "", 0)));
    let deletion = |w: &mut ServicesScenario| {
        w.ask("DELETE", "/v2/apps/shop/db?dryRun=true", "")
            .body
            .unwrap()
            .to_string()
    };
    deploy_persistent(&mut w, &db);
    w.settle();
    assert!(deletion(&mut w).contains("destroys the data in services#pg#"));
    deploy(&mut w, &db);
    w.run_for(3);
    w.restart();
    let said = deletion(&mut w);
    assert!(
        said.contains("shop_pg, which keeps its data") && !said.contains("destroys"),
        "{said}"
    );
    let renamed = convert(
        &db.replace("pg: ,", "pg: {name: scratch},"),
        Path::new("/srv"),
        &storage(&w),
    );
    assert_eq!(
        renamed.unwrap().group["apps"][0]["labels"].get("ALLOT_DATA_ADOPT"),
        None
    );
}

#[test]
fn a_renamed_service_gets_the_data_once_the_old_one_has_stopped() {
    let (mut w, mut disks) = (cluster(&[]), Disks::default());
    deploy_persistent(&mut w, &file(&service("db", &["pg"], "", 0)));
    w.settle();
    disks.check(&w, &[]);
    let renamed = file(&service("db", &["pg"], "", 0).replace("  db:", "  postgres:"));
    let refused = convert(&renamed, Path::new("/srv"), &storage(&w));
    assert!(
        matches!(refused, Err(ComposeError::SecondWriter { .. })),
        "{refused:?}"
    );
    put_instances(&mut w, 0);
    deploy(&mut w, &renamed);
    let mut random = Random::new(1);
    (0..3).for_each(|_| turn(&mut w, &mut random, |w| disks.check(w, &[])));
    assert_eq!((tasks_of(&w, "postgres").len(), disks.seen.len()), (1, 2));
}

fn put_instances(w: &mut ServicesScenario, n: u32) {
    w.ask(
        "PUT",
        "/v2/apps/shop/db",
        &json!({ "instances": n }).to_string(),
    );
    w.settle();
}

#[test]
fn invalid_adoptions_are_rejected() {
    let mut w = cluster(&[]);
    for agent in ["a2", "a3", "a4"] {
        w.remove_agent(agent);
    }
    deploy_persistent(&mut w, &file(&service("db", &["pg"], "", 0)));
    w.settle();
    put_instances(&mut w, 2);
    let alone = convert(
        &file(&service("db", &["pg"], "", 0)),
        Path::new("/srv"),
        &storage(&w),
    );
    assert!(format!("{:?}", alone.unwrap().notes).contains("stays a persistent volume"));
    let shared = service("db", &["pg"], "", 0) + &service("backup", &["pg"], ":ro", 0);
    let mut apps = apps_of(convert(&file(&shared), Path::new("/srv"), &storage(&w)).unwrap());
    let mut rejection = |apps: &serde_json::Value| {
        w.ask("PUT", "/v2/apps", &apps.to_string())
            .body
            .unwrap()
            .to_string()
    };
    assert!(rejection(&apps).contains("two instances of /shop/db"));
    for label in ["shop_pg", "other=/shop/db:pg", "shop_pg=/Shop:pg"] {
        apps[0]["labels"]["ALLOT_DATA_ADOPT"] = label.into();
        assert!(rejection(&apps).contains("NAME=APP:VOLUME"), "{label}");
    }
    put_instances(&mut w, 1);
    let apps = apps_of(convert(&file(&shared), Path::new("/srv"), &storage(&w)).unwrap());
    put(&mut w, &apps);
}
