//! Process trees without their own PID namespace: found through `/proc` and signalled as a whole.

use std::collections::BTreeSet;
use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Every descendant of `root`, excluding `root` itself, the `spared` processes and their
/// descendants.
pub(crate) fn descendants(root: Pid, spared: &BTreeSet<i32>) -> BTreeSet<i32> {
    let mut found = BTreeSet::new();
    let mut to_visit = vec![root.as_raw()];
    while let Some(parent) = to_visit.pop() {
        for child in children(parent) {
            if !spared.contains(&child) && found.insert(child) {
                to_visit.push(child);
            }
        }
    }
    found
}

/// The children of one process, of all of its threads.
pub(crate) fn children(parent: i32) -> Vec<i32> {
    let Ok(threads) = fs::read_dir(format!("/proc/{parent}/task")) else {
        return Vec::new();
    };
    let mut pids = Vec::new();
    for thread in threads.flatten() {
        match fs::read_to_string(thread.path().join("children")) {
            Ok(list) => pids.extend(
                list.split_ascii_whitespace()
                    .filter_map(|pid| pid.parse::<i32>().ok()),
            ),
            // The thread has exited, or this kernel was built without that file.
            Err(_) => pids.extend(children_by_scan(parent)),
        }
    }
    pids
}

/// Finds the children of a process by scanning all processes.
fn children_by_scan(parent: i32) -> Vec<i32> {
    let parent_of = |pid: i32| -> Option<i32> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The name in parentheses may contain any character. The state and the parent follow the
        // last parenthesis.
        let (_, rest) = stat.rsplit_once(')')?;
        rest.split_ascii_whitespace().nth(1)?.parse().ok()
    };
    process_ids()
        .filter(|pid| parent_of(*pid) == Some(parent))
        .collect()
}

pub(crate) fn process_ids() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|it| it.file_name().to_str()?.parse().ok())
}

/// Sends `signal` to every descendant of `root` but the `spared`.
pub(crate) fn signal_tree(root: Pid, signal: Signal, spared: &BTreeSet<i32>) {
    for pid in descendants(root, spared) {
        let _ = kill(Pid::from_raw(pid), signal);
    }
}

/// Kills every descendant of `root` except the `spared`. Processes forked in the meantime have
/// `root` as their nearest subreaper and are found by the next call.
pub(crate) fn kill_tree(root: Pid, spared: &BTreeSet<i32>) {
    // Stop them first, so that no process can fork between being listed and being killed.
    let mut stopped = BTreeSet::new();
    for _ in 0..100 {
        let alive = descendants(root, spared);
        let fresh: Vec<i32> = alive.difference(&stopped).copied().collect();
        if fresh.is_empty() {
            break;
        }
        for pid in fresh {
            let _ = kill(Pid::from_raw(pid), Signal::SIGSTOP);
            stopped.insert(pid);
        }
    }
    signal_tree(root, Signal::SIGKILL, spared);
}
