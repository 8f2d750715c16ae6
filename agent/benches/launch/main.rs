//! Measures one agent's rate of starting and reaping `true` against the kernel's baseline, task
//! start latency, and memory per idle task; also with an image and a network.
//!
//! `cargo bench -p allotment-agent --bench launch [--
//! rate|latency|idle|images]`. The master is a fake (see `tests/support`), so only the agent is
//! measured: gRPC, sandbox, launcher, isolation and two acknowledged updates per task. Needs an
//! otherwise idle machine, and prints the load it found.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "a measurement reads the clock and prints"
)]

mod floor;
#[path = "../../tests/it/support/mod.rs"]
mod support;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use allotment_images::ImageProcess;
use allotment_images::local_image::LocalImageBuilder;
use allotment_proto::convert::is_terminal;
use allotment_proto::mesos::container_info::docker_info::Network;
use allotment_proto::mesos::container_info::{DockerInfo, Type};
use allotment_proto::mesos::{ContainerInfo, TaskInfo};
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::{TimeVal, TimeValLike};
use support::{AgentTestCluster, TestIsolation, modes, program, until};

/// The same allocator as in `allot`, so that the benchmark matches the shipped binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of tasks measured, and how many are in flight at a time.
const N_TASKS: usize = 3000;
const WINDOW: usize = 64;
const N_IDLE: usize = 100;
const N_LATENCY: usize = 300;
const N_BASELINE: usize = 750;

/// The kind of task that a measurement launches.
#[derive(Clone)]
struct LaunchScenario {
    mode: TestIsolation,
    description: &'static str,
    container: Option<Box<ContainerInfo>>,
}

impl LaunchScenario {
    const fn plain(mode: TestIsolation) -> Self {
        let description = match mode {
            TestIsolation::Plain => "plain",
            TestIsolation::Isolated => "isolated",
        };
        Self {
            mode,
            description,
            container: None,
        }
    }

    fn task(&self, id: &str, argv: &[&str]) -> TaskInfo {
        TaskInfo {
            container: self.container.clone(),
            ..program(id, argv)
        }
    }
}

