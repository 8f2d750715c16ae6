//! The directories of a secured cluster of release `0a7d05c`, after a power failure.
//! `cli/tests/fixtures/record.sh` wrote them with that release's binary.

use std::fs;
use std::process::Command;

use allotment_security::Invitation;
use serde_json::{Value, json};

use super::recorded::{ADMIN, Recorded};
use crate::common::{curl, eventually, finish, require_root};

const RELEASE: &str = "0a7d05c";

/// Starts one of the two recorded agents, before any framework, and removes the other.
fn start_only_agent(cluster: &mut Recorded, name: &str, flags: &[&str]) {
    // With a quota, a master offers nothing until the agents that it knew at its start are back.
    let other = if name == "plain" { "isolated" } else { "plain" };
    eventually("the other agent is removed", || {
        (cluster.by(ADMIN, &["node", "remove", other]).code == 0).then_some(())
    });
    cluster.restart_master();
    cluster.start_agent(name, flags);
}

/// Only root can use the directory of the agent with the image.
const WITHOUT_IMAGES: &[&str] = &["--exclude=./isolated"];

#[test]
fn the_registry_and_credentials_of_0a7d05c_are_valid() {
    let cluster = Recorded::start(RELEASE, WITHOUT_IMAGES);
    let role = cluster.ask(&["role", "show", "eng"]);
    assert_eq!([&role["weight"], &role["limits"][0]["value"]], [2.0, 3.0]);

    let alice = cluster.by("alice.pem", &["whoami"]).ok();
    assert!(
        alice.contains("user alice") && alice.contains("run:eng"),
        "{alice}"
    );
    let denied = cluster.by("alice.pem", &["role", "weight", "eng", "9"]);
    assert!(
        denied.code != 0 && denied.stderr.contains("operate"),
        "{denied:?}"
    );
    let removed = cluster.by("removed.pem", &["node", "list"]);
    assert!(
        removed.code != 0 && removed.stderr.contains("removed"),
        "{removed:?}"
    );

    // The CA's key can still be unsealed, to sign a new certificate.
    let mut token: Invitation = cluster.read("invited.token").parse().unwrap();
    token.masters = vec![cluster.master.clone()];
    cluster
        .by("invited.pem", &["login", &token.to_string()])
        .ok();
    cluster.by("invited.pem", &["node", "list"]).ok();
}

#[test]
fn the_agent_apps_jobs_and_spark_applications_of_0a7d05c_are_recovered() {
    let mut cluster = Recorded::start(RELEASE, WITHOUT_IMAGES);
    let recorded = cluster.row("node", "hostname", "plain");
    start_only_agent(
        &mut cluster,
        "plain",
        &["--isolation=none", "--no-switch-user"],
    );
    cluster.framework("services", &[]);
    cluster.framework("batch", &["--data=batch"]);
    cluster.framework("spark", &[]);

    // The old tasks are lost, and both frameworks replace them.
    eventually("the app and the job run again", || {
        let tasks = cluster.ask(&["task", "list"]);
        // The ids of second attempts.
        let is_new = |task: &&Value| {
            let id = task["id"].as_str().unwrap();
            id.ends_with("_app.2") || id.starts_with("1.0.2-")
        };
        let new = tasks.as_array().unwrap().iter().filter(is_new);
        let running = new.filter(|task| task["state"] == "TASK_RUNNING");
        (running.count() == 3).then_some(())
    });
    let agent = cluster.row("node", "hostname", "plain");
    assert_eq!(
        [&agent["id"], &agent["state"]],
        [&recorded["id"], &json!("registered")]
    );
    assert!(
        agent.to_string().contains("analysts"),
        "no reservation: {agent}"
    );

    let app = cluster.ask(&["app", "show", "/kept/web"]);
    assert_eq!(
        [&app["instances"], &app["labels"]["stage"]],
        [&json!(2), &json!("prod")]
    );
    let versions = cluster.ask(&["app", "versions", "/kept/web"]);
    assert_eq!(versions.as_array().unwrap().len(), 2, "{versions}");

    assert_eq!(cluster.ask(&["job", "history", "2"])[0]["exit_code"], 3);
    let held = cluster.ask(&["job", "show", "3.0"]);
    assert!(
        held["reason"].to_string().contains("kept for later"),
        "{held}"
    );

    let spark = cluster.ask(&["spark", "show", "kept"]);
    assert_eq!([&spark["owner"], &spark["role"]], ["alice", "eng"]);
}

#[test]
#[ignore = "needs curl"]
fn the_passwords_and_spark_tokens_of_0a7d05c_are_valid() {
    let mut cluster = Recorded::start(RELEASE, WITHOUT_IMAGES);
    let [services, spark] =
        ["services", "spark"].map(|name| cluster.framework(name, &[]).replace("http:", "https:"));
    cluster.ask(&["app", "list"]);
    cluster.ask(&["spark", "list"]);
    // By curl's clock the servers' certificates have expired.
    let ask = |flag, proof: &str, url: &str| curl(&["--insecure", flag, proof, url]);

    let apps = format!("{services}/v2/apps");
    let alice = format!("alice:{}", cluster.read("alice.password"));
    assert_eq!(ask("--user", &alice, &apps).0, 200);
    assert_eq!(ask("--user", "alice:wrong", &apps).0, 401);

    let pod = format!("{spark}/api/v1/namespaces/eng/pods/executor");
    let (status, body) = ask("--oauth2-bearer", &cluster.read("spark.token"), &pod);
    assert!(
        status == 200 && body.contains("spark-app-selector"),
        "{status} {body}"
    );
}

#[test]
#[ignore = "needs root and iproute2"]
fn the_images_and_networks_of_0a7d05c_are_recovered() {
    require_root();
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
    finish(Command::new("ip").args(["link", "set", "lo", "up"])).ok();
    let mut cluster = Recorded::start(RELEASE, &[]);
    let records = |cluster: &Recorded| -> Vec<String> {
        let files = fs::read_dir(cluster.path("isolated/network/containers")).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.collect()
    };
    let (subnet, old) = (cluster.read("isolated/network/subnet"), records(&cluster));
    assert_eq!(old.len(), 1);
    start_only_agent(&mut cluster, "isolated", &["--network-pool=10.99.0.0/16"]);

    // It is not run: an image of that release needs its registry once more (docs/upgrades.md).
    eventually("the old image is listed", || {
        let images = cluster.ask(&["image", "list"]).to_string();
        images.contains("127.0.0.1:5000/kept:1").then_some(())
    });
    assert!(cluster.path("isolated/images/layers/0/program").exists());

    // A new container gets the old one's port, and an address in the recorded subnet.
    let image = crate::images::served();
    let run = ["run", "--mem=64", "--publish=31005:80", "--image", &image];
    let hosts = cluster
        .by(ADMIN, &[&run[..], &["--", "cat", "/etc/hosts"]].concat())
        .ok();
    let (network, _) = subnet.rsplit_once('.').unwrap();
    assert!(
        hosts.contains(&format!("{network}.")),
        "no address of {subnet} in {hosts}"
    );
    assert!(
        !records(&cluster).contains(&old[0]),
        "the old container's network is left"
    );
}
