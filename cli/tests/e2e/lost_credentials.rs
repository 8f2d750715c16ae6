//! No component of a secured cluster serves plaintext, or stays locked out, after it has lost one
//! copy of a small file.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{eventually, finish, get};
use crate::site::NamedProcessCluster;

fn credentials_in(directory: &Path) -> PathBuf {
    let mut find = Command::new("find");
    let found = finish(find.arg(directory).args(["-name", "credentials.pem"]));
    found.ok().trim().into()
}

/// Changes a bit in the middle of a file, and keeps its time, as a disk would.
fn flip(file: &Path) {
    let (mut bytes, metadata) = (fs::read(file).unwrap(), fs::metadata(file).unwrap());
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).unwrap();
    let time = metadata.modified().unwrap();
    File::open(file).unwrap().set_modified(time).unwrap();
}

#[test]
fn a_component_without_its_credentials_never_serves_plaintext() {
    let mut site = NamedProcessCluster::start(true);
    for name in ["agent", "batch", "services", "functions"] {
        site.add(name);
        let file = credentials_in(&site.path(name));
        let url = format!("http://{}/metrics", site.address(name));
        let secured = get(&url).map(|it| it.0);
        assert_ne!(secured, Some(200), "{name}");
        let first = fs::read(&file).unwrap();

        site.take(name).kill_9();
        site.add(name);
        let log = site.process(name).stderr();
        assert!(log.contains("--join is ignored"), "{log}");

        site.take(name).kill_9();
        fs::remove_file(&file).unwrap();
        site.run(name, &[]);
        assert_eq!(get(&url).map(|it| it.0), secured, "{name}");
        assert!(site.process(name).stderr().contains("restored"), "{name}");

        site.take(name).kill_9();
        fs::remove_file(&file).unwrap();
        flip(&file.with_added_extension("spare"));
        for _attempt in 0..2 {
            let process = site.spawn(name, &[]);
            assert_ne!(process.wait(), 0, "{name}");
            assert!(process.stderr().contains("pass --join"), "{name}");
        }
        site.add(name);
        assert_ne!(fs::read(&file).unwrap(), first, "{name}");
        assert_eq!(get(&url).map(|it| it.0), secured, "{name}");
    }
}

#[test]
fn new_credentials_of_a_master_and_the_cluster_id_of_functions_are_repaired() {
    let mut site = NamedProcessCluster::start(true);
    site.add("functions");
    for (name, file) in [("master-0", "credentials.pem"), ("functions", "cluster")] {
        let is_usable = |site: &NamedProcessCluster| {
            eventually("the functions are listed", || {
                (site.allot(&["function", "list"]).code == 0).then_some(())
            });
        };
        is_usable(&site);
        let file = site.path(name).join(file);
        site.take(name).kill_9();
        let intact = fs::read(&file).unwrap();
        flip(&file);
        site.run(name, &[]);
        is_usable(&site);
        assert_eq!(fs::read(&file).unwrap(), intact, "{name}");
    }
}

#[test]
fn an_agent_reports_each_loss_of_its_records_once() {
    let mut site = NamedProcessCluster::start(true);
    site.add("agent");
    site.wait_for(1, "node", "registered");
    let meta = site.path("agent/meta");
    for (damage, is_reported) in [
        (": > agent.json", true),
        (":", false),
        ("rm checkpoint/*", true),
        (":", false),
    ] {
        // The agent is ready before it has registered, and only then does it store its id.
        eventually("the id is stored", || {
            (fs::read(meta.join("agent.json")).ok()).filter(|it| !it.is_empty())
        });
        site.take("agent").kill_9();
        finish(Command::new("sh").args(["-c", damage]).current_dir(&meta)).ok();
        site.run("agent", &[]);
        let log = site.process("agent").stderr();
        assert_eq!(log.contains("is lost"), is_reported, "{damage}: {log}");
    }
}
