//! Explains in sentences why a job is in its current state.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use allotment_classads::{AdEnvironment, AdExpression, ClassAd, matches};
use allotment_framework_sdk::cluster::{Agent, Cluster};
use allotment_framework_sdk::plan::WaitReason;
use allotment_framework_sdk::sandbox::Sandbox;
use allotment_proto::internal::allot::JobView;
use allotment_types::{Fixed, ResourceName, Resources};

use super::spool::NOT_UPLOADED;
use crate::internal::core::job::{BatchJobState, JobKey};
use crate::internal::core::{QueueCore, machine, scalar};
use crate::internal::job_options::nodes::{NodeMachine, NodeRequest};

/// Listing more agents than this stalls the master's scheduling noticeably.
const LISTED_AGENTS_MAX: usize = 1000;

/// The queue's data about a job that the explanation needs.
#[derive(Debug)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct JobDiagnosis {
    requested: Resources,
    /// The number of host ports that it requests in addition.
    ports: u64,
    /// Its machine requirements.
    requirements: Option<ClassAd>,
    /// An exhausted concurrency limit: its name and capacity.
    exhausted_limit: Option<(String, u64)>,
    /// The number of jobs ahead of it, if it is idle.
    ahead: Option<usize>,
    connected: bool,
    /// Its run has ended, and its output is being transferred.
    ended: bool,
    /// Its run is being evicted.
    is_evicted: bool,
    is_removed: bool,
    /// It is held only because its results cannot be transferred.
    has_stalled: bool,
    /// The number of nodes, if it is a parallel job.
    nodes: u64,
    /// Set if its nodes are sized when it starts.
    node_request: Option<NodeRequest>,
    /// Each of its nodes needs an agent of its own.
    is_slurm: bool,
    /// The parallel job for which offers are held, and the number of agents that they come from.
    held_offers: Option<(JobKey, usize)>,
    /// Running it would exceed its accounting group's quota.
    is_over_quota: bool,
    /// The sentences about the usage limits that it exceeds.
    usage_limits: Vec<String>,
    has_run_time: bool,
    /// The number of agents that take tasks.
    n_agents: usize,
    /// How many agents leave before its declared run time has passed.
    n_leaving: usize,
    /// How many agents and pools serve only another user.
    n_refusing: usize,
    /// How many agents and pools are too old for it.
    n_outdated: usize,
    /// Whether the cluster has agent pools. The master's advice then includes their decision.
    has_pools: bool,
    /// The master's reason for the wait.
    reason: Option<WaitReason>,
    environment: AdEnvironment,
}

impl JobDiagnosis {
    pub(crate) fn for_job(core: &QueueCore, key: JobKey) -> Option<Self> {
        let job = core.job(key)?;
        Some(Self {
            requested: core.requested_resources(job),
            nodes: job.size.nodes,
            is_slurm: core.is_slurm(key),
            node_request: core.node_request(key),
            held_offers: core.job_with_held_offers(),
            reason: core.wait_reason(key),
            n_leaving: core.n_leaving_during(allotment_framework_sdk::runtime::now(), job.size),
            n_agents: core.n_agents(),
            n_refusing: core.n_refusing_user(job.size),
            n_outdated: core.n_without_supervisor(key) + core.n_without_projects(key),
            has_pools: core.has_pools(),
            is_over_quota: core.is_over_quota(job.size),
            usage_limits: core.explain_usage_limits(key),
            has_run_time: job.size.runtime_secs > 0,
            environment: core.ad_environment(allotment_framework_sdk::runtime::now()),
            ports: job.size.ports,
            requirements: core.requirements_ad(key).cloned(),
            exhausted_limit: core.exhausted_limit(key),
            ahead: core.ahead_of(key),
            connected: core.connected(),
            is_removed: job.is_removed,
            has_stalled: job.stall.is_some(),
            is_evicted: job.running().is_some_and(|run| run.eviction.is_some()),
            ended: matches!(&job.state, BatchJobState::Running(running) if running.ending.is_some()),
        })
    }

