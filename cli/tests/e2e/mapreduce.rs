//! The task runner, through the MapReduce example of the framework tutorial.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use allotment_benches::hosts;

use crate::common::{E2eCluster, FinishedCommand, finish, require_root, text};

#[path = "../../../examples/frameworks/mapreduce.rs"]
#[expect(
    dead_code,
    reason = "`main` reads the arguments of the example's own binary"
)]
mod example;

const ALLOT: &str = env!("CARGO_BIN_EXE_allot");
const PROGRAM: [&str; 4] = ["mapreduce::program", "--exact", "--nocapture", "--quiet"];

/// The example's processes are this test binary, started with this test alone. Started without
/// their arguments, it checks that a wrong address is rejected.
#[test]
fn program() {
    if let Ok(arguments) = std::env::var("MAPREDUCE") {
        let arguments: Vec<String> = arguments.split(' ').map(str::to_owned).collect();
        return example::run(&arguments[0], &arguments[1..]).unwrap();
    }
    let error = example::run("ftp://master", &[]).unwrap_err();
    assert!(error.to_string().contains("ftp://master"), "{error}");
}

fn parts(count: usize) -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/text");
    let part = |n| directory.join(format!("part-{n:02}.txt"));
    (0..count).map(part).collect()
}

fn expected(parts: &[PathBuf]) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for part in parts {
        let text = std::fs::read_to_string(part).unwrap().to_ascii_lowercase();
        let words = text.split(|c: char| !c.is_ascii_alphabetic());
        for word in words.filter(|word| !word.is_empty()) {
            *counts.entry(word.to_owned()).or_default() += 1;
        }
    }
    counts
}

/// The lines `COUNT WORD` among those of the test binary.
fn printed(output: &str) -> BTreeMap<String, u64> {
    let pairs = output.lines().filter_map(|line| line.split_once(' '));
    let counts = pairs.filter_map(|(count, word)| Some((word.to_owned(), count.parse().ok()?)));
    counts.collect()
}

fn run(cluster: &E2eCluster, inputs: &str) -> FinishedCommand {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(PROGRAM);
    finish(command.env("MAPREDUCE", format!("{} {inputs}", cluster.url)))
}

#[test]
fn words_are_counted_and_a_failed_run_leaves_nothing_behind() {
    let cluster = E2eCluster::start(&["cpus:2;mem:1024"]);
    let failed = run(&cluster, "nowhere=/missing.txt");
    assert_ne!(failed.code, 0);
    let said = failed.stderr;
    assert!(
        said.contains("task map-0 failed after 4 attempts") && said.contains("/missing.txt"),
        "{said}"
    );

    let parts = parts(5);
    let inputs: Vec<&str> = parts.iter().map(|part| text(part)).collect();
    let output = run(&cluster, &inputs.join(" ")).ok();
    assert_eq!(printed(&output), expected(&parts));
    let keys = cluster.allot(&["store", "list", "mapreduce"]).ok();
    assert!(
        keys.contains("current-run") && !keys.contains("run-"),
        "{keys}"
    );
    assert!(
        !cluster
            .allot(&["framework", "list"])
            .ok()
            .contains("mapreduce")
    );
}

#[test]
#[ignore = "needs root, nftables, a registry and a name server"]
fn a_standby_on_another_host_finishes_the_run_of_a_host_that_reboots() -> anyhow::Result<()> {
    require_root();
    let mut cluster = hosts::ThreeHostCluster::boot(Path::new(ALLOT), &[])?;
    cluster.start_masters(1)?;
    for name in hosts::NAMES {
        cluster.start_agent(name, "")?;
    }
    let parts = parts(4);
    for (number, part) in parts.iter().enumerate() {
        std::fs::copy(part, cluster.path(&format!("{number}.txt")))?;
    }
    // The limit admits the map tasks, and no reduce task.
    cluster
        .outside
        .ok("allot role quota set mapreduce --limit mem=200")?;
    let program = format!("{} {}", text(&std::env::current_exe()?), PROGRAM.join(" "));
    for name in ["two", "three", "one"] {
        let script = format!(
            "token=$(allot token add program mapreduce)
             export ALLOT_CREDENTIALS=$HOME/mapreduce.pem
             allot login \"$token\"
             MAPREDUCE=\"one:5050 two=$PWD/0.txt three=$PWD/1.txt 2.txt 3.txt\" \
             setsid -f {program} > {name}.out 2>&1"
        );
        cluster.host(name).ok(&script)?;
        cluster.outside.until(&match name {
            "two" => "allot why mapreduce/reduce-3 | grep limit".to_owned(),
            _ => format!("grep 'stands by' {name}.out"),
        })?;
    }
    for (key, host) in [("map-0", "two"), ("map-1", "three")] {
        let why = cluster.outside.ok(&format!("allot why mapreduce/{key}"))?;
        let expected = format!("succeeded after 1 attempt, the last on {host}");
        assert!(why.contains(&expected), "{why}");
    }

    cluster.reboot_host("two")?;
    cluster.wait_for_agent("two")?;
    cluster
        .outside
        .until("allot why mapreduce/reduce-3 | grep limit")?;
    let list = "allot task list --all -o json | grep -c '\"name\": \"map-1\"'";
    assert_eq!(
        cluster.outside.ok(list)?.trim(),
        "1",
        "it has not run again"
    );
    cluster
        .outside
        .ok("allot role quota set mapreduce --limit mem=4096")?;
    let ended =
        "grep -q 'result: ok' one.out; grep -q 'result: ok' three.out; cat one.out three.out";
    let output = cluster.outside.until(ended)?;
    assert_eq!(printed(&output), expected(&parts));
    assert_eq!(output.matches("the other process has printed").count(), 1);
    Ok(())
}
