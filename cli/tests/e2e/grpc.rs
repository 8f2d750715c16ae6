//! The `.proto` files beside the real servers. The cases are in `cli/tests/grpc`.

use std::path::Path;
use std::process::Command;

use crate::common::{ComponentProcess, finish, temp_dir, text};

/// Starts a cluster, and runs a file once for each pattern, which must select `n_tests` tests.
fn run_cases(file: &str, patterns: &[&str], n_tests: usize) {
    let data = temp_dir();
    let arguments = ["local", "--port=0", "--data", text(data.path())];
    let mut cluster = ComponentProcess::start(&arguments);
    let servers = ["master", "agent", "batch"].map(|it| (it.to_owned(), cluster.ready(it).into()));
    let servers = serde_json::Value::Object(servers.into_iter().collect());

    let python = allotment_benches::sites::cached("grpc").unwrap();
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/grpc");
    for pattern in patterns {
        let mut cases = Command::new(python.join("bin/python"));
        cases.arg("-B").arg(directory.join(file));
        cases.args(["-k", pattern]);
        cases.env("ALLOT_TEST_BINARY", env!("CARGO_BIN_EXE_allot"));
        cases.env("ALLOT_TEST_DATA", data.path());
        let ended = finish(cases.env("ALLOT_TEST_SERVERS", servers.to_string()));
        let count = format!("Ran {n_tests} test");
        assert!(ended.stderr.contains(&count), "{ended:?}");
        ended.ok();
    }
    assert_eq!(cluster.terminate(), 0);
}

#[test]
#[ignore = "needs grpcio"]
fn the_proto_files_describe_every_method_and_generate_a_working_client() {
    // Each run has a deadline, which a slow machine would miss with all of them in one.
    for (pattern, n_tests) in [
        (".GeneratedClient.", 2),
        (".JobOptions.test_a_", 6),
        (".JobOptions.test_an_", 2),
        ("*.JobOptions.test_[!a]*", 4),
        (".Routes.", 3),
    ] {
        run_cases("test_protocols.py", &[pattern], n_tests);
    }
}

#[test]
#[ignore = "needs grpcio"]
fn no_file_of_a_spooled_job_is_lost_without_a_message() {
    let patterns = [
        ".Ledger.test_no_edit",
        ".Ledger.test_early_edit",
        ".Ledger.test_late_edit",
        ".CondorLedger.test_no_edit",
        ".CondorLedger.test_early_edit",
        ".CondorLedger.test_late_edit",
    ];
    run_cases("test_spool.py", &patterns, 1);
}

#[test]
#[ignore = "needs grpcio"]
fn a_spooled_job_warns_of_files_that_are_missing_or_stale() {
    let patterns = [
        "a_fetch_says",
        "a_fetch_removes",
        "a_fetch_that",
        "a_name",
        "a_rerun",
        "the_log",
        "a_constraint",
        "an_upload",
        "overlapping",
        "an_input",
        "an_edited_stream",
        "missing_output",
        "condor_rm_finds",
    ];
    run_cases("test_spool.py", &patterns, 1);
}