    /// The sentences that explain why an unfinished job is held, running or idle.
    pub(crate) async fn explain(&self, job: &JobView, cluster: &Cluster) -> Vec<String> {
        let mut lines = Vec::new();
        match job.state.as_str() {
            "held" => {
                lines.push(format!(
                    "held (code {}, subcode {}): {}",
                    job.hold_code.unwrap_or(0),
                    job.hold_subcode.unwrap_or(0),
                    job.reason.as_deref().unwrap_or("no reason was given")
                ));
                let (cluster, proc) = (job.cluster, job.proc);
                if (job.hold_code, job.hold_subcode) == (Some(34), Some(102)) {
                    let more = job.memory_mib.saturating_mul(2);
                    lines.push(format!(
                        "`allot job edit {cluster}.{proc} request_memory={more}` doubles its \
                         memory"
                    ));
                }
                if job.reason().contains(NOT_UPLOADED) {
                    lines.push("first upload that input to its spool, with SpoolFiles".to_owned());
                }
                if !self.has_stalled {
                    lines.push(format!(
                        "`allot job release {cluster}.{proc}` lets it run again"
                    ));
                }
                return lines;
            }
            "running" => {
                let location = format!(
                    "on {} as task {}",
                    job.host.as_deref().unwrap_or("?"),
                    job.task_id.as_deref().unwrap_or("?")
                );
                match &job.reason {
                    Some(reason) if self.is_evicted => lines.extend([
                        format!("its run {location} is being stopped: {reason}"),
                        match self.is_removed {
                            true => "it leaves the queue when that run's files have come back",
                            false => "it becomes idle when that run has exited",
                        }
                        .to_owned(),
                    ]),
                    // A running job has a reason only before it has started.
                    Some(reason) => lines.extend([
                        format!("it is waiting for its agent: {reason}"),
                        format!("it will run {location}"),
                    ]),
                    None => lines.push(format!("running {location}")),
                }
                if job.starts > 1 {
                    lines.push(format!("this is its start number {}", job.starts));
                }
                if self.ended {
                    lines.push(
                        "the task has exited, but its output is not transferred yet; if this \
                         persists, check that the agent is connected with `allot node list`"
                            .to_owned(),
                    );
                    lines.extend(unreachable(job).await);
                }
                return lines;
            }
            _ => {}
        }
        if !self.connected {
            lines.push(
                "the queue is not connected to a master, so it receives no offers; check the \
                 master"
                    .to_owned(),
            );
        }
        if let Some(reason) = &job.reason {
            lines.push(format!("it was requeued because {reason}"));
        }
        if let Some((name, max)) = &self.exhausted_limit {
            let max = Fixed::from_thousandths(*max);
            lines.push(match crate::internal::core::limits::is_of_cluster(name) {
                true if max == Fixed::default() => {
                    format!(
                        "its cluster is paused, because its ArrayThrottle or JobMaterializeLimit is \
                         0; raise that one, as in `condor_qedit {} ArrayThrottle 4`",
                        job.cluster
                    )
                }
                true => format!(
                    "its array limit or max_materialize lets {max} jobs of its cluster run at a time"
                ),
                false => format!(
                    "other jobs have used up the concurrency limit {name} ({max}); set it with \
                     `allot batch --limit {name}=N`"
                ),
            });
        }
        lines.extend_from_slice(&self.usage_limits);
        if self.is_over_quota {
            lines.push(
                "running it would exceed its account's quota; see `allot job account`".to_owned(),
            );
        }
        if let Some((key, n)) = self.held_offers {
            lines.push(format!(
                "free resources on {n} agents are held until all nodes of parallel job {key} fit"
            ));
        }
        if self.needs_agents() {
            match cluster.agents().await {
                Ok(agents) => {
                    lines.extend(self.closest_fit(&agents));
                    lines.extend(self.deactivated_gpus(&agents));
                }
                Err(error) => lines.push(format!("cannot list the agents: {error}")),
            }
        } else {
            lines.push(format!("it requests {}", self.requested));
        }
        if self.n_refusing > 0 {
            lines.push(format!(
                "{} of the agents and pools run without root as another user, and refuse it; add an \
                 agent that runs as root or as the job's user",
                self.n_refusing
            ));
        }
        if self.n_outdated > 0 {
            lines.push(format!(
                "{} of the agents and pools are too old for Slurm's commands or for projects; upgrade them",
                self.n_outdated
            ));
        }
        if self.n_leaving > 0 && !self.has_run_time {
            lines.push(format!(
                "it declares no run time, and its role's longest one outlasts {} of the agents; \
                 declare a shorter one with --time, MaxRuntime, or `runtime_seconds` over gRPC",
                self.n_leaving
            ));
        } else if self.n_leaving > 0 {
            lines.push(format!(
                "its MaxRuntime outlasts {} of the agents, because of their lifetime or \
                 maintenance; lower it, or add an agent that stays longer",
                self.n_leaving
            ));
        }
        if let Some(reason) = &self.reason {
            // For a job that fits nowhere, the lines above are more specific than the master's.
            if !fits_nowhere(reason) {
                lines.extend([reason.cause.clone(), reason.advice.clone()]);
            } else if self.has_pools {
                lines.push(reason.advice.clone());
            }
        }
        match self.ahead {
            Some(0) => lines.push("it is first in its queue".to_owned()),
            Some(n) => lines.push(format!("{n} idle jobs are ahead of it")),
            None => {}
        }
        lines
    }

