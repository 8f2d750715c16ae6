//! What-if replays: the simulator runs the tasks of the last hours twice, under the current rules
//! and under proposed ones.
//!
//! A task arrives when its framework first reported waiting tasks of its size, and runs as long as
//! it really ran. Cores and memory are modelled; constraints, reservations and tasks that were
//! never launched are not.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use allotment_master::internal::core::rows::{
    ClusterSummary, CpuMemSize, RUN_HISTORY_MAX, TaskRunRecord, UiAgentRow, UiTaskRow,
};
use allotment_proto::convert::is_terminal;
use allotment_types::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use super::format::{amounts, format_quota};
use super::history::RETENTION;

/// For a larger cluster, only every nth agent and task is replayed, with that fraction of each
/// quota, so that the master's process does not simulate for minutes.
const AGENTS_MAX: usize = 100;

/// Runs a scenario and returns its report, as `allotment_sim::lab::run_in_memory` does. The binary
/// supplies it, so that this crate compiles without the simulator and the frameworks.
pub type Simulator = fn(
    scenario: &str,
    traces: &BTreeMap<String, String>,
    allocator_config: &Value,
) -> Result<Value, Box<dyn std::error::Error>>;

/// Why past tasks cannot be replayed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplayComparisonError {
    #[error(
        "no task ran in that period, so there is nothing to replay; choose a longer period, or \
         try again after tasks have run"
    )]
    NoTasks,
    #[error(transparent)]
    Quota(#[from] super::format::QuotaTextError),
    #[error("{message}")]
    Simulator { message: String },
}

/// The parts of the simulator's report that the UI shows.
#[derive(Debug, Deserialize)]
struct ReplayReport {
    groups: Vec<ReplayedRole>,
    moments: Vec<ReplaySample>,
}

#[derive(Debug, Deserialize)]
struct ReplayedRole {
    role: String,
    wait: Value,
    tasks_waiting: usize,
}

#[derive(Debug, Deserialize)]
struct ReplaySample {
    at: f64,
    cpus: f64,
    waiting: usize,
    shares: BTreeMap<String, f64>,
}

/// The proposed changes.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReplayProposal {
    /// How far back to replay.
    pub(crate) seconds: u64,
    pub(crate) allocator: String,
    /// Roles that are not listed are unchanged.
    pub(crate) roles: Vec<RoleRule>,
}

/// A role's weight and quota, with the amounts as the user typed them.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RoleRule {
    pub(crate) name: String,
    pub(crate) weight: f64,
    pub(crate) guarantee: String,
    pub(crate) limit: String,
}

/// The master's records of the last hours.
#[derive(Debug)]
pub(crate) struct RecentActivity<'a> {
    pub(crate) summary: &'a ClusterSummary,
    pub(crate) agents: &'a [UiAgentRow],
    pub(crate) live: &'a [UiTaskRow],
    pub(crate) ended: Vec<TaskRunRecord>,
    /// The allocation module, and its settings.
    pub(crate) allocator: (&'a str, &'a Value),
}

/// Machines and tasks, in the form of a scenario file and its traces.
#[derive(Debug)]
struct ReplayRecording {
    from: Timestamp,
    time: Duration,
    one_in: usize,
    machines: BTreeMap<CpuMemSize, usize>,
    /// The trace of each role.
    traces: BTreeMap<String, String>,
    n_tasks: usize,
}

impl ReplayRecording {
    fn of(past: RecentActivity<'_>, span: Duration) -> Result<Self, ReplayComparisonError> {
        let now = past.summary.now;
        let mut runs = past.ended;
        let mut from = Timestamp::ZERO + now.since(Timestamp::ZERO + span.min(RETENTION));
        if runs.len() >= RUN_HISTORY_MAX {
            from = from.max(runs[0].changed_at);
        }
        runs.extend(past.live.iter().map(|task| TaskRunRecord {
            changed_at: if is_terminal(task.state) {
                task.run.changed_at
            } else {
                now
            },
            ..task.run.clone()
        }));
        let reachable = past
            .agents
            .iter()
            .filter(|agent| agent.state != "unreachable");
        let mut sizes: Vec<CpuMemSize> = reachable.map(|agent| agent.total).collect();
        sizes.retain(|size| *size != CpuMemSize::default());
        sizes.sort_unstable();
        let one_in = sizes.len().div_ceil(AGENTS_MAX).max(1);
        let mut machines = BTreeMap::new();
        for size in sizes.into_iter().rev().step_by(one_in) {
            *machines.entry(size).or_default() += 1;
        }
        runs.retain(|run| {
            let fits = |size: &CpuMemSize| size.cpus >= run.size.cpus && size.mem >= run.size.mem;
            run.changed_at > from && run.size != CpuMemSize::default() && machines.keys().any(fits)
        });
        let first = runs.iter().map(|run| run.wanted_at).min();
        let from = from.max(first.ok_or(ReplayComparisonError::NoTasks)?);
        runs.sort_by(|a, b| {
            (&a.role, a.wanted_at, a.launched_at).cmp(&(&b.role, b.wanted_at, b.launched_at))
        });
        let mut traces = BTreeMap::new();
        for run in runs.iter().step_by(one_in) {
            let head = || "submit_s,tasks,duration_s,cpus,mem_mib\n".to_owned();
            let trace = traces.entry(run.role.to_string()).or_insert_with(head);
            let at = run.wanted_at.since(from).as_secs_f64();
            let duration = run
                .changed_at
                .since(run.launched_at.max(from))
                .as_secs_f64();
            let CpuMemSize { cpus, mem } = run.size;
            let _infallible = writeln!(trace, "{at:.3},1,{duration:.3},{cpus},{mem}");
        }
        Ok(Self {
            from,
            time: now.since(from),
            one_in,
            machines,
            traces,
            n_tasks: runs.len().div_ceil(one_in),
        })
    }

