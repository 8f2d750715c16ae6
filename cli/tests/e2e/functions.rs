//! Functions and maps. The guide runs here; the tests with AWS's clients are in `cli/tests/functions`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{finish, require_root, temp_dir};
use crate::mesos::passes;
use crate::tutorial::{follow, quoted_after};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Where `.ci/install.sh` puts its tools.
pub(crate) fn tools() -> PathBuf {
    allotment_benches::sites::cached("wheels")
        .unwrap()
        .with_file_name("")
}

fn python(test: &str) -> Command {
    python_in("aws", test)
}

/// Runs a Python module or class on a network of its own, in one of the tools' environments.
pub(crate) fn python_in(environment: &str, test: &str) -> Command {
    python_at(&tools().join(environment).join("bin/python"), test)
}

pub(crate) fn python_at(interpreter: &Path, test: &str) -> Command {
    require_root();
    let mut command = Command::new("unshare");
    command
        .args([
            "--net",
            "sh",
            "-c",
            r#"ip link set lo up && exec "$0" -B -m unittest "$1""#,
        ])
        .arg(interpreter)
        .arg(test)
        .env("ALLOT_PROGRAM", env!("CARGO_BIN_EXE_allot"))
        .env(
            "PYTHONPATH",
            format!("{ROOT}/cli/tests/functions:{ROOT}/cli/tests/mesos:{ROOT}/cli/tests/stacks"),
        );
    command
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn boto3_and_the_aws_cli_manage_and_call_functions() {
    passes(&mut python("test_clients"));
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn handlers_run_and_fail_as_under_awslambdaric() {
    passes(&mut python("test_runtimes"));
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn triggers_fire_and_events_survive_crashes() {
    passes(&mut python("test_events"));
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn teams_share_a_full_cluster_and_stay_apart() {
    passes(&mut python("test_teams"));
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn maps_deliver_each_result_once_and_in_order() {
    passes(&mut python("test_map.Map"));
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn maps_agree_with_gnu_parallel_and_resume() {
    passes(&mut python("test_parallel"));
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn web_apps_work_in_chromium_at_their_own_origins() {
    passes(&mut python("test_web"));
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn opentofu_creates_updates_and_destroys_a_function() {
    passes(&mut python("test_opentofu"));
}

#[test]
#[ignore = "needs root and the tools of .ci/install.sh"]
fn rust_programs_map_their_own_functions() {
    // The lints hold the lock on the workspace's own target directory.
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("map-examples");
    let mut build = Command::new(env!("CARGO"));
    build.args([
        "build",
        "--offline",
        "--locked",
        "--quiet",
        "--package=allotment-map",
        "--examples",
        "--target-dir",
    ]);
    assert!(
        build
            .arg(&target)
            .current_dir(ROOT)
            .status()
            .unwrap()
            .success()
    );
    passes(python("test_map.Rust").env("MAP_EXAMPLES", target.join("debug/examples")));
}

#[test]
#[ignore = "needs user namespaces, SeaweedFS and the tools of .ci/install.sh"]
fn the_guide_prints_what_it_shows_and_converts_a_picture() {
    let (directory, tools) = (temp_dir(), tools());
    let home = directory.path();
    let mut copy = Command::new("cp");
    finish(
        copy.current_dir(ROOT)
            .args(["-r", "--parents", "examples", "docs/pictures"])
            .arg(home),
    )
    .ok();
    fs::create_dir(home.join("bin")).unwrap();
    for program in [
        "aws/bin/aws",
        "aws/bin/pip",
        "seaweedfs/bin/weed",
        "/usr/bin/python3",
    ]
    .map(|it| tools.join(it))
    {
        symlink(
            &program,
            home.join("bin").join(program.file_name().unwrap()),
        )
        .unwrap();
    }
    fs::create_dir(home.join(".pip")).unwrap();
    let offline = format!(
        "[global]\nno-index = true\nfind-links = {}/wheels\n",
        tools.display()
    );
    fs::write(home.join(".pip/pip.conf"), offline).unwrap();

    let page = fs::read_to_string(format!("{ROOT}/docs/functions.md")).unwrap();
    follow(&page, quoted_after(&page, "Run "), home);

    // A PNG has its width and height at 16, and its colour type at 25, where 0 is grayscale.
    let [before, after] =
        ["docs/pictures/cluster.png", "gray.png"].map(|it| fs::read(home.join(it)).unwrap());
    assert_eq!(before[16..24], after[16..24]);
    assert!(before[25] != 0 && after[25] == 0);
}
