//! Counts what a short job and an idle cluster cost real processes: system calls, syncs, messages
//! and wake-ups. `allot-bench compare` measures times.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::{
    ComponentProcess, E2eCluster, command, eventually, finish, get, require_root, text,
};

/// Calls whose number depends on timing, the memory allocator or the build profile.
const UNCOUNTED: &str =
    "futex,epoll_wait,epoll_pwait,sched_yield,madvise,mmap,munmap,mprotect,clock_gettime,fcntl";

struct CostedCluster {
    queue: ComponentProcess,
    queue_url: String,
    cluster: E2eCluster,
}

impl CostedCluster {
    fn start(slots: usize) -> Self {
        require_root();
        let cluster = E2eCluster::start(&[&format!("cpus:{slots};mem:4096")]);
        let data = cluster.directory.path().join("batch");
        let args = [
            "batch",
            "--port=0",
            "--master",
            &cluster.url,
            "--data",
            text(&data),
        ];
        let mut queue = ComponentProcess::start(&args);
        let queue_url = queue.ready("batch");
        Self {
            queue,
            queue_url,
            cluster,
        }
    }

    fn job(&self, args: &[&str]) -> String {
        let mut job = command(&[&["--batch", &self.queue_url, "job"], args].concat());
        finish(job.current_dir(self.cluster.directory.path())).ok()
    }

    fn submit(&self, program: &str, arguments: &str, n_jobs: usize) {
        let file = format!(
            "executable = {program}\narguments = {arguments}\ntransfer_executable = false\n\
             request_memory = 32\nqueue {n_jobs}\n"
        );
        fs::write(self.cluster.directory.path().join("job.sub"), file).unwrap();
        self.job(&["submit", "job.sub"]);
    }

