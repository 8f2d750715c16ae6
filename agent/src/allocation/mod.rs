//! The agent's *allocation*: the part of the machine that a cgroup or batch job gives this process,
//! and for how long. It is unrelated to the master's allocator.
//!
//! - `limits`: CPU and memory, from cgroups, CPU affinity, Slurm and HTCondor.
//! - `end`: when the batch job ends.
//!
//! Both are pure functions of an [`AllocationFactSource`]. This file reads the real ones, and logs
//! the result.

mod end;
mod limits;

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use allotment_containerizer::clock;
use allotment_types::{Resources, Timestamp};
use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::{Pid, SysconfVar, sysconf};

use crate::config::AgentLifecycle;
pub(crate) use limits::AllocationLimits;

/// A busy Slurm controller must not keep the agent from starting.
const SQUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The host from which this process's Slurm job was submitted, or an empty name if that is unknown.
/// `None` outside a Slurm job.
pub(crate) fn slurm_submit_host(follows_batch_job: bool) -> Option<String> {
    let facts = CurrentProcessFacts { follows_batch_job };
    let host = || facts.variable("SLURM_SUBMIT_HOST").unwrap_or_default();
    facts.is_slurm_job().then(host)
}

/// A source of files and environment variables.
trait AllocationFactSource {
    fn file(&self, path: &Path) -> Option<String>;
    fn variable(&self, name: &str) -> Option<String>;

    fn number(&self, name: &str) -> Option<u64> {
        self.variable(name)?.trim().parse().ok()
    }

    /// `salloc` sets the job's id on the login node too, but not this variable.
    fn is_slurm_job(&self) -> bool {
        self.variable("SLURM_CPUS_ON_NODE").is_some()
    }

    /// An integer attribute of the ClassAd file that an HTCondor variable names.
    fn ad_number(&self, variable: &str, attribute: &str) -> Option<u64> {
        let ad = self.file(Path::new(&self.variable(variable)?))?;
        let mut pairs = ad.lines().filter_map(|line| line.split_once('='));
        let (_, value) = pairs.find(|(name, _)| name.trim().eq_ignore_ascii_case(attribute))?;
        value.trim().parse().ok()
    }
}

const MACHINE_AD: &str = "_CONDOR_MACHINE_AD";
const JOB_AD: &str = "_CONDOR_JOB_AD";

struct CurrentProcessFacts {
    follows_batch_job: bool,
}

impl AllocationFactSource for CurrentProcessFacts {
    fn file(&self, path: &Path) -> Option<String> {
        std::fs::read_to_string(path).ok()
    }

    fn variable(&self, name: &str) -> Option<String> {
        std::env::var(name).ok().filter(|_| self.follows_batch_job)
    }
}

/// The limits of this process that are below the machine's size.
pub(crate) fn limits(follows_batch_job: bool) -> AllocationLimits {
    let online = sysconf(SysconfVar::_NPROCESSORS_ONLN).ok().flatten();
    let affinity = sched_getaffinity(Pid::from_raw(0)).ok().map(|set| {
        let allowed = (0..CpuSet::count()).filter(|cpu| set.is_set(*cpu) == Ok(true));
        allowed.count() as u64
    });
    let machine = limits::MachineSize {
        n_cpus: online.and_then(|n| n.try_into().ok()).unwrap_or(u64::MAX),
        n_allowed_cpus: affinity,
        memory_bytes: memory_bytes(),
    };
    AllocationLimits::detect(&CurrentProcessFacts { follows_batch_job }, &machine)
}

/// Reduces the `cpus` and `mem` of `resources` to what this process may use, as an agent does with
/// the machine's.
pub fn within_allocation(resources: &Resources) -> Resources {
    limits(true).apply(resources)
}

/// The GPUs that a batch system assigned to this process, as CUDA names them. `None` outside a
/// batch job.
pub(crate) fn gpus() -> Option<Vec<String>> {
    let follows_batch_job = true;
    limits::gpus(&CurrentProcessFacts { follows_batch_job })
}

/// Warns about declared resources that exceed a limit.
pub(crate) fn warn_of_excess(limits: &AllocationLimits, total: &Resources) {
    let total = total.flattened();
    let kinds = [
        ("cpus", total.cpus(), &limits.cpus),
        ("mem", total.mem(), &limits.mem),
    ];
    for (name, offered, limit) in kinds {
        let Some(limit) = limit else { continue };
        let (amount, source) = (limit.amount, &limit.source);
        if offered > amount {
            tracing::warn!(
                "this agent offers {name}:{offered}, but {source} limits it to {name}:{amount}, \
                 so tasks may be throttled or killed; lower {name} in --resources"
            );
        }
    }
}

/// When the agent must leave, and the source of that deadline.
pub(crate) async fn end(
    lifecycle: &AgentLifecycle,
    started: Timestamp,
) -> Option<(Timestamp, String)> {
    let facts = CurrentProcessFacts {
        follows_batch_job: lifecycle.follows_batch_job,
    };
    let mut job_end = end::batch_job_end(&facts, started);
    if job_end.is_none()
        && facts.is_slurm_job()
        && let Some(job) = facts.number("SLURM_JOB_ID")
    {
        match query_slurm_time_left(job).await {
            Ok(left) => job_end = left.map(|left| (clock::now() + left, "Slurm")),
            Err(error) => tracing::warn!(
                "cannot get the end of Slurm job {job} from squeue: {error}; set --lifetime \
                 below the job's time limit"
            ),
        }
    }
    end::earliest(started, lifecycle.lifetime, job_end)
}

/// Why `squeue` did not report a job's remaining time.
#[derive(Debug, thiserror::Error)]
enum SqueueError {
    #[error("no response within {SQUEUE_TIMEOUT:?}")]
    Timeout,
    #[error(transparent)]
    Run(std::io::Error),
    #[error("{stderr}")]
    Failed { stderr: String },
    #[error("it printed {text:?} instead of a duration")]
    Output { text: String },
}

/// The time that a job has left; `None` if it has no limit.
async fn query_slurm_time_left(job: u64) -> Result<Option<Duration>, SqueueError> {
    let output = tokio::process::Command::new("squeue")
        .args(["--noheader", "--format=%L", &format!("--jobs={job}")])
        .env(allotment_proto::pools::SITE_SLURM_VARIABLE, "1")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(SQUEUE_TIMEOUT, output).await;
    let output = output.map_err(|_| SqueueError::Timeout)?;
    let output = output.map_err(SqueueError::Run)?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(SqueueError::Failed { stderr });
    }
    end::parse_time_left(&String::from_utf8_lossy(&output.stdout))
}

/// Names that start with `/` are files, and the others are variables.
#[cfg(test)]
impl<const N: usize> AllocationFactSource for [(&str, &str); N] {
    fn file(&self, path: &Path) -> Option<String> {
        let found = self.iter().find(|(name, _)| Path::new(name) == path);
        found.map(|(_, text)| (*text).to_owned())
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.file(Path::new(name))
    }
}

/// The memory of the whole machine.
pub(crate) fn memory_bytes() -> u64 {
    sysinfo::System::new().map_or(0, |mut system| {
        system.refresh_memory();
        system.total_memory()
    })
}
