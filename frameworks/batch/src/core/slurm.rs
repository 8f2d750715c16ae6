//! How the jobs of Slurm's commands differ: each node runs a supervisor, and a job fails where
//! another would be held, because the programs that submit them never release one.

use std::collections::BTreeMap;

use allotment_framework_sdk::{Command, Offer, Task};
use allotment_proto::internal::allot::{JobSpec, JobView, SandboxSummary};
use allotment_proto::{features, policy};
use allotment_types::{TaskId, Timestamp};
use nix::sys::signal::Signal;

use super::ads::LaunchContext;
use super::agent_unavailability::is_relayed;
use super::job::{BatchJob, JobCluster, JobKey, JobSize, RunExit};
use super::lifecycle::JobEnd;
use super::updates::codes;
use super::{QueueCore, QueueEffect, launch, shell, summary};
use crate::internal::job_options;
use crate::internal::job_options::file_pattern::FileNameValues;
use crate::internal::job_options::slurm::{
    AllocatedNode, ArrayMembership, KILL_WAIT, LAUNCH_VARIABLE, NodeFailure, NodeLaunch, SlurmJob,
};
use crate::summary::JobPhase;

/// A node of this size on an agent. `port` is that of its supervisor.
pub(super) fn allocated_node(offer: &Offer, size: JobSize, port: Option<u16>) -> AllocatedNode {
    let whole = |thousandths: u64| u32::try_from(thousandths.div_ceil(1000)).unwrap_or(u32::MAX);
    let authority = offer
        .agent_url
        .split_once("://")
        .filter(|_| !is_relayed(offer));
    let host = authority.and_then(|(_, authority)| authority.rsplit_once(':'));
    let host = host.map_or(offer.hostname.as_str(), |(host, _)| host);
    AllocatedNode {
        name: offer.hostname.clone(),
        address: port.map(|port| format!("{host}:{port}")),
        cpus: whole(size.cpus_milli),
        memory: size.memory_mib,
        gpus: whole(size.gpus_milli),
    }
}

fn job_id(key: JobKey, cluster: &JobCluster) -> u32 {
    let array = cluster.array.as_ref();
    array.map_or(key.cluster, |array| array.job_id(key.cluster, key.proc))
}

/// The task of one node.
pub(super) fn build_task(
    id: TaskId,
    spec: &JobSpec,
    nodes: Vec<AllocatedNode>,
    shares_files: bool,
    context: &LaunchContext<'_>,
) -> Task {
    let LaunchContext { key, cluster, .. } = *context;
    let description = NodeLaunch {
        cluster: key.cluster,
        job_id: job_id(key, cluster),
        array: cluster.array.as_ref().map(|array| ArrayMembership {
            index: key.proc,
            count: array.count(),
            bounds: array.bounds(),
        }),
        name: cluster.batch_name.to_string(),
        user: cluster.owner.to_string(),
        account: summary::account(cluster),
        directory: spec.initial_dir().to_owned(),
        restarts: context.starts.saturating_sub(1),
        time_limit: job_options::time_limit(spec),
        node: context.node,
        shares_files,
        nodes,
        job: job_options::slurm_job(spec).unwrap_or_default(),
    };
    let variables = spec.environment.iter().flat_map(|list| &list.items);
    let mut env: BTreeMap<_, _> = variables
        .map(|it| (it.name.clone(), it.value.clone()))
        .collect();
    // The agent would expand `${MESOS_SANDBOX}` in a name.
    let text = serde_json::to_string(&description).unwrap_or_default();
    env.insert(LAUNCH_VARIABLE.to_owned(), text.replace('$', "\\u0024"));
    let command = Command::Exec {
        program: "supervise".to_owned(),
        arguments: Vec::new(),
    };
    let mut task = launch::base_task(id, command, context);
    if !description.job.is_allocation && context.hosts.is_empty() {
        (task.labels).insert(policy::SHORT.to_owned(), "true".to_owned());
    }
    Task {
        env,
        user: context.access.user.as_ref().map(|user| user.name.clone()),
        kill_grace: Some(KILL_WAIT),
        ..task
    }
}

