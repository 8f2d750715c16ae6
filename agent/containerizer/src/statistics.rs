//! Mesos' resource statistics of a running container, from `/proc` and from its cgroups.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use allotment_proto::mesos::ResourceStatistics;
use nix::unistd::Pid;

use super::sys::tree::descendants;
use crate::spec::ContainerId;

/// The unit of times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;
const CGROUPS: &str = "/sys/fs/cgroup";

/// Adds a container's current usage to `stats`. Returns false if the container has exited. Blocks.
pub fn statistics(container: &ContainerId, init: i32, stats: &mut ResourceStatistics) -> bool {
    // The init reaps orphans, so their times end up in its own.
    let Some((mut user, mut system)) = cpu_ticks(init) else {
        return false;
    };
    let processes = descendants(Pid::from_raw(init), &BTreeSet::new());
    let (mut threads, mut rss_kib) = (0, 0);
    for pid in &processes {
        let (own_user, own_system) = cpu_ticks(*pid).unwrap_or_default();
        user += own_user;
        system += own_system;
        let status = read_lossy(format!("/proc/{pid}/status"));
        threads += number_after(&status, "Threads:").unwrap_or(0);
        rss_kib += number_after(&status, "VmRSS:").unwrap_or(0);
    }
    stats.cpus_user_time_secs = Some(user / TICKS_PER_SECOND);
    stats.cpus_system_time_secs = Some(system / TICKS_PER_SECOND);
    stats.processes = u32::try_from(processes.len()).ok();
    stats.threads = u32::try_from(threads).ok();
    stats.mem_rss_bytes = Some(rss_kib * 1024);
    if let Some(member) = processes.first() {
        for (controllers, group) in
            cgroups(&read_lossy(format!("/proc/{member}/cgroup")), container)
        {
            add_cgroup(controllers, &group, stats);
        }
        let network = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
        if network(&member.to_string())
            .is_some_and(|member_namespace| Some(member_namespace) != network("thread-self"))
        {
            add_network(&read_lossy(format!("/proc/{member}/net/dev")), stats);
        }
    }
    true
}

/// Empty if the process or cgroup is gone. The name of a process can contain any bytes.
fn read_lossy(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// The number after `name` in lines such as `rss 4096`.
fn number_after(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_ascii_whitespace();
        words.next().filter(|word| *word == name)?;
        words.next()?.parse().ok()
    })
}

/// The user and system time of a process and of the children that it has waited for.
fn cpu_ticks(pid: i32) -> Option<(f64, f64)> {
    let stat = read_lossy(format!("/proc/{pid}/stat"));
    let fields = stat.rsplit_once(") ")?.1.split_ascii_whitespace();
    let mut times = fields.skip(11).map(|ticks| ticks.parse::<f64>().ok());
    let [user, system, children_user, children_system] = [(); 4].map(|()| times.next().flatten());
    Some((user? + children_user?, system? + children_system?))
}

/// The container's own cgroups in `/proc/PID/cgroup`, each with its controllers (none on v2).
fn cgroups<'a>(listed: &'a str, container: &ContainerId) -> Vec<(&'a str, PathBuf)> {
    let container_cgroup = |line: &'a str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let group = Path::new(CGROUPS).join(controllers).join(path);
        group
            .ends_with(container.as_str())
            .then_some((controllers, group))
    };
    listed.lines().filter_map(container_cgroup).collect()
}

