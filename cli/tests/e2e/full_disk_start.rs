//! Components on a full disk: they report it, and lose nothing once there is free space again.
//!
//! Requires root, to mount a small disk.

use std::io::Write as _;
use std::path::Path;

use allotment_framework_sdk::{Store, StoreOp};
use serde_json::json;

use crate::common::{
    ComponentProcess, allot, command, eventually, finish, free_port, require_root, temp_dir, text,
};
use crate::framework::{BlockingTestFramework, endless};
use crate::full_disk::SmallTestDisk;

/// Fills all remaining space.
pub(crate) fn fill(directory: &Path) {
    let mut filler = std::fs::File::create(directory.join("filler")).unwrap();
    while filler.write_all(&[0; 4096]).is_ok() {}
    while filler.write_all(&[0]).is_ok() {}
}

pub(crate) fn free(directory: &Path) {
    std::fs::remove_file(directory.join("filler")).unwrap();
}

/// The error with which a component exits when it rejects its disk.
fn refusal(arguments: &[&str]) -> String {
    let ended = finish(&mut command(arguments));
    assert_eq!(ended.code, 1, "{}{}", ended.stdout, ended.stderr);
    ended.stderr
}

#[test]
#[ignore = "needs root"]
fn an_agent_rejects_a_full_disk_and_later_recovers_its_tasks() {
    require_root();
    let directory = temp_dir();
    let work = directory.path().join("work");
    std::fs::create_dir(&work).unwrap();
    let _disk = SmallTestDisk::mount(&work);
    let data = directory.path().join("master");
    let mut master = ComponentProcess::start(&["master", "--port=0", "--data", text(&data)]);
    let url = master.ready("master");
    let arguments = [
        "agent",
        "--port=0",
        "--master",
        &url,
        "--work-dir",
        text(&work),
        "--resources=cpus:1;mem:256",
    ];
    let mut agent = ComponentProcess::start(&arguments);
    agent.ready("agent");
    let mut framework = BlockingTestFramework::subscribe(&url, "web");
    let offer = framework.offer();
    let task = endless("lasting", "cpus:0.1;mem:32");
    framework.accept(&offer, vec![task], std::time::Duration::from_secs(60));
    framework.update(
        "lasting",
        allotment_framework_sdk::api::TaskState::TaskRunning,
    );

    agent.kill_9();
    fill(&work);
    for _ in 0..2 {
        let said = refusal(&arguments);
        assert!(said.contains("is full; free space on it"), "{said}");
    }
    free(&work);
    let mut agent = ComponentProcess::start(&arguments);
    agent.ready("agent");
    eventually("the agent is back with its task", || {
        let listed = allot(&["task", "list", "--output=json", "--master", &url]).json();
        let nodes = allot(&["node", "list", "--output=json", "--master", &url]).json();
        let back = nodes[0]["state"] == json!("registered") && nodes[1].is_null();
        (back && listed[0]["state"] == json!("TASK_RUNNING")).then_some(())
    });
    let log = agent.stderr();
    assert!(!log.contains("corrupt"), "{log}");
    agent.signal("USR1");
    assert_eq!(agent.wait(), 0);
}

#[test]
#[ignore = "needs root"]
fn a_master_on_a_full_disk_exits_with_an_error_and_keeps_acknowledged_writes() {
    require_root();
    let directory = temp_dir();
    let data = directory.path().join("data");
    std::fs::create_dir(&data).unwrap();
    let _disk = SmallTestDisk::mount(&data);
    fill(&data);
    let port = format!("--port={}", free_port());
    let arguments = ["master", &port, "--data", text(&data)];
    let said = refusal(&arguments);
    assert!(said.contains("free up disk space"), "{said}");
    free(&data);

    let mut master = ComponentProcess::start(&arguments);
    let url = master.ready("master");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let store = Store::new(&[url], "test").unwrap();
    let put = |key: &str, len: usize| {
        let op = StoreOp::put(key, vec![7; len]);
        runtime.block_on(store.commit(&[op]))
    };
    put("kept", 10).unwrap();
    fill(&data);
    // A little room may be left in what the log has reserved.
    let mut n_kept = 0;
    while put(&format!("key-{n_kept}"), 8192).is_ok() {
        n_kept += 1;
        assert!(n_kept < 1000, "a full disk must be met");
    }
    assert_eq!(master.wait(), 1);
    let said = master.stderr();
    assert!(said.contains("no acknowledged write is lost"), "{said}");
    assert!(said.contains("No space left on device"), "{said}");

    free(&data);
    let mut master = ComponentProcess::start(&arguments);
    master.ready("master");
    let entries = runtime.block_on(store.list("")).unwrap();
    let len = |key: &str| {
        let mut all = entries.iter();
        all.find(|entry| entry.key == key)
            .map(|entry| entry.value.len())
    };
    assert_eq!(len("kept"), Some(10));
    for n in 0..n_kept {
        assert_eq!(len(&format!("key-{n}")), Some(8192));
    }
}
