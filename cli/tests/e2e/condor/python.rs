//! The Python package. Its tests are in `frameworks/batch/python/tests`.

use std::path::Path;

use super::CondorTestPool;

/// Runs test modules on a new pool. They set their own deadlines, because the first installs Snakemake.
fn passes(modules: &[&str]) {
    let pool = CondorTestPool::start("cpus:4;mem:4096");
    let cli = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut run = pool.program(&cli.join("../frameworks/batch/python/tests/run.sh"));
    run.env("ALLOT_PROGRAM", env!("CARGO_BIN_EXE_allot"));
    run.arg(Path::new(env!("CARGO_TARGET_TMPDIR")).join("snakemake"));
    let output = run.args(modules).output().unwrap();
    let report = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{report}");
    assert!(report.ends_with("\nOK\n"), "a test was skipped: {report}");
}

#[test]
#[ignore = "needs python3 and a download"]
fn the_python_layer_answers_as_htcondors_bindings_do() {
    passes(&["test_scenario"]);
}

#[test]
#[ignore = "needs python3 and a download"]
fn snakemakes_htcondor_plugin_runs_a_workflow() {
    passes(&["test_snakemake"]);
}

#[test]
#[ignore = "needs python3 and a download"]
fn python_callers_keep_their_text_and_get_errors_for_bad_input() {
    passes(&["test_client", "test_enabling", "test_layer"]);
}