fn main() {
    if std::env::args().any(|arg| arg == "--floor") {
        return floor::run_floor(N_BASELINE).unwrap();
    }
    // Before any thread starts, so that containers' links and rules stay in a private network
    // namespace.
    if support::root() {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let up = Command::new("ip")
            .args(["link", "set", "lo", "up"])
            .status();
        assert!(up.unwrap().success());
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(measure());
}

async fn measure() {
    let load = fs::read_to_string("/proc/loadavg").unwrap();
    println!("load {}", load.trim());
    let wish = std::env::args().skip(1).find(|arg| !arg.starts_with('-'));
    let wanted = |part: &str| wish.as_deref().is_none_or(|wish| wish == part);
    for mode in modes() {
        if wanted("rate") {
            rate_against_baseline(mode).await;
        }
        if wanted("latency") {
            latency(&LaunchScenario::plain(mode)).await;
        }
        if wanted("idle") {
            idle(&LaunchScenario::plain(mode), N_IDLE).await;
        }
    }
    if wanted("images") && support::root() {
        images().await;
    }
}

/// Measures tasks with an image, between two measurements without one.
async fn images() {
    let mut image = LocalImageBuilder::default();
    for program in ["/bin/true", "/bin/sleep"] {
        image.program(Path::new(program), program).unwrap();
    }
    let made = image.finish(&ImageProcess::default()).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let name = format!("{}/made:1", listener.local_addr().unwrap());
    tokio::spawn(made.serve(listener));
    let kind = |description, network: Network| LaunchScenario {
        mode: TestIsolation::Isolated,
        description,
        container: Some(Box::new(ContainerInfo {
            r#type: Type::Docker.into(),
            docker: Some(DockerInfo {
                image: name.clone(),
                network: Some(network.into()),
                ..Default::default()
            }),
            ..Default::default()
        })),
    };
    let own_files = kind("from an image", Network::Host);
    let own_network = kind("from an image, bridge", Network::Bridge);
    let plain = LaunchScenario::plain(TestIsolation::Isolated);
    for kind in [&plain, &own_files, &own_network, &plain] {
        latency(kind).await;
    }
    for kind in [&plain, &own_files, &own_network, &plain] {
        let LaunchThroughput { per_second, cpu_ms } = rate(kind).await;
        println!(
            "{}: {N_TASKS} x true, {WINDOW} at a time: {per_second:.0}/s, {cpu_ms:.2} ms CPU each",
            kind.description
        );
    }
    idle(&own_network, 2 * N_IDLE).await;
}

/// Measures the rate and, with isolation, the kernel's baseline before and after, because other
/// load on the machine varies. On a busy machine, CPU time per task is the more reliable figure.
async fn rate_against_baseline(mode: TestIsolation) {
    if mode == TestIsolation::Plain {
        let LaunchThroughput { per_second, cpu_ms } = rate(&LaunchScenario::plain(mode)).await;
        println!(
            "{mode:?}: {N_TASKS} x true, {WINDOW} at a time: {per_second:.0}/s, {cpu_ms:.2} ms CPU \
             each"
        );
        return;
    }
    let before = kernel_baseline();
    let own = rate(&LaunchScenario::plain(mode)).await;
    let after = kernel_baseline();
    let floor = LaunchThroughput {
        per_second: f64::midpoint(before.per_second, after.per_second),
        cpu_ms: f64::midpoint(before.cpu_ms, after.cpu_ms),
    };
    println!(
        "{mode:?}: {N_TASKS} x true, {WINDOW} at a time: {:.0}/s, {:.2} ms CPU each\n  the bare \
         clone and cgroup loop on two cores: {:.0}/s, {:.2} ms CPU each\n  the agent reaches \
         {:.0} % of its rate, {:.0} % by CPU   target 75 %",
        own.per_second,
        own.cpu_ms,
        floor.per_second,
        floor.cpu_ms,
        own.per_second / floor.per_second * 100.0,
        floor.cpu_ms / own.cpu_ms * 100.0
    );
}

/// A rate, and the CPU time per item across all processors.
struct LaunchThroughput {
    per_second: f64,
    cpu_ms: f64,
}

impl LaunchThroughput {
    #[expect(clippy::cast_precision_loss, reason = "a rate")]
    fn of(n: usize, started: Instant, cpu_before: Duration) -> Self {
        Self {
            per_second: n as f64 / started.elapsed().as_secs_f64(),
            cpu_ms: (cpu() - cpu_before).as_secs_f64() * 1e3 / n as f64,
        }
    }
}

/// The CPU time of this process and of its terminated descendants.
fn cpu() -> Duration {
    let times = [UsageWho::RUSAGE_SELF, UsageWho::RUSAGE_CHILDREN].map(|who| {
        let usage = getrusage(who).unwrap();
        let micros = |time: TimeVal| u64::try_from(time.num_microseconds()).unwrap();
        Duration::from_micros(micros(usage.user_time()) + micros(usage.system_time()))
    });
    times.into_iter().sum()
}

/// Children of all threads of a process.
fn children(process: &str) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{process}/task"));
    let threads = threads.into_iter().flatten().flatten();
    let lists = threads.filter_map(|t| fs::read_to_string(t.path().join("children")).ok());
    lists
        .flat_map(|list| {
            let pids = list.split_whitespace().map(str::to_owned);
            pids.collect::<Vec<_>>()
        })
        .collect()
}

/// The kernel's baseline rate, with two processes in parallel.
fn kernel_baseline() -> LaunchThroughput {
    let (started, cpu_before) = (Instant::now(), cpu());
    let loops: Vec<_> = (0..2)
        .map(|_| {
            Command::new("/proc/self/exe")
                .arg("--floor")
                .spawn()
                .unwrap()
        })
        .collect();
    for mut each in loops {
        assert!(each.wait().unwrap().success());
    }
    LaunchThroughput::of(2 * N_BASELINE, started, cpu_before)
}

