//! `allot doctor --test-nodes`: runs small jobs of the calling user through `srun`.
//!
//! `probe.sh` is their program, and `verdicts` explains what it prints.

mod verdicts;

use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use allotment_proto::allot::{AgentView, ResourcesView};
use allotment_security::Credentials;
use futures_util::{StreamExt as _, stream};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Command;

use self::verdicts::ProbePlace;
use super::DoctorStatus::{Error, Skipped};
use super::{DoctorCheck, DoctorFinding};
use crate::{ClusterClient, node};

const PROBE: &str = include_str!("probe.sh");
/// How many nodes are tested at once.
const PARALLEL: usize = 32;
/// A probe's memory in MiB, without and with GPUs, whose driver needs more.
const MEMORY: [u32; 2] = [256, 1024];
/// The options of every job. It must start within 30 s.
const OPTIONS: &str = "--quiet --job-name=doctor --chdir=/ --input=none --immediate=30 --time=6";
const TIMEOUT: Duration = Duration::from_secs(90);
/// The time for a job that may have to pull its image.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(300);

fn amount(resources: &ResourcesView, name: &str) -> f64 {
    let own = resources.scalars.iter().filter(|it| it.name == name);
    own.map(|it| it.value).sum()
}

/// The whole units of a resource that no task uses.
#[expect(clippy::cast_possible_truncation, reason = "whole amounts")]
fn free(agent: &AgentView, name: &str) -> u32 {
    (amount(&agent.total, name) - amount(&agent.allocated, name)) as u32
}

fn takes_tasks(agent: &AgentView) -> bool {
    agent.state == "registered" && ["", "active"].contains(&agent.activity())
}

fn has_room(agent: &AgentView) -> bool {
    takes_tasks(agent) && free(agent, "cpus") > 0 && free(agent, "mem") >= MEMORY[0]
}

/// A file in the caller's home directory, which the probes look for.
#[derive(Debug)]
struct HomeMark(PathBuf);

impl HomeMark {
    fn create() -> Option<Self> {
        let name = format!(".allot-doctor-{}", std::process::id());
        let path = Path::new(&std::env::var_os("HOME")?).join(name);
        let mut options = std::fs::OpenOptions::new();
        options.write(true).create_new(true).mode(0o600);
        options.open(&path).ok().map(|_| Self(path))
    }
}

impl Drop for HomeMark {
    fn drop(&mut self) {
        let _gone = std::fs::remove_file(&self.0);
    }
}

#[derive(Debug)]
struct NodeTest<'a> {
    ctx: &'a ClusterClient,
    image: &'a str,
    mark: Option<HomeMark>,
}

