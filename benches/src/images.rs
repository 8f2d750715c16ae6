//! Containers from images, with their own networks, compared with Docker if `dockerd` is installed.
//!
//! Everything runs in a network namespace that this process creates, which confines the bridges and
//! rules of both.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use allotment_client::apps::AppsRequest;
use allotment_images::ImageProcess;
use allotment_images::local_image::LocalImageBuilder;
use anyhow::{Context as _, bail};
use nix::sched::{CloneFlags, unshare};
use serde_json::json;

use crate::app::{http, send};
use crate::cluster::{BenchCluster, output};
use crate::report::{BenchFigure, clock, ms, note, percentile, table};

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct ImagesBenchArgs {
    /// How many runs of one command
    #[arg(long, default_value_t = Self::default().times)]
    times: usize,
    /// Instances of the app
    #[arg(long, default_value_t = Self::default().instances)]
    instances: usize,
    /// MiB of the image that is pulled
    #[arg(long, default_value_t = Self::default().mib)]
    mib: usize,
}

impl Default for ImagesBenchArgs {
    fn default() -> Self {
        Self {
            times: 50,
            instances: 50,
            mib: 100,
        }
    }
}

/// A timeout longer than any step takes.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the benchmark. Requires root.
pub(crate) fn measure(allot: &Path, args: &ImagesBenchArgs) -> anyhow::Result<()> {
    enter_network_namespace()?;
    let registry = LocalRegistry::start()?;
    let small = registry.serve(0)?;
    let large = registry.serve(args.mib)?;
    let resources = "cpus:64;mem:16384;disk:16384;ports:[31000-31999]";
    let cluster = BenchCluster::start(allot, resources, "auto")?;
    let mut numbers = Vec::new();
    let docker = BenchDockerDaemon::start(cluster.directory(), &small)?;
    measure_command(&cluster, docker.as_ref(), &small, args, &mut numbers)?;
    measure_app(&cluster, &small, args, &mut numbers)?;
    measure_pull(&cluster, &large, args, &mut numbers)?;
    table(&numbers);
    Ok(())
}

/// Moves this thread into a new network namespace that has only a loopback interface. Threads and
/// processes that it starts later inherit the namespace.
pub(crate) fn enter_network_namespace() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET).context("images and their networks need root")?;
    run("ip", &["link", "set", "lo", "up"])
}

/// Serves images on the loopback interface until it is dropped.
pub(crate) struct LocalRegistry(tokio::runtime::Runtime);

impl LocalRegistry {
    pub(crate) fn start() -> anyhow::Result<Self> {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        Ok(Self(runtime.worker_threads(1).enable_all().build()?))
    }

    /// Serves an image with a shell, `true`, `sleep` and `mib` MiB of incompressible data, and
    /// returns its name.
    pub(crate) fn serve(&self, mib: usize) -> anyhow::Result<String> {
        let mut image = LocalImageBuilder::default();
        for program in ["/bin/sh", "/bin/true", "/bin/sleep"] {
            image.program(Path::new(program), program)?;
        }
        let mut random = fastrand::Rng::with_seed(7);
        for part in 0..mib {
            let bytes: Vec<u8> = std::iter::repeat_with(|| random.u8(..))
                .take(1 << 20)
                .collect();
            image.file(&format!("/data/{part}"), 0o644, &bytes)?;
        }
        let made = image.finish(&ImageProcess::default())?;
        let listener = self
            .0
            .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
        let name = format!("{}/bench:{mib}", listener.local_addr()?);
        self.0.spawn(made.serve(listener));
        Ok(name)
    }
}

fn measure_command(
    cluster: &BenchCluster,
    docker: Option<&BenchDockerDaemon>,
    image: &str,
    args: &ImagesBenchArgs,
    numbers: &mut Vec<BenchFigure>,
) -> anyhow::Result<()> {
    let plain = ["run", "--cpus", "0.5", "--mem", "64"];
    let with =
        |network: &'static str| [&plain[..], &["--image", image, "--network", network]].concat();
    let cases = [
        ("no image, the host's network", plain.to_vec(), None, ""),
        (
            "an image, the host's network",
            with("host"),
            Some("host"),
            "",
        ),
        (
            "an image, a network of its own",
            with("bridge"),
            Some("bridge"),
            "1/15 of the peer; 2 × the first",
        ),
    ];
    for (what, words, network, target) in cases {
        let words = [&words[..], &["--", "/bin/true"]].concat();
        let ours = timed(args.times, || cluster.allot(&words))?;
        let peer = match (docker, network) {
            (Some(docker), Some(network)) => {
                let words = ["run", "--rm", "--network", network, image, "/bin/true"];
                let took = timed(args.times.min(10), || Ok(docker.command(&words)))?;
                format!("docker run --rm {}", ms(took))
            }
            _ => String::new(),
        };
        let what = format!("`allot run`, `true`, {what}, p50 of {}", args.times);
        numbers.push(BenchFigure::new(&what, ms(ours), target, &peer));
    }
    Ok(())
}