#[expect(
    clippy::cast_precision_loss,
    reason = "Mesos reports seconds as doubles"
)]
fn add_cgroup(controllers: &str, group: &Path, stats: &mut ResourceStatistics) {
    let is_v2 = controllers.is_empty();
    let has_controller = |wanted: &str| {
        is_v2
            || controllers
                .split(',')
                .any(|controller| controller == wanted)
    };
    let read_number = |file: &str| read_lossy(group.join(file)).trim().parse::<u64>().ok();
    if has_controller("cpu") {
        let stat = read_lossy(group.join("cpu.stat"));
        let count = |name| number_after(&stat, name).and_then(|n| u32::try_from(n).ok());
        let seconds =
            |name, per_second: f64| number_after(&stat, name).map(|n| n as f64 / per_second);
        stats.cpus_nr_periods = count("nr_periods");
        stats.cpus_nr_throttled = count("nr_throttled");
        stats.cpus_throttled_time_secs =
            seconds("throttled_usec", 1e6).or_else(|| seconds("throttled_time", 1e9));
        stats.cpus_user_time_secs = seconds("user_usec", 1e6).or(stats.cpus_user_time_secs);
        stats.cpus_system_time_secs = seconds("system_usec", 1e6).or(stats.cpus_system_time_secs);
    }
    if has_controller("memory") {
        let stat = read_lossy(group.join("memory.stat"));
        let bytes = |v1, v2| number_after(&stat, if is_v2 { v2 } else { v1 });
        stats.mem_anon_bytes = bytes("total_rss", "anon");
        stats.mem_rss_bytes = stats.mem_anon_bytes.or(stats.mem_rss_bytes);
        stats.mem_file_bytes = bytes("total_cache", "file");
        stats.mem_cache_bytes = stats.mem_file_bytes;
        stats.mem_mapped_file_bytes = bytes("total_mapped_file", "file_mapped");
        stats.mem_unevictable_bytes = bytes("total_unevictable", "unevictable");
        if is_v2 {
            stats.mem_total_bytes = read_number("memory.current");
            stats.mem_swap_bytes = read_number("memory.swap.current");
        } else {
            stats.mem_total_bytes = read_number("memory.usage_in_bytes");
            stats.mem_total_memsw_bytes = read_number("memory.memsw.usage_in_bytes");
            stats.mem_swap_bytes = number_after(&stat, "total_swap");
        }
    }
}

/// Sums the interfaces in `/proc/PID/net/dev`, except the loopback.
fn add_network(table: &str, stats: &mut ResourceStatistics) {
    let mut sums = [0_u64; 16];
    let interfaces = table.lines().filter_map(|line| line.rsplit_once(':'));
    for (_, counters) in interfaces.filter(|(name, _)| name.trim() != "lo") {
        for (sum, counter) in sums.iter_mut().zip(counters.split_ascii_whitespace()) {
            *sum = sum.saturating_add(counter.parse().unwrap_or(0));
        }
    }
    [
        stats.net_rx_bytes,
        stats.net_rx_packets,
        stats.net_rx_errors,
        stats.net_rx_dropped,
        _,
        _,
        _,
        _,
        stats.net_tx_bytes,
        stats.net_tx_packets,
        stats.net_tx_errors,
        stats.net_tx_dropped,
        ..,
    ] = sums.map(Some);
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "5b6ac9f2-5f3e-4e3a-9a3e-1a2b3c4d5e6f";

    #[test]
    fn only_the_containers_own_cgroups_are_read() {
        let listed = format!("4:memory:/user.slice\n2:cpu,cpuacct:/a/{ID}\n0::/a/{ID}\n");
        let stats = cgroups(&listed, &ContainerId::parse(ID).unwrap());
        let expected = [
            (
                "cpu,cpuacct",
                format!("{CGROUPS}/cpu,cpuacct/a/{ID}").into(),
            ),
            ("", format!("{CGROUPS}/a/{ID}").into()),
        ];
        assert_eq!(stats, expected);
    }

    #[test]
    fn v2_cgroup_values_override_proc_values() {
        let group = tempfile::tempdir().unwrap();
        for (file, text) in [
            (
                "cpu.stat",
                "user_usec 1500000\nsystem_usec 250000\nthrottled_usec 500000\n",
            ),
            ("memory.stat", "anon 4096\nfile 8192\nfile_mapped 1\n"),
            ("memory.current", "20480\n"),
        ] {
            fs::write(group.path().join(file), text).unwrap();
        }
        let mut stats = ResourceStatistics::default();
        add_cgroup("", group.path(), &mut stats);
        assert_eq!(stats.cpus_user_time_secs, Some(1.5));
        assert_eq!(stats.cpus_throttled_time_secs, Some(0.5));
        let memory = [
            stats.mem_rss_bytes,
            stats.mem_cache_bytes,
            stats.mem_total_bytes,
        ];
        assert_eq!(memory, [4096, 8192, 20480].map(Some));
    }

    #[test]
    fn traffic_excludes_the_loopback() {
        let table = " face |bytes\n    lo: 9 9 0 0 0 0 0 0 9 9 0 0 0 0 0 0\n  \
                     eth0: 100 2 0 1 0 0 0 0 300 4 0 0 0 0 0 0\n";
        let mut stats = ResourceStatistics::default();
        add_network(table, &mut stats);
        let counters = [
            stats.net_rx_bytes,
            stats.net_rx_dropped,
            stats.net_tx_packets,
        ];
        assert_eq!(counters, [100, 1, 4].map(Some));
    }
}