    /// The scenario line for a guarantee or a limit, or nothing if there are no amounts.
    fn quota(&self, key: &str, typed: &str) -> Result<String, ReplayComparisonError> {
        let replayed = amounts(typed)?.into_iter();
        let replayed = replayed.filter(|a| a.name == "cpus" || a.name == "mem");
        // A scenario treats 0 as unset.
        let part = |amount: f64| (amount / self.one_in as f64).max(0.001);
        let parts = replayed.map(|a| format!("{}:{:.3}", a.name, part(a.value)));
        Ok(match parts.collect::<Vec<_>>().join(";").as_str() {
            "" => String::new(),
            amounts => format!("{key} = \"{amounts}\"\n"),
        })
    }

    fn scenario(
        &self,
        roles: &[RoleRule],
        allocator: &str,
    ) -> Result<String, ReplayComparisonError> {
        let time = self.time.as_secs() + 1;
        let mut file = format!("time = \"{time}s\"\npatience = \"{time}s\"\n");
        // A JSON string is also a TOML string.
        file += &format!("allocator = {}\n", json!(allocator));
        for (CpuMemSize { cpus, mem }, count) in &self.machines {
            file +=
                &format!("[[agents]]\ncount = {count}\nresources = \"cpus:{cpus};mem:{mem}\"\n");
        }
        for role in roles {
            file += &format!(
                "[[roles]]\nname = {}\nweight = {:?}\n",
                json!(role.name),
                role.weight
            );
            file += &self.quota("guarantee", &role.guarantee)?;
            file += &self.quota("limit", &role.limit)?;
        }
        for (number, role) in self.traces.keys().map(|role| json!(role)).enumerate() {
            file +=
                &format!("[[frameworks]]\nname = \"f{number}\"\nrole = {role}\ntrace = {role}\n");
        }
        Ok(file)
    }

    fn to_json(&self, report: &ReplayReport) -> Value {
        let curve = |of: &dyn Fn(&ReplaySample) -> f64| -> Vec<f64> {
            let rounded = |moment| (of(moment) * 1000.0).round() / 1000.0;
            report.moments.iter().map(rounded).collect()
        };
        let roles = report.groups.iter().map(|group| {
            json!({
                "name": group.role,
                "share": curve(&|moment| moment.shares.get(&group.role).copied().unwrap_or(0.0)),
                "wait": group.wait,
                "unserved": group.tasks_waiting,
            })
        });
        json!({
            "times": curve(&|moment| self.from.as_secs_f64() + moment.at),
            "cpus": curve(&|moment| moment.cpus),
            "waiting": curve(&|moment| (moment.waiting * self.one_in) as f64),
            "roles": roles.collect::<Vec<_>>(),
        })
    }
}

/// Replays under both sets of rules. May take seconds.
///
/// # Errors
/// Fails with a message if there is nothing to replay, or if the proposal is invalid.
pub(crate) fn compare(
    past: RecentActivity<'_>,
    proposal: ReplayProposal,
    simulate: Simulator,
) -> Result<Value, ReplayComparisonError> {
    let (allocator, config) = past.allocator;
    let rules = past.summary.roles.iter().map(|role| RoleRule {
        name: role.name.clone(),
        weight: role.weight,
        guarantee: format_quota(&role.guarantees),
        limit: format_quota(&role.limits),
    });
    let today: Vec<RoleRule> = rules.collect();
    let all = today.iter().cloned().chain(proposal.roles);
    let proposed: BTreeMap<_, _> = all.map(|rule| (rule.name.clone(), rule)).collect();
    let proposed: Vec<RoleRule> = proposed.into_values().collect();
    let recording = ReplayRecording::of(past, Duration::from_secs(proposal.seconds))?;
    let play = |roles: &[RoleRule], allocator: &str| {
        let scenario = recording.scenario(roles, allocator)?;
        simulate(&scenario, &recording.traces, config)
            .and_then(|report| Ok(recording.to_json(&serde_json::from_value(report)?)))
            .map_err(|error| ReplayComparisonError::Simulator {
                message: error.to_string(),
            })
    };
    Ok(json!({
        "proposed": play(&proposed, &proposal.allocator)?,
        "today": play(&today, allocator)?,
        "seconds": recording.time.as_secs(),
        "tasks": recording.n_tasks,
        "agents": recording.machines.values().sum::<usize>(),
        "one_in": recording.one_in,
    }))
}
