//! The current resource usage of a container's processes.
//!
//! It is read from `/proc`, which works with and without cgroups. An exited process's usage counts
//! once its parent has waited for it.

use std::collections::BTreeSet;
use std::fs;

use nix::sys::time::TimeSpec;
use nix::time::ClockId;
use nix::unistd::Pid;

use super::sys::tree::descendants;

/// The unit of times in `/proc`, on every architecture that Linux still supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// How often a sample of a sleeping container is repeated: for five minutes or more. Its memory
/// changes only if the kernel reclaims pages, or other processes start or stop sharing them.
const REPEATS_MAX: u32 = 60;

/// The combined usage of a container's processes.
#[derive(Debug, Default)]
pub struct ProcessTreeUsage {
    pub cpu_seconds: f64,
    /// Resident memory. Shared pages are divided among the processes that share them.
    pub memory_kib: u64,
    pub processes: usize,
}

/// Samples one container repeatedly, and reads `/proc` only if one of its processes has run.
///
/// A sleeping process neither forks nor allocates, and its CPU clock is a hundred times cheaper to
/// read than its memory.
#[derive(Debug)]
pub struct UsageSampler {
    /// The init and its descendants, each with its CPU time before `usage` was read.
    clocks: Vec<(i32, Option<TimeSpec>)>,
    usage: ProcessTreeUsage,
    n_repeats: u32,
}

impl UsageSampler {
    /// Takes the first sample. Blocks.
    pub fn new(init: i32) -> Self {
        let processes = descendants(Pid::from_raw(init), &BTreeSet::new());
        let all = std::iter::once(init).chain(processes.iter().copied());
        let mut clocks: Vec<_> = all.map(|pid| (pid, cpu_clock(pid))).collect();
        // A fork before its parent's clock was read would stay unnoticed.
        if descendants(Pid::from_raw(init), &BTreeSet::new()) != processes {
            clocks.clear();
        }
        Self {
            clocks,
            usage: total_usage(processes),
            n_repeats: 0,
        }
    }

    /// Takes another sample. Blocks.
    pub fn update(&mut self, init: i32) {
        let is_asleep =
            |(pid, time): &(i32, Option<TimeSpec>)| time.is_some() && cpu_clock(*pid) == *time;
        if self.n_repeats < REPEATS_MAX
            && !self.clocks.is_empty()
            && self.clocks.iter().all(is_asleep)
        {
            self.n_repeats += 1;
        } else {
            *self = Self::new(init);
        }
    }

    pub const fn usage(&self) -> &ProcessTreeUsage {
        &self.usage
    }
}

/// The CPU time of all threads of a process, in nanoseconds.
fn cpu_clock(pid: i32) -> Option<TimeSpec> {
    ClockId::pid_cpu_clock_id(Pid::from_raw(pid))
        .ok()?
        .now()
        .ok()
}

/// The usage of all descendants of a container's init. Blocks.
pub fn process_tree_usage(init: i32) -> ProcessTreeUsage {
    total_usage(descendants(Pid::from_raw(init), &BTreeSet::new()))
}

/// The usage of the whole machine since its boot. Blocks.
pub fn host_usage() -> ProcessTreeUsage {
    let read = |file| fs::read_to_string(file).unwrap_or_default();
    let (stat, memory) = (read("/proc/stat"), read("/proc/meminfo"));
    // user, nice, system, idle, iowait, irq, softirq.
    let times = stat.split_ascii_whitespace().skip(1).take(7).enumerate();
    let busy = times.filter(|(index, _)| !matches!(index, 3 | 4));
    let ticks: f64 = busy
        .filter_map(|(_, ticks)| ticks.parse::<f64>().ok())
        .sum();
    let kib = |name| parse_kib(&memory, name).unwrap_or(0);
    ProcessTreeUsage {
        cpu_seconds: ticks / TICKS_PER_SECOND,
        memory_kib: kib("MemTotal:").saturating_sub(kib("MemAvailable:")),
        processes: 0,
    }
}

fn total_usage(processes: BTreeSet<i32>) -> ProcessTreeUsage {
    let mut usage = ProcessTreeUsage::default();
    for pid in processes {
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

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_sleeping_container_is_not_read_again_until_it_runs() {
        let script = "(echo ready; read a; cat <&3 & echo forked; wait) 3<&0; true";
        let mut command = Command::new("sh");
        command
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut init = command.spawn().unwrap();
        let mut lines = BufReader::new(init.stdout.take().unwrap()).lines();
        let (pid, mut input) = (init.id().cast_signed(), init.stdin.take().unwrap());
        lines.next().unwrap().unwrap();
        let mut sampler = UsageSampler::new(pid);
        let is_repeated = (0..10_000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(1));
            sampler.update(pid);
            sampler.n_repeats == 3
        });
        assert!(is_repeated);
        assert_eq!(sampler.usage().processes, 1);
        writeln!(input).unwrap();
        lines.next().unwrap().unwrap();
        // The clock of a process on another CPU advances only at a tick or when it leaves the CPU.
        let is_noticed = (0..10_000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(1));
            sampler.n_repeats = 0;
            sampler.update(pid);
            sampler.usage().processes == 2
        });
        assert!(is_noticed);
        drop(input);
        init.wait().unwrap();
    }
}