/// The time from the master's launch message to the running update, one task at a time.
async fn latency(kind: &LaunchScenario) {
    let mut c = AgentTestCluster::start(kind.mode).await;
    // Pulls the image.
    c.master
        .launch(vec![kind.task("first", &["/bin/true"])])
        .await;
    c.master.end("first").await;
    let mut took = Vec::new();
    for i in 0..N_LATENCY {
        let id = format!("t{i}");
        let started = Instant::now();
        c.master.launch(vec![kind.task(&id, &["/bin/true"])]).await;
        c.master.running(&id).await;
        took.push(started.elapsed());
        c.master.end(&id).await;
    }
    took.sort_unstable();
    println!(
        "{}: launch to TASK_RUNNING, both ways over the wire: p50 {:.1} ms, p99 {:.1} ms",
        kind.description,
        took[N_LATENCY / 2].as_secs_f64() * 1e3,
        took[N_LATENCY * 99 / 100].as_secs_f64() * 1e3
    );
    c.agent.stop().await;
}

async fn rate(kind: &LaunchScenario) -> LaunchThroughput {
    let mut c = AgentTestCluster::start(kind.mode).await;
    c.master
        .launch(vec![kind.task("first", &["/bin/true"])])
        .await;
    c.master.end("first").await;
    let task = |i: usize| kind.task(&format!("t{i}"), &["/bin/true"]);
    let (started, cpu_before) = (Instant::now(), cpu());
    c.master.launch((0..WINDOW).map(task).collect()).await;
    let (mut launched, mut ended) = (WINDOW, 0);
    while ended < N_TASKS {
        let mut fresh = 0;
        for status in c.master.updates().await {
            if is_terminal(status.state()) {
                ended += 1;
                fresh += 1;
            }
        }
        let until = (launched + fresh).min(N_TASKS);
        if until > launched {
            c.master.launch((launched..until).map(task).collect()).await;
            launched = until;
        }
    }
    let per_second = LaunchThroughput::of(N_TASKS, started, cpu_before).per_second;
    // A task's CPU time is counted once its init is reaped, and an init briefly stays for reuse.
    // The launcher's is counted once it has exited.
    until("inits have gone", || {
        children("self")
            .iter()
            .all(|launcher| children(launcher).is_empty())
    })
    .await;
    c.agent.stop().await;
    LaunchThroughput {
        per_second,
        ..LaunchThroughput::of(N_TASKS, started, cpu_before)
    }
}

async fn idle(kind: &LaunchScenario, n: usize) {
    let mut c = AgentTestCluster::start(kind.mode).await;
    c.master
        .launch(vec![kind.task("first", &["/bin/true"])])
        .await;
    c.master.end("first").await;
    let tasks = (0..n).map(|i| kind.task(&format!("t{i}"), &["/bin/sleep", "1000"]));
    let started = Instant::now();
    c.master.launch(tasks.collect()).await;
    let (mut private, mut inits) = ((0, 0), Vec::new());
    for i in 0..n {
        let running = c.master.running(&format!("t{i}")).await;
        inits.push(running.container_status.unwrap().executor_pid.unwrap());
    }
    let up = started.elapsed();
    for init in inits {
        let children = fs::read_to_string(format!("/proc/{init}/task/{init}/children")).unwrap();
        private.0 += private_kib(init);
        for task in children.split_whitespace() {
            private.1 += private_kib(task.parse().unwrap());
        }
    }
    println!(
        "{}: {n} run after {:.1} s; an idle one holds {} KiB private: {} of its init, {} of `sleep`",
        kind.description,
        up.as_secs_f64(),
        (private.0 + private.1) / n,
        private.0 / n,
        private.1 / n
    );
    c.agent.stop().await;
}

fn private_kib(pid: u32) -> usize {
    let smaps = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap();
    smaps
        .lines()
        .filter(|line| line.starts_with("Private_"))
        .filter_map(|line| line.split_whitespace().nth(1)?.parse::<usize>().ok())
        .sum()
}
