//! Stack templates. The guide runs here; the other tests are in `cli/tests/stacks`.

use std::process::Command;

use crate::common::{finish, temp_dir};
use crate::functions::{python_at, python_in};
use crate::mesos::passes;
use crate::tutorial::{follow, quoted_after};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn the_readers_agree_with_tosca_parser_and_the_sam_translator() {
    passes(&mut python_in("templates", "test_readers"));
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn heats_engine_agrees_with_the_reader_and_creates_the_cluster_template() {
    passes(&mut python_at("/usr/bin/python3".as_ref(), "test_heat"));
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn members_apply_resume_and_roll_back_their_stacks() {
    passes(&mut python_in("aws", "test_stacks"));
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn the_site_runs_jobs_and_real_spark_on_new_agents_and_leaves_none() {
    let mut wheel = Command::new("bash");
    let wheel = wheel
        .arg(format!("{ROOT}/frameworks/spark/tests/wheel.sh"))
        .output()
        .unwrap();
    assert!(wheel.status.success(), "{wheel:?}");
    passes(python_in("aws", "test_site").env(
        "SPARK_ENVIRONMENT",
        str::from_utf8(&wheel.stdout).unwrap().trim(),
    ));
}

#[test]
#[ignore = "needs user namespaces, nginx, curl and python3"]
fn the_guide_prints_what_it_shows() {
    let home = temp_dir();
    finish(
        Command::new("cp")
            .args(["-r", &format!("{ROOT}/examples")])
            .arg(home.path()),
    )
    .ok();
    let page = std::fs::read_to_string(format!("{ROOT}/docs/stacks.md")).unwrap();
    follow(&page, quoted_after(&page, "Run "), home.path());
}