/// Fills in the files of a batch script, which its supervisor opens.
pub(super) fn add_outputs(view: &mut JobView, cluster: &JobCluster, settings: Option<SlurmJob>) {
    let Some(job) = settings.filter(|job| !job.is_allocation) else {
        return;
    };
    let (id, proc) = (view.cluster, view.proc);
    let values = FileNameValues {
        cluster: id,
        index: cluster.array.as_ref().map(|_| proc),
        job_id: job_id(JobKey { cluster: id, proc }, cluster),
        host: view.host.as_deref().unwrap_or("%N"),
        user: &cluster.owner,
        name: &cluster.batch_name,
        ..FileNameValues::default()
    };
    [view.output, view.error] = job.output_paths(&view.initial_dir, &values);
}

impl QueueCore {
    /// Whether a job was submitted with Slurm's commands.
    pub(crate) fn is_slurm(&self, key: JobKey) -> bool {
        (self.clusters.get(&key.cluster)).is_some_and(|cluster| cluster.partition.is_some())
    }

    /// How many agents and pools are too old for a job of Slurm's commands.
    pub(crate) fn n_without_supervisor(&self, key: JobKey) -> usize {
        let agents = self.scheduler.plan().agents.values();
        let outdated = agents.filter(|agent| !agent.has_feature(features::JOB_NODE));
        if self.is_slurm(key) {
            outdated.count()
        } else {
            0
        }
    }

    /// Whether a job may run again after it has lost a node.
    pub(super) fn may_requeue(&self, key: JobKey) -> bool {
        let cluster = self.clusters.get(&key.cluster);
        (cluster.and_then(|it| job_options::slurm_job(&it.template))).is_none_or(|job| job.requeues)
    }

    /// Ends a job and all its nodes as a failure.
    pub(super) fn fail(&mut self, now: Timestamp, key: JobKey, phase: JobPhase, reason: String) {
        let ending = self.detach_run(key).and_then(|running| running.ending);
        if let Some(job) = self.jobs.get_mut(&key) {
            job.exit = Some(RunExit {
                code: (phase == JobPhase::LaunchFailed).then_some(1),
                signal: (phase != JobPhase::LaunchFailed).then_some(Signal::SIGKILL as i32),
                ..job.exit.unwrap_or_default()
            });
        }
        self.end_job(now, key, JobEnd::new(phase, Some(reason)));
        let acknowledgement = ending.and_then(|ending| ending.acknowledgement);
        self.out.then.extend(acknowledgement.map(QueueEffect::Call));
    }

    /// Fails a job for which another would get this hold code.
    pub(super) fn fail_instead_of_hold(
        &mut self,
        now: Timestamp,
        key: JobKey,
        code: (u32, u32),
        reason: &str,
    ) {
        let (phase, advice) = match code {
            (codes::LIMIT, codes::LIMIT_MEMORY) => (JobPhase::OutOfMemory, "; raise --mem"),
            (codes::LIMIT, _) => (JobPhase::Failed, ""),
            _ => (JobPhase::LaunchFailed, ""),
        };
        self.fail(now, key, phase, format!("{reason}{advice}"));
    }

    /// Why the supervisor of a task could not start, if its sandbox says so.
    pub(super) fn node_failure(
        &self,
        key: JobKey,
        task: &TaskId,
        sandbox: Option<&SandboxSummary>,
    ) -> Option<String> {
        let (step, errno) = shell::failure(sandbox?).filter(|_| self.is_slurm(key))?;
        let run = self
            .jobs
            .get(&key)
            .and_then(BatchJob::running)?
            .run_of_task(task)?;
        let (view, host) = (self.show(key)?, &run.host);
        let cause = nix::errno::Errno::from_raw(errno.cast_signed()).desc();
        let directory = &view.initial_dir;
        Some(match NodeFailure::from_step(step) {
            NodeFailure::Directory => format!(
                "cannot enter the directory {directory} on {host}: {cause}; submit from a file \
                 system that the agents share, or use --chdir"
            ),
            NodeFailure::OtherDirectory => format!(
                "{directory} on {host} is not the directory that the job was submitted in; submit \
                 from a shared file system, declare it with `allot batch --file-system-domain`, or \
                 accept each agent's own with --chdir"
            ),
            NodeFailure::Input => format!("cannot read the --input file on {host}: {cause}"),
            NodeFailure::Output => format!("cannot write {} on {host}: {cause}", view.output),
            NodeFailure::Error => format!("cannot write {} on {host}: {cause}", view.error),
            NodeFailure::Network => format!(
                "{host} cannot connect with the job's other nodes: {cause}; let the agents reach \
                 each other's offered ports"
            ),
            NodeFailure::Setup => {
                format!("cannot start on {host}: {cause}; see `allot task logs {task} --stderr`")
            }
        })
    }
}