impl NodeTest<'_> {
    /// Runs this program as `srun`. Returns its output, or else the reason for its failure.
    async fn srun(&self, arguments: &[&str], timeout: Duration) -> Result<String, String> {
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("srun")
            .args(OPTIONS.split(' '))
            .args(arguments);
        // The caller may be inside a job, or have defaults for its own.
        let inherited = std::env::vars_os().map(|(name, _)| name).filter(|name| {
            let name = name.to_string_lossy();
            ["SLURM_", "SRUN_", "PYXIS_"]
                .iter()
                .any(|it| name.starts_with(it))
        });
        for name in inherited {
            command.env_remove(name);
        }
        let credentials = Credentials::of_process().ok().and_then(Credentials::file);
        command.envs(
            self.ctx
                .is_named
                .then_some(("ALLOT_MASTER", &self.ctx.master)),
        );
        command.envs(self.ctx.batch.iter().map(|it| ("ALLOT_BATCH", it)));
        command.envs(credentials.map(|it| ("ALLOT_CREDENTIALS", it)));
        command.envs(self.mark.iter().map(|it| ("DOCTOR_MARK", &it.0)));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let child = command
            .spawn()
            .map_err(|it| format!("cannot run srun: {it}"))?;
        let pid = child.id().map(|pid| Pid::from_raw(pid.cast_signed()));
        let Ok(output) = tokio::time::timeout(timeout, child.wait_with_output()).await else {
            let _ended = pid.map(|pid| kill(pid, Signal::SIGTERM));
            return Err(format!("it has not ended within {} s", timeout.as_secs()));
        };
        let output = output.map_err(|error| error.to_string())?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        // The last line only gives a task's exit code, if there are several.
        let lines = Vec::from_iter(errors.lines().rev().take(2));
        Err(lines
            .last()
            .map_or_else(|| output.status.to_string(), |it| (*it).to_owned()))
    }

    async fn probe(&self, agent: &AgentView, place: ProbePlace<'_>) -> Result<String, String> {
        let n_gpus = testable_gpus(agent);
        let mut options = vec![
            format!("--nodelist={}", agent.hostname),
            format!("--mem={}", MEMORY[usize::from(n_gpus > 0)]),
        ];
        options.extend(partition_option(&[agent]));
        options.extend((n_gpus > 0).then(|| format!("--gpus={n_gpus}")));
        options.extend(place.image.map(|it| format!("--container-image={it}")));
        let mut arguments = Vec::from_iter(options.iter().map(String::as_str));
        arguments.extend(["/bin/sh", "-c", PROBE, "probe", "gpus", "shm", "rdma"]);
        arguments.extend((place.image.is_none() && self.mark.is_some()).then_some("home"));
        let timeout = place.image.map_or(TIMEOUT, |_| IMAGE_TIMEOUT);
        self.srun(&arguments, timeout).await
    }

    async fn test_node(&self, agent: &AgentView) -> Vec<DoctorFinding> {
        let node = agent.hostname.as_str();
        if !has_room(agent) {
            let message = "it takes no tasks now, or has no free core and memory";
            let fix = format!("see `allot node show {node}`, and test it later");
            return vec![DoctorCheck("job", node).finding(Skipped, message, fix)];
        }
        let place = ProbePlace { node, image: None };
        let mut findings = match self.probe(agent, place).await {
            Ok(output) => verdicts::read(place, &output),
            Err(reason) => {
                let fix = format!("run `srun -w {node} true`, and `allot why` for its job");
                let message = format!("a job does not run: {reason}");
                return vec![DoctorCheck("job", node).finding(Error, message, fix)];
            }
        };
        findings.insert(0, DoctorCheck("job", node).ok("a job runs"));
        findings.extend(untested_gpus(agent));
        if self.mark.is_none() {
            let (message, fix) = ("your home directory is not writable here", "set HOME");
            findings.push(DoctorCheck("home", node).finding(Skipped, message, fix));
        }
        let (image, check) = (self.image, DoctorCheck("image", node));
        let place = ProbePlace {
            node,
            image: Some(image),
        };
        match self.probe(agent, place).await {
            Ok(output) => {
                findings.push(check.ok(format!("the agent gets and starts {image}")));
                findings.extend(verdicts::read(place, &output));
            }
            Err(reason) => findings.push(check.finding(
                Error,
                format!("{reason}, so nothing is tested in an image"),
                "let the agent reach the registry, give it --registry-mirror or --docker-config, \
                 or name another image with --test-image",
            )),
        }
        findings
    }

    /// Lets each of two nodes start a task on the other.
    async fn test_connection(&self, one: &AgentView, other: Option<&AgentView>) -> DoctorFinding {
        let Some(other) = other else {
            let check = DoctorCheck("connection", &one.hostname);
            return check.finding(
                Skipped,
                "no other node has room",
                "test it again with a second node",
            );
        };
        let subject = format!("{} and {}", one.hostname, other.hostname);
        let hosts = format!("--nodelist={},{}", one.hostname, other.hostname);
        let partition = partition_option(&[one, other]);
        let mut arguments = Vec::from_iter(partition.iter().chain([&hosts]).map(String::as_str));
        let memory = format!("--mem={}", MEMORY[0]);
        arguments.extend([
            &memory,
            "-N2",
            "-n2",
            "srun",
            "--overlap",
            "-N2",
            "-n2",
            "true",
        ]);
        let check = DoctorCheck("connection", &subject);
        match self.srun(&arguments, TIMEOUT).await {
            Ok(_) => check.ok("the tasks of a job connect in both directions"),
            Err(reason) => check.finding(
                Error,
                format!("a job on both fails: {reason}"),
                "open the agents' offered ports, 31000 to 32000 by default, between the nodes",
            ),
        }
    }
}

