//! Other projects' unmodified Mesos clients. The tests are in `cli/tests/mesos`, and start their own
//! clusters.

use std::path::Path;
use std::process::Command;

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mesos");

/// The Python tests set their own deadlines, because the first one installs the clients.
#[track_caller]
pub(crate) fn passes(command: &mut Command) {
    let output = command.output().unwrap();
    let [logs, report] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{logs}{report}");
    assert!(
        report.ends_with("\nOK\n") && !report.contains("\nRan 0 tests"),
        "a test was skipped: {report}"
    );
}

/// Runs a module or class with the clients installed.
#[track_caller]
fn passes_with_clients(test: &str) {
    let mut run = Command::new(Path::new(TESTS).join("run.sh"));
    run.arg(env!("CARGO_BIN_EXE_allot"));
    run.arg(Path::new(env!("CARGO_TARGET_TMPDIR")).join("mesos-clients"));
    passes(run.arg(test));
}

#[test]
#[ignore = "needs python3-http-parser and a download"]
fn pymesos_finishes_500_tasks_once_although_the_leader_is_killed() {
    passes_with_clients("test_scheduler.Failover");
}

#[test]
#[ignore = "needs python3-http-parser and a download"]
fn pymesos_sends_messages_suppresses_revives_and_reconciles() {
    passes_with_clients("test_scheduler.Calls");
}

#[test]
#[ignore = "needs python3-http-parser and a download"]
fn pymesos_operates_a_master_and_follows_its_events() {
    passes_with_clients("test_operator.Master");
}

#[test]
#[ignore = "needs python3-http-parser and a download"]
fn pymesos_operates_an_agent() {
    passes_with_clients("test_operator.Agent");
}

#[test]
#[ignore = "needs root, python3-http-parser and a download"]
fn pymesos_runs_as_a_team_member_and_teams_stay_apart() {
    crate::common::require_root();
    passes_with_clients("test_teams.Teams");
}

#[test]
#[ignore = "needs root, python3-http-parser and a download"]
fn plaintext_passwords_are_accepted_from_the_named_networks_only() {
    crate::common::require_root();
    passes_with_clients("test_teams.Plaintext");
}

#[test]
#[ignore = "needs npm, python3-http-parser and a download"]
fn the_node_client_runs_commands_and_an_executor() {
    passes_with_clients("test_node");
}

#[test]
#[ignore = "needs python3"]
fn the_python_example_runs_its_commands() {
    let mut run = Command::new("python3");
    run.args(["-B", "-m", "unittest", "test_example"]);
    run.env("ALLOT_PROGRAM", env!("CARGO_BIN_EXE_allot"));
    passes(run.env("PYTHONPATH", TESTS));
}