    /// Whether to compare the job with every agent. On a large cluster, the master's reason is
    /// enough for a plain job that only waits for its turn.
    fn needs_agents(&self) -> bool {
        let is_plain = self.requirements.is_none() && self.nodes <= 1 && self.ports == 0;
        self.n_agents <= LISTED_AGENTS_MAX
            || !is_plain
            || self.reason.as_ref().is_none_or(fits_nowhere)
    }

    /// Names an agent that offers fewer GPUs than it has, if the job needs any.
    fn deactivated_gpus(&self, agents: &[Agent]) -> Option<String> {
        let has_any = |agent: &&Agent| {
            agent
                .attributes
                .iter()
                .any(|it| it.starts_with("allot.deactivated_gpus:"))
        };
        let needs_gpus = !self.requested.scalar(&ResourceName::GPUS).is_zero();
        let host = &agents.iter().find(has_any).filter(|_| needs_gpus)?.hostname;
        Some(format!(
            "agent {host} has deactivated GPUs; see `allot node gpu list {host}`"
        ))
    }

    /// Describes the job's request and what the closest-fitting agent is missing.
    fn closest_fit(&self, agents: &[Agent]) -> Vec<String> {
        let requested = &self.requested;
        let mut active: Vec<&Agent> = agents.iter().filter(|agent| agent.active).collect();
        if active.is_empty() {
            let advice = if self.has_pools {
                ""
            } else {
                "; start one with `allot agent`"
            };
            return vec![format!(
                "it requests {requested}, but no agent is active{advice}"
            )];
        }
        if let Some(requirements) = &self.requirements {
            let n_active = active.len();
            let matching = matching_agents(requirements, &active, &self.environment);
            if matching.is_empty() {
                return describe_conditions(requirements, &active, &self.environment);
            }
            active = matching;
            if active.len() < n_active {
                let mut lines = vec![format!(
                    "its requirements match {} of {n_active} agents",
                    active.len()
                )];
                lines.extend(self.closest_fit_among(&active));
                return lines;
            }
        }
        self.closest_fit_among(&active)
    }