/// The partitions of these agents, which the default one may lack.
fn partition_option(agents: &[&AgentView]) -> Option<String> {
    let attributes = agents.iter().flat_map(|agent| &agent.attributes);
    let named = Vec::from_iter(attributes.filter_map(|it| it.strip_prefix("partition:")));
    (!named.is_empty()).then(|| format!("--partition=batch,{}", named.join(",").replace('/', ",")))
}

fn testable_gpus(agent: &AgentView) -> u32 {
    if free(agent, "mem") >= MEMORY[1] {
        free(agent, "gpus")
    } else {
        0
    }
}

fn untested_gpus(agent: &AgentView) -> Option<DoctorFinding> {
    let (total, node) = (amount(&agent.total, "gpus"), &agent.hostname);
    let (check, n_untested) = (
        DoctorCheck("GPU", node),
        total - f64::from(testable_gpus(agent)),
    );
    if total == 0.0 {
        let fix =
            format!("if it has one, see `allot node gpu list {node}` and the agent's --resources");
        return Some(check.finding(Skipped, "the node offers no GPU", fix));
    }
    let message =
        format!("{n_untested} of its {total} GPUs are in use, or it lacks 1 GiB of free memory");
    (n_untested > 0.0).then(|| check.finding(Skipped, message, "test it when it is idle"))
}

/// Tests the nodes with these names, or else all. `image` should have `python3`.
///
/// # Errors
/// No master responds, or a name is unknown.
pub async fn test_nodes(
    ctx: &ClusterClient,
    names: &[String],
    image: &str,
) -> anyhow::Result<Vec<DoctorFinding>> {
    let all = node::agents(ctx).await?;
    let mut chosen = Vec::from_iter(
        all.iter()
            .filter(|it| names.is_empty() && it.state == "registered")
            .cloned(),
    );
    for name in names {
        chosen.push(node::find(ctx, name).await?);
    }
    chosen.sort_by(|a, b| a.hostname.cmp(&b.hostname));
    chosen.dedup_by(|a, b| a.hostname == b.hostname);
    anyhow::ensure!(
        !chosen.is_empty(),
        "the cluster has no node to test; see `allot node list`"
    );
    let mark = HomeMark::create();
    let test = NodeTest { ctx, image, mark };
    let of_nodes = stream::iter(&chosen).map(|agent| test.test_node(agent));
    let mut findings = of_nodes.buffered(PARALLEL).concat().await;
    let can_join = |it: &&AgentView| {
        let runs =
            |found: &DoctorFinding| (found.check, found.status) == ("job", super::DoctorStatus::Ok);
        findings
            .iter()
            .any(|found| runs(found) && found.subject == it.hostname)
    };
    let usable = Vec::from_iter(chosen.iter().filter(can_join));
    let is_partner =
        |it: &&AgentView| has_room(it) && chosen.iter().all(|own| own.hostname != it.hostname);
    let spare = usable
        .first()
        .copied()
        .filter(|_| usable.len() > 1)
        .or_else(|| all.iter().find(is_partner));
    let pairs =
        stream::iter(usable.chunks_exact(2)).map(|it| test.test_connection(it[0], Some(it[1])));
    findings.extend(pairs.buffered(PARALLEL).collect::<Vec<_>>().await);
    // Its partner is free again only now.
    if let [last] = usable.chunks_exact(2).remainder() {
        findings.push(test.test_connection(last, spare).await);
    }
    Ok(findings)
}
