//! The results of an experiment.

use std::collections::BTreeMap;

use serde::Serialize;

/// The results of a scenario. Shares and utilisations are fractions of 1, and times are in seconds.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LabReport {
    /// The root seed.
    pub seed: u64,
    /// The allocation module.
    pub allocator: String,
    /// The number of machines.
    pub agents: usize,
    /// The number of frameworks.
    pub frameworks: usize,
    /// How long jobs arrived.
    pub time: f64,
    /// When the report ends.
    pub ended_at: f64,
    /// Events that were simulated.
    pub steps: u64,
    /// How much of the cluster tasks used.
    pub utilisation: Vec<ResourceReport>,
    /// The results of each framework group.
    pub groups: Vec<GroupReport>,
    /// The results of each role.
    pub roles: Vec<ScenarioRoleReport>,
    /// Fairness among the roles and frameworks with waiting tasks.
    pub fairness: Fairness,
    /// The cluster over time.
    pub moments: Vec<ClusterSample>,
}

/// The utilisation of one resource while jobs arrived.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ResourceReport {
    /// `cpus` or `mem`.
    pub resource: String,
    /// The mean fraction in use.
    pub mean: f64,
    /// The mean over the samples in which tasks waited, or 0 if there were none.
    pub mean_while_waiting: f64,
    /// The peak fraction in use.
    pub peak: f64,
}

/// Percentiles of a set of values.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct Percentiles {
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The maximum.
    pub max: f64,
}

/// The combined results of the frameworks in one group.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct GroupReport {
    /// The group's name in the scenario.
    pub name: String,
    /// The group's role.
    pub role: String,
    /// The number of frameworks.
    pub frameworks: usize,
    /// The number of submitted jobs.
    pub jobs: usize,
    /// Jobs whose every task finished.
    pub jobs_done: usize,
    /// Tasks that ran.
    pub tasks_run: usize,
    /// Tasks that still waited at the end.
    pub tasks_waiting: usize,
    /// The time from a job's submission until a task runs.
    pub wait: Percentiles,
    /// The time from a job's submission to the end of its last task.
    pub job: Percentiles,
    /// The longest wait of any task, including those still waiting.
    pub longest_wait: f64,
    /// The longest time that a framework had a waiting task that fitted into the unused resources
    /// of some machine. Absent unless the scenario enables it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub longest_starved: Option<f64>,
}

/// The results of one role while jobs arrived.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ScenarioRoleReport {
    /// The role's name.
    pub name: String,
    /// The role's weight.
    pub weight: f64,
    /// The mean dominant share used by its tasks.
    pub share_mean: f64,
    /// The mean over the samples in which it had waiting tasks. Absent if there were none.
    pub share_while_waiting: Option<f64>,
    /// The peak dominant share.
    pub share_peak: f64,
    /// The mean dominant share that was offered to the role and not used.
    pub offered_unused: f64,
}

/// Jain's index over dominant shares divided by weights: 1 when all are equal, `1/n` when one has
/// everything (Jain, Chiu, Hawe 1984).
///
/// Only roles and frameworks with waiting tasks count, since a satisfied one has no claim to an
/// equal share.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct Fairness {
    /// The mean over the samples in which at least two roles waited. Absent if there were none.
    pub roles_mean: Option<f64>,
    /// The minimum over those samples.
    pub roles_least: Option<f64>,
    /// The mean over the samples and roles in which at least two frameworks of one role waited.
    pub frameworks_mean: Option<f64>,
    /// The minimum over those samples and roles.
    pub frameworks_least: Option<f64>,
}

/// One sample of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ClusterSample {
    /// The time since the start.
    pub at: f64,
    /// The fraction of all cpus in use.
    pub cpus: f64,
    /// The fraction of all memory in use.
    pub mem: f64,
    /// The number of waiting tasks.
    pub waiting: usize,
    /// The dominant share per role.
    pub shares: BTreeMap<String, f64>,
}

impl LabReport {
    /// The report as a human-readable table.
    pub fn table(&self) -> String {
        super::table::table(self)
    }

    /// Utilisation and shares over time as an SVG document.
    pub fn svg(&self) -> String {
        super::plot::svg(self)
    }
}
