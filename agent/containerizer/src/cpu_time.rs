//! The CPU time and run state of a container, from `/proc`.
//!
//! Unlike `usage`, this reads no memory maps. That would stall the measured processes too much to
//! repeat every second.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::unistd::Pid;

use super::sys::tree::descendants;
use crate::spec::{CpuSample, CpuTarget};

/// The unit of times in `/proc`.
const TICK_MILLIS: u64 = 10;

/// Measures a container, or returns `None` if it has exited. Blocks.
pub fn sample_cpu(target: CpuTarget) -> Option<CpuSample> {
    // The init reaps orphans, so their times end up in its own.
    let reaped = ticks(target.init)?;
    let processes = descendants(Pid::from_raw(target.init), &BTreeSet::new());
    let live: u64 = processes.iter().copied().filter_map(ticks).sum();
    Some(CpuSample {
        cpu_time: Duration::from_millis((reaped + live) * TICK_MILLIS),
        runnable: target.revocable && processes.into_iter().any(is_runnable),
        target,
    })
}

/// The sum of `utime`, `stime`, `cutime` and `cstime`.
fn ticks(pid: i32) -> Option<u64> {
    let fields = stat_fields(Path::new(&format!("/proc/{pid}")))?;
    let times = fields.split_ascii_whitespace().skip(11).take(4);
    times.map(|ticks| ticks.parse::<u64>().ok()).sum()
}

fn is_runnable(pid: i32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    threads
        .filter_map(|thread| stat_fields(&thread.path()))
        .any(|fields| fields.starts_with('R'))
}

/// The fields of `stat` after the process name, which may contain any bytes.
fn stat_fields(directory: &Path) -> Option<String> {
    let stat = fs::read(directory.join("stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    Some(stat.rsplit_once(") ")?.1.to_owned())
}
