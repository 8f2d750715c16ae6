//! Batch jobs and the `condor_*` commands against the recorded answers of a real HTCondor.

#[test]
#[ignore = "needs root, python3 and Java"]
fn jobs_behave_as_they_did_under_htcondor() {
    crate::common::require_root();
    let mut check = std::process::Command::new("python3");
    check.args([
        "-B",
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/htcondor/main.py"),
    ]);
    // Other tests share the machine.
    check.args(["check", env!("CARGO_BIN_EXE_allot"), "--timeout=180"]);
    let output = check.output().unwrap();
    let said = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&said)
    );
}