/// The median time. The first run, which pulls the image, is not counted.
fn timed(times: usize, command: impl Fn() -> anyhow::Result<Command>) -> anyhow::Result<Duration> {
    output(command()?)?;
    let mut samples = Vec::with_capacity(times);
    for _ in 0..times {
        let command = command()?;
        let start = clock();
        output(command)?;
        samples.push(start.elapsed());
    }
    Ok(percentile(&mut samples, 50))
}

fn measure_app(
    cluster: &BenchCluster,
    image: &str,
    args: &ImagesBenchArgs,
    numbers: &mut Vec<BenchFigure>,
) -> anyhow::Result<()> {
    let url = cluster.services_url()?;
    let address = url.trim_start_matches("http://").trim_end_matches('/');
    let app = json!({
        "id": "/many",
        "cmd": "exec sleep 1000",
        "cpus": 0.1,
        "mem": 16,
        "instances": args.instances,
        "networks": [{"mode": "container/bridge"}],
        "container": {"type": "DOCKER", "docker": {"image": image}},
    });
    let until = |what: &str, is_so: &dyn Fn() -> anyhow::Result<bool>| {
        let start = clock();
        while !is_so()? {
            if start.elapsed() > STEP_TIMEOUT {
                bail!("timed out after {STEP_TIMEOUT:?} waiting for {what}");
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(start.elapsed())
    };
    let (status, body) = send(address, &AppsRequest::create(), Some(&app))?;
    if status != 201 {
        bail!("POST /v2/apps returned {status}: {body}");
    }
    let up = until("all instances", &|| {
        let (_, body) = send(address, &AppsRequest::get("many"), None)?;
        Ok(body["app"]["tasksRunning"] == args.instances)
    })?;
    send(address, &AppsRequest::delete("many"), None)?;
    let down = until("none", &|| {
        Ok(http(address, "GET", "/v2/tasks", None)?.1["tasks"] == json!([]))
    })?;
    let what = format!("an app of {} from an image, own networks", args.instances);
    for (end, took, target) in [("all running", up, "1.0 s"), ("gone again", down, "1.0 s")] {
        let what = format!("{what}, {end}");
        numbers.push(BenchFigure::new(&what, ms(took), target, ""));
    }
    Ok(())
}

fn measure_pull(
    cluster: &BenchCluster,
    image: &str,
    args: &ImagesBenchArgs,
    numbers: &mut Vec<BenchFigure>,
) -> anyhow::Result<()> {
    let start = clock();
    output(cluster.allot(&["image", "pull", image])?)?;
    let ours = start.elapsed();
    let directory = cluster.directory().join("peer");
    std::fs::create_dir(&directory)?;
    let peer = || -> anyhow::Result<Duration> {
        let start = clock();
        let from = format!("docker://{image}");
        let commands = [
            (
                "skopeo",
                vec!["copy", "--src-tls-verify=false", &from, "oci:L:x"],
            ),
            ("umoci", vec!["unpack", "--image", "L:x", "B"]),
        ];
        for (program, words) in commands {
            let mut command = Command::new(program);
            command.args(words).current_dir(&directory);
            output(command)?;
        }
        Ok(start.elapsed())
    };
    let peer = match peer() {
        Ok(took) => format!("skopeo copy, umoci unpack {}", ms(took)),
        Err(error) => {
            note(&format!(
                "skipping the comparison with skopeo and umoci: {error:#}"
            ));
            String::new()
        }
    };
    let what = format!("an image of {} MiB pulled and unpacked", args.mib);
    numbers.push(BenchFigure::new(&what, ms(ours), "1.2 × the peer", &peer));
    Ok(())
}

/// A private Docker daemon with its own directories.
struct BenchDockerDaemon {
    daemon: Child,
    socket: String,
}

impl BenchDockerDaemon {
    /// Returns `None` if Docker is not installed.
    fn start(directory: &Path, image: &str) -> anyhow::Result<Option<Self>> {
        let path = |name: &str| directory.join(name).display().to_string();
        let socket = format!("unix://{}", path("docker.sock"));
        let started = Command::new("dockerd")
            .args(["--host", &socket, "--data-root", &path("docker")])
            .args([
                "--exec-root",
                &path("docker-run"),
                "--pidfile",
                &path("docker.pid"),
            ])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let Ok(daemon) = started else {
            note("skipping the comparison with Docker: dockerd is not installed");
            return Ok(None);
        };
        let docker = Self { daemon, socket };
        let start = clock();
        while output(docker.command(&["info"])).is_err() {
            if start.elapsed() > STEP_TIMEOUT {
                bail!("dockerd does not respond");
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        output(docker.command(&["pull", image]))?;
        Ok(Some(docker))
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("docker");
        command.args(["--host", &self.socket]).args(words);
        command
    }
}

impl Drop for BenchDockerDaemon {
    fn drop(&mut self) {
        if let Ok(pid) = i32::try_from(self.daemon.id()) {
            let pid = nix::unistd::Pid::from_raw(pid);
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
        }
        let _ = self.daemon.wait();
    }
}

fn run(program: &str, words: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new(program);
    command.args(words);
    output(command).map(drop)
}
