//! The `.proto` files beside the real servers. The cases are in `cli/tests/grpc`.

use std::path::Path;
use std::process::Command;

use crate::common::{ComponentProcess, finish, temp_dir, text};

/// Runs the `n_tests` tests that `selection` names in a file, against a new cluster.
fn run_cases(file: &str, selection: &[&str], n_tests: usize) {
    let data = temp_dir();
    let arguments = ["local", "--port=0", "--data", text(data.path())];
    let mut cluster = ComponentProcess::start(&arguments);
    let servers = ["master", "agent", "batch"].map(|it| (it.to_owned(), cluster.ready(it).into()));
    let servers = serde_json::Value::Object(servers.into_iter().collect());

    let python = allotment_benches::sites::cached("grpc").unwrap();
    let mut cases = Command::new(python.join("bin/python"));
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/grpc");
    cases.arg("-B").arg(directory.join(file)).args(selection);
    cases.env("ALLOT_TEST_BINARY", env!("CARGO_BIN_EXE_allot"));
    let ended = finish(cases.env("ALLOT_TEST_SERVERS", servers.to_string()));
    assert!(
        ended.stderr.contains(&format!("Ran {n_tests} test")),
        "{ended:?}"
    );
    ended.ok();
    assert_eq!(cluster.terminate(), 0);
}

#[test]
#[ignore = "needs grpcio"]
fn the_proto_files_describe_every_method_and_generate_a_working_client() {
    run_cases("test_protocols.py", &[], 16);
}

#[test]
#[ignore = "needs grpcio"]
fn no_file_of_a_spooled_job_is_lost_without_a_message() {
    run_cases("test_spool.py", &["Ledger.test_fetch"], 1);
    run_cases("test_spool.py", &["Ledger.test_transfer_data"], 1);
}

#[test]
#[ignore = "needs grpcio"]
fn a_spooled_job_warns_of_files_that_are_missing_or_stale() {
    run_cases("test_spool.py", &["Warnings"], 4);
}