    /// The master, the queue, the agent and its launcher.
    fn processes(&self) -> [(&'static str, u32); 4] {
        let agent = self.cluster.agents[0].pid();
        let is_launcher = |pid: &u32| proc_file(*pid, "comm") == "allot-launcher\n";
        [
            ("master", self.cluster.master.as_ref().unwrap().pid()),
            ("queue", self.queue.pid()),
            ("agent", agent),
            (
                "launcher",
                children(agent).into_iter().find(is_launcher).unwrap(),
            ),
        ]
    }

    fn master_metric(&self, name: &str) -> usize {
        let (_, metrics) = get(&format!("{}/metrics", self.cluster.url)).unwrap();
        let value = metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap().parse().unwrap()
    }
}

fn proc_file(pid: u32, name: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default()
}

fn threads(pid: u32) -> Vec<u32> {
    let entries = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

fn children(pid: u32) -> Vec<u32> {
    let lists = threads(pid).into_iter();
    let lists: String = lists
        .map(|thread| proc_file(pid, &format!("task/{thread}/children")))
        .collect();
    lists
        .split_whitespace()
        .map(|pid| pid.parse().unwrap())
        .collect()
}

/// The system calls from one job's exec to the next, by component. The program's own are left out.
fn calls_per_job<'a>(
    trace: &'a str,
    owners: &BTreeMap<u32, &'static str>,
) -> Vec<BTreeMap<&'static str, Vec<&'a str>>> {
    let (mut jobs, mut program) = (Vec::<BTreeMap<_, Vec<_>>>::new(), 0);
    for line in trace.lines() {
        let (thread, call) = line.split_once(' ').unwrap();
        let (thread, call): (u32, _) = (thread.parse().unwrap(), call.trim_start());
        if call.starts_with("execve(\"/bin/true\"") {
            program = thread;
            jobs.push(BTreeMap::new());
        }
        let name = call
            .split_once('(')
            .filter(|_| !call.starts_with(['<', '-', '+']));
        if let (Some(job), Some((name, _)), true) = (jobs.last_mut(), name, thread != program) {
            let owner = owners.get(&thread).unwrap_or(&"container");
            job.entry(*owner).or_default().push(name);
        }
    }
    jobs
}

#[test]
#[ignore = "needs root and strace"]
fn a_short_job_stays_within_its_system_calls_syncs_and_messages() {
    const JOBS: usize = 60;
    let costed = CostedCluster::start(1);
    let (processes, file) = (
        costed.processes(),
        costed.cluster.directory.path().join("trace"),
    );
    let mut strace = Command::new("strace");
    strace.args([
        "-f",
        "-q",
        "-o",
        text(&file),
        "-e",
        &format!("trace=!{UNCOUNTED}"),
    ]);
    strace.args(processes.map(|(_, pid)| format!("-p{pid}")));
    let mut strace = strace.stdin(Stdio::null()).spawn().unwrap();
    eventually("strace has attached", || {
        let is_traced =
            |(_, pid): &(_, u32)| !proc_file(*pid, "status").contains("TracerPid:\t0\n");
        processes.iter().all(is_traced).then_some(())
    });
    costed.submit("/bin/true", "", JOBS);
    costed.job(&["wait", "1"]);
    let owners = processes
        .iter()
        .flat_map(|(name, pid)| threads(*pid).into_iter().map(|thread| (thread, *name)));
    let owners = owners.collect();
    let stopped = Command::new("kill").arg(strace.id().to_string()).status();
    assert!(stopped.unwrap().success());
    strace.wait().unwrap();

    let trace = fs::read_to_string(file).unwrap();
    let jobs = calls_per_job(&trace, &owners);
    assert_eq!(jobs.len(), JOBS);
    // A busy machine adds timers and TASK_RUNNING updates to some jobs, so a cheap job counts.
    let typical = |component: &str, counts: fn(&str) -> bool| {
        let count = |job: &BTreeMap<_, Vec<&str>>| {
            job.get(component)
                .into_iter()
                .flatten()
                .filter(|name| counts(name))
                .count()
        };
        let mut counts: Vec<usize> = jobs.iter().map(count).collect();
        counts.sort_unstable();
        counts[JOBS / 4]
    };
    let is_sync: fn(&str) -> bool = |name| name.contains("sync");
    let is_setup: fn(&str) -> bool = |name| {
        name.contains("mount") || ["unshare", "setns", "seccomp", "mkdir", "rmdir"].contains(&name)
    };
    let is_any: fn(&str) -> bool = |_| true;
    let renames_cgroups = fs::exists("/sys/fs/cgroup/memory").unwrap();
    // They allow for a machine so slow that each job has two updates and its own offer.
    let budgets = [
        ("master", "calls", is_any, 16),
        ("queue", "calls", is_any, 50),
        ("agent", "calls", is_any, 50),
        (
            "launcher",
            "calls",
            is_any,
            if renames_cgroups { 26 } else { 60 },
        ),
        ("container", "calls", is_any, 70),
        ("master", "syncs", is_sync, 0),
        ("queue", "syncs", is_sync, 2),
        ("agent", "syncs", is_sync, 2),
        (
            "launcher",
            "cgroups created or removed",
            is_setup,
            if renames_cgroups { 0 } else { 2 },
        ),
        ("container", "mounts and namespaces", is_setup, 0),
    ];
    let found = budgets
        .map(|(component, what, counts, max)| (component, what, typical(component, counts), max));
    assert!(found.iter().all(|(.., n, max)| n <= max), "{found:?}");
    assert!(
        typical("container", is_any) > 10 && typical("agent", is_sync) > 0,
        "{found:?}"
    );

    let n_updates = costed.master_metric("master_messages_status_update_total");
    assert!((JOBS..=2 * JOBS).contains(&n_updates), "{n_updates}");
    let n_offers = costed.master_metric("master_offers_sent_total");
    assert!(n_offers <= JOBS + 5, "{n_offers}");
}

#[test]
#[ignore = "needs root"]
fn an_idle_cluster_wakes_up_rarely_whatever_the_number_of_tasks() {
    const TASKS: usize = 40;
    const WINDOW: Duration = Duration::from_secs(2);
    let costed = CostedCluster::start(TASKS);
    costed.submit("/bin/sleep", "3600", TASKS);
    eventually("all tasks run", || {
        let tasks = costed.cluster.list("task");
        (tasks
            .iter()
            .filter(|task| task["state"] == "TASK_RUNNING")
            .count()
            == TASKS)
            .then_some(())
    });
    let processes = costed.processes();
    let inits = children(processes[3].1);
    assert_eq!(inits.len(), TASKS);
    let wake_ups = |pid: u32| -> u64 {
        let of_thread = |thread| {
            let status = proc_file(pid, &format!("task/{thread}/status"));
            let count = status
                .lines()
                .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
            count.map_or(0, |count| count.trim().parse::<u64>().unwrap())
        };
        threads(pid).into_iter().map(of_thread).sum()
    };
    let count_all = || {
        let [master, queue, agent, launcher] = processes.map(|(_, pid)| wake_ups(pid));
        [
            master,
            queue,
            agent,
            launcher + inits.iter().copied().map(wake_ups).sum::<u64>(),
        ]
    };
    // The master, the queue, the agent, and the launcher with all inits. A window that the machine
    // stretches, or that has the end of the startup in it, is repeated.
    let budgets = [30, 35, 30, 0];
    let mut windows = Vec::new();
    let is_quiet = (0..10).any(|_| {
        let before = count_all();
        std::thread::sleep(WINDOW);
        let after = count_all();
        let counts: Vec<u64> = (after.iter().zip(before))
            .map(|(after, before)| after.saturating_sub(before))
            .collect();
        windows.push(counts.clone());
        counts.iter().zip(budgets).all(|(n, max)| *n <= max)
    });
    assert!(is_quiet, "{windows:?}");
}