    /// Describes the closest fit among the agents that meet the job's requirements.
    fn closest_fit_among(&self, active: &[&Agent]) -> Vec<String> {
        let requested = &self.requested;
        let n_ports = |agent: &&&Agent| agent.total.ports().count();
        let max = active
            .iter()
            .map(|agent| n_ports(&agent))
            .max()
            .unwrap_or(0);
        if max < self.ports {
            return vec![format!(
                "it needs {} ports for its services, but no agent offers more than {max}; start \
                 one with more, as in --resources 'ports:[31000-32000]'",
                self.ports
            )];
        }
        if let Some(request) = &self.node_request {
            return vec![describe_layout(request, active)];
        }
        if self.nodes > 1 {
            let fit = |available: &Resources| {
                requested
                    .scalars()
                    .filter_map(|(name, amount)| {
                        available
                            .scalar(name)
                            .thousandths()
                            .checked_div(amount.thousandths())
                    })
                    .chain(self.is_slurm.then_some(1))
                    .min()
                    .unwrap_or(0)
            };
            let n_fit_now: u64 = active.iter().map(|agent| fit(&agent.unused)).sum();
            let n_fit_when_empty: u64 = active.iter().map(|agent| fit(&agent.total)).sum();
            let advice = if n_fit_when_empty < self.nodes {
                "; request fewer nodes or add agents"
            } else {
                ""
            };
            return vec![format!(
                "its {} nodes start together and request {requested} each; the agents have room for \
                 {n_fit_now} now, and for {n_fit_when_empty} when empty{advice}",
                self.nodes
            )];
        }
        let has_room = |agent: &&&Agent| {
            agent.unused.contains(requested) && agent.unused.ports().count() >= self.ports
        };
        if let Some(agent) = active.iter().find(has_room) {
            if self.reason.is_some()
                || self.n_leaving > 0
                || self.n_refusing + self.n_outdated > 0
                || self.is_over_quota
                || !self.usage_limits.is_empty()
                || self.exhausted_limit.is_some()
                || self.ahead > Some(0)
            {
                return vec![format!("it requests {requested}")];
            }
            return vec![format!(
                "it requests {requested}, and agent {} has room; waiting for an offer",
                agent.hostname
            )];
        }
        let large_enough: Vec<&&Agent> = active
            .iter()
            .filter(|agent| agent.total.contains(requested))
            .collect();
        let shortfalls = |agent_resources: &Resources| {
            let parts = agent_resources.shortfalls(requested);
            let parts: Vec<String> = parts.iter().map(ToString::to_string).collect();
            parts.join(", ")
        };
        let n_shortfalls = |agent: &&&Agent| agent.unused.shortfalls(requested).len();
        if let Some(agent) = large_enough
            .iter()
            .min_by_key(|agent| (n_shortfalls(agent), &agent.id))
        {
            return vec![
                format!(
                    "it requests {requested}; {} of {} agents are large enough, but none has room now",
                    large_enough.len(),
                    active.len()
                ),
                format!(
                    "agent {} is the closest fit: {}",
                    agent.hostname,
                    shortfalls(&agent.unused)
                ),
            ];
        }
        let nearest = active.iter().max_by_key(|agent| {
            let missing = agent.total.shortfalls(requested).len();
            (Reverse(missing), Reverse(&agent.id))
        });
        let mut lines = vec![format!(
            "it requests {requested}, which none of {} agents has even when empty; request less or \
             add a larger agent",
            active.len()
        )];
        if let Some(agent) = nearest {
            lines.push(format!(
                "agent {} is the closest fit: {}",
                agent.hostname,
                shortfalls(&agent.total)
            ));
        }
        lines
    }
}

/// Says whether these agents hold a job whose nodes are sized when it starts.
fn describe_layout(request: &NodeRequest, agents: &[&Agent]) -> String {
    let n_nodes = |free: fn(&Agent) -> &Resources| {
        let machines = agents
            .iter()
            .map(|it| NodeMachine::new(free(it).into(), (&it.total).into()));
        Some(request.lay_out(&Vec::from_iter(machines))?.len())
    };
    let agent = if request.is_exclusive {
        "a whole agent"
    } else {
        "an agent"
    };
    match (n_nodes(|it| &it.unused), n_nodes(|it| &it.total)) {
        (Some(n), _) => format!("its nodes are sized when it starts, and {n} would hold it now"),
        (None, Some(1)) => format!("it needs {agent}, and none has room for it now"),
        (None, Some(n)) => format!(
            "its {n} nodes start together, each on {agent} of its own, and too few have room now"
        ),
        (None, None) => format!(
            "the {} agent(s) that it may use cannot hold it even when empty; request less or add agents",
            agents.len()
        ),
    }
}

fn fits_nowhere(reason: &WaitReason) -> bool {
    ["too-large", "no-agent"].contains(&reason.kind.as_str())
}

/// The cause and the fix, if the queue cannot connect to the agent of a job.
async fn unreachable(job: &JobView) -> Option<String> {
    const TIMEOUT: Duration = Duration::from_secs(1);
    let url = job.agent_url.as_deref()?;
    let connected = tokio::time::timeout(TIMEOUT, Sandbox::connect(url)).await;
    (!matches!(connected, Ok(Ok(_)))).then(|| {
        format!(
            "the queue cannot connect to the agent at {url}; if the agent is behind NAT or a \
             firewall, open that port, or restart it with `--relay always`"
        )
    })
}

fn machine_ad(agent: &Agent) -> ClassAd {
    let attributes = agent.attributes.iter();
    let attributes = attributes.filter_map(|attribute| attribute.split_once(':'));
    let attributes = attributes.map(|(name, value)| (name.to_owned(), scalar(value)));
    let local_hostname = nix::unistd::gethostname().ok();
    let is_near = agent.hostname == "localhost"
        || local_hostname.is_some_and(|local_hostname| local_hostname == *agent.hostname);
    machine(
        (&agent.hostname, is_near),
        (&agent.total, &agent.total),
        attributes,
    )
}

fn matching_agents<'a>(
    requirements: &ClassAd,
    agents: &[&'a Agent],
    environment: &AdEnvironment,
) -> Vec<&'a Agent> {
    let is_match = |agent: &&&Agent| matches(requirements, &machine_ad(agent), environment);
    agents.iter().filter(is_match).copied().collect()
}

