//! Failures are explained by `allot logs`, `allot why` and a wait.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::batch::BatchTestCluster;
use crate::common::{self, ComponentProcess, FinishedCommand, finish};

const RUN: &str = "job run --cpus 0.5 --mem 16";

fn command(cluster: &BatchTestCluster, line: &str) -> Command {
    let mut command = common::command(&["--master", &cluster.master, "--batch", &cluster.batch]);
    fs::create_dir_all(cluster.path("user")).unwrap();
    command
        .args(shlex::split(line).unwrap())
        .current_dir(cluster.path("user"));
    command
}

fn allot(cluster: &BatchTestCluster, line: &str) -> FinishedCommand {
    finish(&mut command(cluster, line))
}

/// The jobs for each exit code, signal and name of an error.
type Ledger = BTreeMap<(Option<u64>, Option<u64>, String), Vec<String>>;

/// The script of an array of 24 jobs, and their failures.
fn generate(seed: u64) -> (String, Ledger) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (code, signal) = (rng.u64(2..100), [9, 15][rng.usize(..2)]);
    let (mut script, mut ledger) = ("case %a in\n".to_owned(), Ledger::new());
    for index in 1..=24 {
        let (end, code, signal) = match rng.u8(..4) {
            0 => ("exit 0".to_owned(), Some(0), None),
            1 => ("exit 1".to_owned(), Some(1), None),
            2 => (format!("exit {code}"), Some(code), None),
            _ => (format!("kill -{signal} $$"), None, Some(signal)),
        };
        let error = ["", "KeyError", "ValueError"][rng.usize(..3)];
        let traceback = format!(
            r#"seq {}; printf "input {}\nTraceback:\n  File $MESOS_SANDBOX/t.py, line {}\n{error}: \033[2J\007{}""#,
            rng.u32(..30_000),
            rng.alphabetic(),
            rng.u8(..),
            rng.f64() - 0.5
        );
        let prints = if error.is_empty() { ":" } else { &traceback };
        script += &format!("{index}) ({prints}) >&2; {end};;\n");
        if code != Some(0) {
            let jobs = ledger.entry((code, signal, error.to_owned())).or_default();
            jobs.push(format!("{seed}.{index}"));
        }
    }
    (script + "esac", ledger)
}

fn reported(result: &Value) -> Ledger {
    let causes = result["failures"]["causes"].as_array().expect("causes");
    Ledger::from_iter(causes.iter().map(|it| {
        let last = it["stderr"].as_array().expect("stderr").last();
        let last = last.and_then(Value::as_str).unwrap_or_default();
        let error = last.split(':').next().unwrap().to_owned();
        let key = (it["exit_code"].as_u64(), it["exit_signal"].as_u64(), error);
        (key, serde_json::from_value(it["jobs"].clone()).unwrap())
    }))
}

#[test]
fn generated_arrays_are_grouped_as_in_the_ledger() {
    let cluster = BatchTestCluster::start();
    for (seed, files) in [
        (1, ""),
        (2, "--stderr e%a"),
        (3, "--stdout o%a --stderr o%a"),
    ] {
        let (script, ledger) = generate(seed);
        let run = format!("-o json {RUN} {files} --array 1-24 --wait -- sh -c '{script}'");
        let waited = allot(&cluster, &run);
        assert_eq!(waited.code, 1, "{waited:?}");
        assert_eq!(
            reported(&serde_json::from_str(&waited.stdout).unwrap()),
            ledger
        );
        let why = allot(&cluster, &format!("-o json why {seed}")).json();
        assert_eq!(reported(&why), ledger);
        assert_eq!(why["failures"]["sampled"], false);
        for ((.., error), jobs) in &ledger {
            let why = allot(&cluster, &format!("why {}", jobs[0])).ok();
            for text in [&why, &waited.stderr] {
                assert!(
                    text.contains(error) && !text.contains(['\x1b', '\x07']),
                    "{text:?}"
                );
            }
        }
    }
}

#[test]
fn logs_have_both_streams_and_a_dead_agent_leaves_the_exit_code() {
    let mut cluster = BatchTestCluster::start();
    let script = "--wait -- sh -c 'echo out; echo err >&2; exit 3'";
    allot(&cluster, &format!("{RUN} --array 7 {script}"));
    allot(
        &cluster,
        &format!("{RUN} --stdout both --stderr both {script}"),
    );
    let job = allot(&cluster, "job show 1.7 -o json").json();
    let task = format!("task logs {}", job["task_id"]);
    let streams = |line: &str| {
        let printed = allot(&cluster, line);
        [printed.stdout, printed.stderr]
    };
    for logs in ["logs 1", "logs 1 -n 1", "job logs 1.7 -f", &task] {
        assert_eq!(streams(logs), ["out\n", "err\n"], "{logs}");
        assert_eq!(streams(&format!("{logs} --stdout")), ["out\n", ""]);
        assert_eq!(streams(&format!("{logs} --stderr")), ["err\n", ""]);
        let name = |text: String| serde_json::from_str::<Value>(&text).unwrap()["stream"].take();
        assert_eq!(
            streams(&format!("{logs} -o json")).map(name),
            ["stdout", "stderr"]
        );
    }
    assert_eq!(streams("logs 2"), ["out\nerr\n", ""]);
    assert_eq!(allot(&cluster, "why 99").code, 3);

    cluster.agent.take().unwrap().kill_9();
    let why = allot(&cluster, "why 1").ok();
    assert!(
        why.contains("code 3") && why.contains("stderr was not read"),
        "{why}"
    );
}

#[test]
fn a_run_fails_when_only_held_jobs_remain() {
    let cluster = BatchTestCluster::start();
    for flag in ["--wait", "--follow"] {
        let waited = allot(
            &cluster,
            &format!("-o json {RUN} --count 2 {flag} -- /no/program"),
        );
        assert!(
            waited.code == 1 && waited.stderr.contains("/no/program"),
            "{waited:?}"
        );
        let result: Value = serde_json::from_str(&waited.stdout).unwrap();
        let cause = &result["failures"]["causes"][0];
        assert_eq!(
            json!([result["held"], cause["count"], cause["state"]]),
            json!([2, 2, "held"])
        );
    }
}

#[test]
fn a_followed_run_streams_each_job_once() {
    let cluster = BatchTestCluster::start();
    let go = cluster.path("go");
    let script = format!("echo out %a; echo err %a >&2; until test -e {go}; do sleep 0.1; done");
    let line = format!("{RUN} --array 1-3 --follow -- sh -c '{script}'");
    let mut run = ComponentProcess::start_command(command(&cluster, &line));
    run.line("out 1");
    fs::write(go, "").unwrap();
    assert_eq!([run.line("out"), run.line("out")], ["out 2", "out 3"]);
    assert_eq!(run.wait(), 0);
    assert_eq!(run.stderr(), "err 1\nerr 2\nerr 3\n");
}
