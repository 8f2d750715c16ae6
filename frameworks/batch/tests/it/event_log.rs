//! Checks that HTCondor's own reader parses the event log of `scenarios.rs`.
//!
//! The reader comes with the Python package `htcondor`, which is installed once into a virtual
//! environment under `target/`. That requires python3 with its venv module (`test.sh --full`
//! installs both) and access to the package index, and the test fails without them.
//! `ALLOT_HTCONDOR_PYTHON` names an interpreter that already has the package.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use allotment_batch::internal::core::event_log::{JobLogEvent, write};
use allotment_batch::internal::core::job::{JobKey, RunExit};
use allotment_types::Timestamp;

const READER: &str = "htcondor==24.0.24";

/// A Python interpreter that has the reader. Its environment is created if it is missing.
fn python() -> PathBuf {
    if let Some(given) = std::env::var_os("ALLOT_HTCONDOR_PYTHON") {
        return given.into();
    }
    let venv = Path::new(env!("CARGO_TARGET_TMPDIR")).join("htcondor-reader");
    let python = venv.join("bin/python");
    let has = Command::new(&python)
        .args(["-c", "import htcondor"])
        .env("CONDOR_CONFIG", "/dev/null")
        .output();
    if !has.is_ok_and(|output| output.status.success()) {
        // Remove the remains of an interrupted installation.
        let _none = std::fs::remove_dir_all(&venv);
        let made = Command::new("python3")
            .args(["-m", "venv"])
            .arg(&venv)
            .output();
        succeeded(
            "python3 -m venv (bash test.sh --full installs python3-venv)",
            made,
        );
        let pip = ["-m", "pip", "install", "--quiet", READER];
        let got = Command::new(&python).args(pip).output();
        succeeded(&format!("pip install {READER}"), got);
    }
    python
}

#[track_caller]
fn succeeded(what: &str, ended: std::io::Result<Output>) {
    let output = ended.unwrap_or_else(|error| panic!("{what} failed: {error}"));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{what} failed: {said}");
}

#[test]
#[ignore = "needs python3 and a download"]
fn htcondors_reader_parses_the_event_log() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let golden = std::fs::read_to_string(here.join("tests/event_log/golden.log")).unwrap();
    assert_eq!(golden.matches("\n...\n").count(), 14);
    let (node, exit, mut text) = (2, RunExit::default(), String::new());
    for event in [
        JobLogEvent::Submitted {
            host: "here",
            node: Some("a"),
        },
        JobLogEvent::NodeExecuting {
            node,
            url: "http://10.0.0.1:5051",
        },
        JobLogEvent::NodeTerminated { node, exit },
        JobLogEvent::Checkpointed,
    ] {
        write(
            &mut text,
            Timestamp::from_secs(1_000_000_000),
            &jiff::tz::TimeZone::UTC,
            JobKey {
                cluster: 1,
                proc: 0,
            },
            event,
        );
    }
    let rarer = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&rarer, text).unwrap();
    let checked = Command::new(python())
        .args(["-W", "ignore", "check.py"])
        .arg(rarer.path())
        .current_dir(here.join("tests/event_log"))
        .env("CONDOR_CONFIG", "/dev/null")
        .output();
    succeeded("check.py", checked);
}