/// Describes how many agents meet each condition, the rarest first, and what would have to change.
fn describe_conditions(
    requirements: &ClassAd,
    agents: &[&Agent],
    environment: &AdEnvironment,
) -> Vec<String> {
    let n = agents.len();
    let machines: Vec<ClassAd> = agents.iter().map(|agent| machine_ad(agent)).collect();
    let mut failing_by_condition = Vec::new();
    // How many conditions each machine fails.
    let mut failures = vec![0; n];
    for condition in requirements
        .get("Requirements")
        .into_iter()
        .flat_map(AdExpression::conditions)
    {
        let fails = |index: &usize| {
            condition
                .evaluate(requirements, Some(&machines[*index]), environment)
                .as_bool()
                != Some(true)
        };
        let failing: Vec<usize> = (0..n).filter(fails).collect();
        failing.iter().for_each(|index| failures[*index] += 1);
        failing_by_condition.push((condition, failing));
    }
    failing_by_condition.sort_by_key(|(_, failing)| Reverse(failing.len()));
    let mut lines = vec![format!(
        "none of {n} agents meets its requirements; change them with `allot job edit`, or add \
         machine attributes with `allot agent --attributes`"
    )];
    for (condition, failing) in failing_by_condition.into_iter().take(5) {
        let mut line = format!("`{condition}` matches {} of {n}", n - failing.len());
        if !failing.is_empty() {
            for name in condition.names_beyond(requirements).iter().take(3) {
                line += &format!("; {}", describe_values(name, &machines));
            }
            let n_would_match = failing
                .iter()
                .filter(|index| failures[**index] == 1)
                .count();
            if n_would_match > 0 {
                line += &format!("; without it {n_would_match} would match");
            }
        }
        lines.push(line);
    }
    lines
}

/// Summarizes the values of an attribute across machines.
fn describe_values(name: &str, machines: &[ClassAd]) -> String {
    const VALUES_MAX: usize = 5;
    let value_text: BTreeSet<String> = machines
        .iter()
        .filter_map(|ad| Some(ad.get(name)?.to_string()))
        .collect();
    let numbers: Option<Vec<f64>> = value_text
        .iter()
        .map(|value_text| value_text.parse().ok())
        .collect();
    let mut numbers = numbers.unwrap_or_default();
    numbers.sort_by(f64::total_cmp);
    match numbers.as_slice() {
        _ if value_text.is_empty() => format!("no agent has {name}"),
        [only] => format!("{name} is {only}"),
        [min, .., max] => format!("{name} is {min} to {max}"),
        [] => {
            let more = if value_text.len() > VALUES_MAX {
                " or others"
            } else {
                ""
            };
            format!(
                "{name} is {}{more}",
                value_text
                    .into_iter()
                    .take(VALUES_MAX)
                    .collect::<Vec<_>>()
                    .join(", ")
            )
        }
    }
}

/// Explains why a job is no longer in the queue.
pub(crate) fn explain_finished(job: &JobView) -> String {
    let exit_description = match (job.exit_code, job.exit_signal) {
        (_, Some(signal)) => format!("its last run was killed by signal {signal}"),
        (Some(code), None) => format!("its last run exited with code {code}"),
        (None, None) => "it never ran to completion".to_owned(),
    };
    match &job.reason {
        Some(reason) => format!("{}: {reason}; {exit_description}", job.state),
        None => format!("{}: {exit_description}", job.state),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(n_agents: usize, kind: Option<&str>) -> JobDiagnosis {
        let reason = kind.map(|kind| {
            let mut reason = WaitReason::default();
            kind.clone_into(&mut reason.kind);
            reason
        });
        JobDiagnosis {
            n_agents,
            reason,
            ..JobDiagnosis::default()
        }
    }

    #[test]
    fn a_large_cluster_is_listed_only_if_the_masters_reason_is_not_enough() {
        let large = LISTED_AGENTS_MAX + 1;
        assert!(!waiting(large, Some("queued")).needs_agents());
        assert!(waiting(LISTED_AGENTS_MAX, Some("queued")).needs_agents());
        assert!(waiting(large, Some("too-large")).needs_agents());
        assert!(waiting(large, None).needs_agents());
        let constrained = JobDiagnosis {
            requirements: Some(ClassAd::default()),
            ..waiting(large, Some("queued"))
        };
        assert!(constrained.needs_agents());
    }
}
