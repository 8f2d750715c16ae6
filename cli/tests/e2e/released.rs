//! Every later version opens the data that users stored: the directory of an `allot local` that
//! wrote registry, agent checkpoints, queue and services' keys of format 1, and was ended by `kill
//! -9`.

mod additions;
mod all_formats;
mod flags;
mod recorded;
mod replicated;
mod secured;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{ComponentProcess, allot, eventually, finish, temp_dir, text};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");
/// The clock of the recordings, in seconds since the Unix epoch.
const RECORDED_AT: i64 = 1_750_000_000;

/// Compiles a library for `LD_PRELOAD` that sets the clock to an hour after the recordings.
fn build_recorded_clock(directory: &Path) -> PathBuf {
    let shift = jiff::Timestamp::now().as_second() - RECORDED_AT - 3600;
    let library = directory.join("clock.so");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", &format!("-DSHIFT={shift}"), "-o"]);
    finish(cc.arg(&library).arg(format!("{FIXTURES}/clock.c"))).ok();
    library
}

/// Made by hand, once: an app of two instances, a job that runs and three that ended, a weight, a
/// quota and a reservation.
const FORMATS_1: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/fixtures/formats-1.tar.gz"
);

#[test]
fn a_directory_of_format_1_opens_whole() {
    let files = temp_dir();
    let unpacked = Command::new("tar")
        .args(["xzf", FORMATS_1, "-C", text(files.path())])
        .status();
    assert!(unpacked.unwrap().success());
    let data = files.path().join("d");
    let mut local = ComponentProcess::start(&[
        "local",
        "--port=0",
        "--agents=2",
        "--resources=cpus:4;mem:2048;disk:4096",
        "--data",
        text(&data),
    ]);
    let master = local.ready("master");
    local.ready("batch");
    let ask = |args: &[&str]| {
        let with_master = [args, &["-o", "json", "--master", &master]].concat();
        allot(&with_master).json()
    };

    eventually("app and job run again", || {
        let app = ask(&["app", "show", "/kept/web"]);
        let jobs = ask(&["job", "list", "1"]);
        let running = jobs.to_string().to_lowercase().contains("\"running\"");
        (app["tasksRunning"] == 2 && running).then_some(())
    });
    let app = ask(&["app", "show", "/kept/web"]);
    assert_eq!(app["labels"]["stage"], "prod");

    let history = ask(&["job", "history"]);
    let ended = history.as_array().unwrap();
    let codes = ended.iter().map(|job| job["exit_code"].as_u64().unwrap());
    assert_eq!(codes.collect::<Vec<_>>(), [2, 1, 0]);

    let roles = ask(&["role", "list"]);
    let is_default =
        |role: &serde_json::Value| role["name"] == "services" || role["name"] == "batch";
    assert!(
        !roles.as_array().unwrap().iter().any(is_default),
        "frameworks keep their role: {roles}"
    );
    let role = ask(&["role", "show", "analysts"]);
    assert_eq!(role["weight"], 2.0, "{role}");
    assert_eq!(role["limits"][0]["value"], 3.0, "{role}");

    let nodes = ask(&["node", "list"]);
    let nodes = nodes.as_array().unwrap();
    let known = |node: &&serde_json::Value| {
        let id = node["id"].as_str().unwrap();
        id.starts_with("041c0287-6e54-4d88-a262-fb9e3b1a1557-S")
    };
    assert_eq!(nodes.iter().filter(known).count(), 2, "{nodes:?}");
    let reserved = |node: &serde_json::Value| node.to_string().contains("analysts");
    assert!(nodes.iter().any(reserved), "{nodes:?}");
    assert_eq!(local.terminate(), 0);
}
