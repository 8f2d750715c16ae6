//! CPU time of running processes, from `/proc`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;

/// The CPU time that a process has used so far.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ProcessCpuTimes {
    /// The user and system time of all its own threads.
    pub(crate) own: Duration,
    /// The time of the children that it has reaped, including their descendants.
    pub(crate) reaped: Duration,
}

impl ProcessCpuTimes {
    /// The time used since an earlier sample.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            own: self.own.saturating_sub(earlier.own),
            reaped: self.reaped.saturating_sub(earlier.reaped),
        }
    }
}

/// Samples a process.
///
/// # Errors
/// Fails if the process has exited.
pub(crate) fn times(pid: u32) -> anyhow::Result<ProcessCpuTimes> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("process {pid} has exited"))?;
    let after_name = stat.rsplit_once(')').context("a /proc stat line")?.1;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    // Linux reports ticks of 10 ms, regardless of its internal clock rate.
    let ticks = |i: usize| {
        let ticks = fields.get(i).and_then(|t| t.parse::<u64>().ok());
        Duration::from_millis(ticks.unwrap_or(0) * 10)
    };
    // utime, stime, cutime, cstime: fields 14 to 17 of the line.
    Ok(ProcessCpuTimes {
        own: ticks(11) + ticks(12),
        reaped: ticks(13) + ticks(14),
    })
}

/// Like [`times`], summed, with the process's own time to the nanosecond. In ticks, a thousand
/// nearly idle processes would add up to nothing.
pub(crate) fn precise(pid: u32) -> anyhow::Result<Duration> {
    let reaped = times(pid)?.reaped;
    let clock = clock_getcpuclockid(Pid::from_raw(i32::try_from(pid)?))?;
    Ok(Duration::from(clock.now()?) + reaped)
}

/// How often each live thread of a process has gone to sleep, by the thread's directory.
pub(crate) fn wakeups(pid: u32) -> impl Iterator<Item = (PathBuf, u64)> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    threads
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|thread| {
            let status = std::fs::read_to_string(thread.path().join("status")).ok()?;
            let count = status
                .lines()
                .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
            Some((thread.path(), count.trim().parse().ok()?))
        })
}

/// The live children of a process.
pub(crate) fn children(pid: u32) -> Vec<u32> {
    let tasks = std::fs::read_dir(PathBuf::from(format!("/proc/{pid}/task")));
    let mut found = Vec::new();
    for task in tasks.into_iter().flatten().flatten() {
        let children = std::fs::read_to_string(task.path().join("children")).unwrap_or_default();
        found.extend(
            children
                .split_whitespace()
                .filter_map(|pid| pid.parse::<u32>().ok()),
        );
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_live_child_is_found_and_its_time_read() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        assert!(children(std::process::id()).contains(&child.id()));
        // The kernel adds a running process's time only at a tick, or when it sleeps.
        crate::app::poll("its time", || Ok(precise(child.id())? > Duration::ZERO)).unwrap();
        assert_eq!(wakeups(child.id()).count(), 1);
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
