//! Invalid definitions are rejected with their cause, and change nothing.

use serde_json::json;

use super::{ONE_CORE, PoolsTestCluster};
use crate::common::curl;

#[test]
#[ignore = "needs curl"]
fn invalid_pools_are_rejected_by_the_command_and_the_api() {
    let site = PoolsTestCluster::start();
    site.pools.add("taken", &[ONE_CORE, "--max=1"]);
    let before = site.pools.list("pool").unwrap();
    let rejects = |args: &[&str], part: &str| {
        let ended = site.allot(&[&["pool"], args].concat());
        assert!(
            ended.code != 0 && ended.stderr.contains(part),
            "{args:?}: {ended:?}"
        );
    };
    rejects(&["add", "new", ONE_CORE], "--max");
    rejects(&["add", "new", ONE_CORE, "--max=0"], "the maximum is 0");
    rejects(&["add", "new", ONE_CORE, "--max=4000"], "4001 machines");
    rejects(
        &["add", "new", "--resources=cpus:1", "--max=1"],
        "lack cpus or mem",
    );
    rejects(&["add", "../new", ONE_CORE, "--max=1"], "invalid pool name");
    rejects(&["add", "taken", ONE_CORE, "--max=2"], "--replace");
    rejects(&["rm", "new"], "not found");
    for (flag, part) in [
        ("--min=2", "the minimum is 2"),
        ("--idle=0s", "idle time"),
        ("--lifetime=1500ms", "whole seconds"),
        ("--attributes=allot.pool:other", "reserved"),
        ("--provider=cloud", "unknown provider"),
        ("--provider=../allot", "invalid provider name"),
        ("--option=colour", "KEY=VALUE"),
        ("--option=colour=red", "work-dir"),
        ("--option=work-dir=/does/not/exist", "/does/not/exist"),
        ("--agent-flag=--colour", "--colour"),
        (
            "--agent-flag=--resources=cpus:9",
            "the pool sets the agent flag",
        ),
    ] {
        rejects(&["add", "new", ONE_CORE, "--max=1", flag], part);
    }

    let url = |rest: &str| format!("http://127.0.0.1:{}/v1/pools/{rest}", site.port);
    let with = |key: &str, value| json!({"resources": "cpus:1;mem:64", "max": 1, key: value});
    let valid = with("min", json!(0)).to_string();
    for (path, body, status, part) in [
        ("new", "{".to_owned(), 400, "invalid pool definition"),
        ("new", with("idle", json!(5)).to_string(), 400, "idle_secs"),
        ("new", with("min", json!(-1)).to_string(), 400, "-1"),
        (
            "new",
            with("idle_secs", json!(u64::MAX)).to_string(),
            400,
            "idle time",
        ),
        (
            "new",
            with("attributes", json!("a".repeat(70_000))).to_string(),
            413,
            "",
        ),
        ("New", valid.clone(), 400, "invalid pool name"),
        ("new?force=true", valid.clone(), 400, "force"),
        ("taken", valid, 409, "already exists"),
    ] {
        let answer = curl(&["-XPUT", "--json", &body, &url(path)]);
        assert!(
            answer.0 == status && answer.1.contains(part),
            "{body:.80}: {answer:?}"
        );
    }
    assert_eq!(curl(&["-XDELETE", &url("taken?mode=soon")]).0, 400);
    assert_eq!(site.pools.list("pool").unwrap(), before);
}
