//! The current resource usage of a container's processes.
//!
//! It is read from `/proc`, which works with and without cgroups. An exited process's usage counts
//! once its parent has waited for it.

use std::collections::BTreeSet;
use std::fs;

use nix::unistd::Pid;

use super::init::tree::descendants;

/// The unit of times in `/proc`, on every architecture that Linux still supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// The combined usage of a container's processes.
#[derive(Debug, Default)]
pub(crate) struct ProcessTreeUsage {
    pub(crate) cpu_seconds: f64,
    /// Resident memory. Shared pages are divided among the processes that share them.
    pub(crate) memory_kib: u64,
    pub(crate) processes: usize,
}

/// The usage of all descendants of a container's init. Blocks.
pub(crate) fn process_tree_usage(init: i32) -> ProcessTreeUsage {
    let mut usage = ProcessTreeUsage::default();
    for pid in descendants(Pid::from_raw(init), &BTreeSet::new()) {
        let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        let stat = read("stat");
        // The process name in parentheses may contain any character.
        let Some((_, fields)) = stat.rsplit_once(')') else {
            continue;
        };
        // utime, stime, cutime, cstime.
        let ticks = fields.split_ascii_whitespace().skip(11).take(4);
        let ticks: f64 = ticks.filter_map(|ticks| ticks.parse::<f64>().ok()).sum();
        usage.cpu_seconds += ticks / TICKS_PER_SECOND;
        let memory = parse_kib(&read("smaps_rollup"), "Pss:");
        let memory = memory.or_else(|| parse_kib(&read("status"), "VmRSS:"));
        usage.memory_kib += memory.unwrap_or(0);
        usage.processes += 1;
    }
    usage
}

fn parse_kib(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}
