//! When a group must not serve, start or share its data.

use allotment_framework_sdk::runtime::replication::{FORCE_START_FILE, GroupRegistry, download};
use allotment_security::Credentials;

use super::{BATCH, SUBMIT, health, lose, queued, start_group, submit_one, wait_for_leader};
use crate::common::{ComponentProcess, eventually, get};
use crate::site::NamedProcessCluster;

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Runtime::new().unwrap().block_on(future)
}

#[test]
fn a_stale_replica_never_takes_over() {
    let mut site = NamedProcessCluster::start(false);
    start_group(&mut site, &BATCH);
    let mut accepted = vec![submit_one(&site)];
    site.take("batch-c").kill_9();
    accepted.push(submit_one(&site));
    wait_for_leader(&site, &BATCH[..2]);

    site.take("batch-b").kill_9();
    lose(&mut site, "batch-a");
    site.spawn("batch-c", &[]);
    eventually("the stale replica says why it waits", || {
        let reason = health(&site, "batch-c")?.waiting?;
        reason.contains(&site.address("batch-b")).then_some(())
    });
    let (status, body) = get(&format!("http://{}/v1/why", site.address("batch-c"))).unwrap();
    assert_eq!(status, 503, "{body}");
    assert!(!health(&site, "batch-c").unwrap().leads());

    site.run("batch-b", &[]);
    assert_eq!(wait_for_leader(&site, &BATCH[1..]), "batch-b");
    assert_eq!(queued(&site), accepted);
}

#[test]
fn one_of_two_members_acknowledges_nothing_until_the_other_returns_or_is_removed() {
    let mut site = NamedProcessCluster::start(false);
    start_group(&mut site, &BATCH[..2]);
    let second = health(&site, "batch-b").unwrap().replica;

    site.take("batch-b").kill_9();
    let mut submission = ComponentProcess::start_command(site.command(&SUBMIT));
    let reason = eventually("the leader reports that its commit waits", || {
        health(&site, "batch-a")?.message
    });
    assert!(reason.contains("allot replica rm"), "{reason}");
    assert_eq!(submission.lines_so_far(), [""; 0]);
    site.run("batch-b", &[]);
    submission.line("to cluster 1.");

    wait_for_leader(&site, &BATCH[..2]);
    lose(&mut site, "batch-b");
    let mut submission = ComponentProcess::start_command(site.command(&SUBMIT));
    let masters = [format!("http://{}", site.address("master-0"))];
    block_on(async {
        let registry = GroupRegistry::new(&masters, "batch").unwrap();
        registry.remove(&second).await.unwrap();
    });
    submission.line("to cluster 2.");
    assert_eq!(queued(&site), [1, 2]);
}

#[test]
fn an_empty_directory_is_rejected_until_the_operator_forces_a_start() {
    let mut site = NamedProcessCluster::start(false);
    for (name, kind) in [("batch-a", "job"), ("functions-a", "function")] {
        start_group(&mut site, &[name]);
        if kind == "job" {
            submit_one(&site);
        }
        lose(&mut site, name);

        let refused = site.spawn(name, &[]);
        assert_ne!(refused.wait(), 0);
        let error = refused.stderr();
        for way in ["--replica", "restore", FORCE_START_FILE] {
            assert!(error.contains(way), "{way} is not in: {error}");
        }
        // A second start must not mistake what the first one created for state.
        assert_ne!(site.spawn(name, &[]).wait(), 0);

        let marker = site.path(name).join(FORCE_START_FILE);
        std::fs::write(&marker, "").unwrap();
        site.run(name, &[]);
        wait_for_leader(&site, &[name]);
        assert!(!marker.exists());
        let listed = eventually("the framework serves", || {
            Some(site.allot(&[kind, "list", "--output=json"])).filter(|it| it.code == 0)
        });
        assert_eq!(listed.json(), serde_json::json!([]));
        site.restart(name);
        wait_for_leader(&site, &[name]);
    }
}

#[test]
#[ignore = "needs curl"]
fn only_the_frameworks_own_account_and_administrators_may_copy_its_data() {
    let mut site = NamedProcessCluster::start(true);
    start_group(&mut site, &BATCH[..2]);
    site.add("functions-a");
    let token = site.allot(&["user", "add", "alice", "run", "operate"]).ok();
    site.as_user("alice", &["login", token.trim()]).ok();

    let leader = format!("http://{}", site.address("batch-a"));
    let copy_as = |file: &str, destination: &str| {
        let credentials = Credentials::read(&site.path(file)).unwrap();
        let destination = site.path(destination);
        let copied = block_on(download(&leader, &credentials, &destination));
        assert_eq!(destination.join("queue.redb").exists(), copied.is_ok());
        copied.map_err(anyhow::Error::from)
    };
    for (file, destination) in [("alice.pem", "a"), ("functions-a/credentials.pem", "f")] {
        let error = format!("{:#}", copy_as(file, destination).unwrap_err());
        assert!(error.contains("administer"), "{file}: {error}");
    }
    copy_as("admin.pem", "backup").unwrap();
    assert!(!site.path("backup/credentials.pem").exists());
}
