//! A job of `sbatch`, `srun` or `salloc`, and what the queue tells each of its nodes.
//!
//! The script and the environment are private, so they are in the job's variables instead.

use allotment_proto::internal::allot::SlurmSettings;
use allotment_proto::internal::allot::slurm_settings::Warning;
use serde::{Deserialize, Serialize};

use super::file_pattern::FileNameValues;
use crate::summary::JobPhase;

/// The internal command of `allot` that runs on each node.
pub const NODE_COMMAND: &str = "job-node";
/// The variable with that command's [`NodeLaunch`], as JSON.
pub const LAUNCH_VARIABLE: &str = "ALLOT_JOB_LAUNCH";
/// The label with the cores of each node, such as `32,48`, once the queue has chosen them.
pub const NODE_CPUS_LABEL: &str = "node-cpus";
/// The time between SIGTERM and SIGKILL: Slurm's default `KillWait`.
pub const KILL_WAIT: std::time::Duration = std::time::Duration::from_secs(30);
/// Starts the names of the job attributes in which the supervisor reports its steps.
pub const STEPS_PREFIX: &str = "ChirpSlurmSteps";

/// Slurm's name for a state, and its abbreviation.
pub const fn state_names(phase: JobPhase) -> (&'static str, &'static str) {
    match phase {
        JobPhase::Pending => ("PENDING", "PD"),
        JobPhase::Running => ("RUNNING", "R"),
        JobPhase::Stopping => ("COMPLETING", "CG"),
        JobPhase::Completed => ("COMPLETED", "CD"),
        JobPhase::Failed | JobPhase::LaunchFailed => ("FAILED", "F"),
        JobPhase::Cancelled => ("CANCELLED", "CA"),
        JobPhase::TimedOut => ("TIMEOUT", "TO"),
        JobPhase::OutOfMemory => ("OUT_OF_MEMORY", "OOM"),
        JobPhase::NodeFailed => ("NODE_FAIL", "NF"),
    }
}

/// `00:01:02` or `1-02:03:04`.
pub fn long_duration(seconds: u64) -> String {
    let (hours, minutes) = (seconds / 3600, seconds / 60 % 60);
    let clock = format!("{:02}:{minutes:02}:{:02}", hours % 24, seconds % 60);
    match hours / 24 {
        0 => clock,
        days => format!("{days}-{clock}"),
    }
}

/// A job's [`SlurmSettings`], as its nodes get them in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlurmJob {
    /// It has no script, and lasts until its client releases it.
    pub is_allocation: bool,
    /// It runs again after it lost a node.
    pub requeues: bool,
    /// Its output files are not truncated.
    pub appends: bool,
    /// The partition's name.
    pub partition: String,
    /// The number of tasks on each node.
    pub tasks_per_node: Vec<u32>,
    /// Whether the submitter chose the number of tasks.
    pub has_task_count: bool,
    /// `--ntasks-per-node`.
    pub ntasks_per_node: Option<u32>,
    /// `--cpus-per-task`.
    pub cpus_per_task: Option<u32>,
    /// `--gpus-per-task`.
    pub gpus_per_task: Option<u32>,
    /// MiB, unless the memory was requested for each node.
    pub mem_per_cpu: Option<u64>,
    /// The pattern of the input file.
    pub input: Option<String>,
    /// The pattern of the output file.
    pub output: Option<String>,
    /// The pattern of the error file.
    pub error: Option<String>,
    /// `--signal`.
    pub warning: Option<WarningSignal>,
    /// The script's path.
    pub script: Option<String>,
    /// The host that it was submitted on.
    pub submit_host: String,
    /// The directory that it was submitted in.
    pub submit_dir: String,
    /// Options that are only displayed, by their long names.
    pub labels: std::collections::BTreeMap<String, String>,
}

/// A signal before the time limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarningSignal {
    /// Its number.
    pub signal: i32,
    /// How long before the limit.
    pub seconds: u32,
    /// It goes to the batch script, and not to the steps.
    pub is_for_script: bool,
}

/// Converts between two types that have the same fields.
macro_rules! same_fields {
    ($from:ty => $to:ty, $warning:ident) => {
        same_fields! {
            $from => $to, $warning; is_allocation requeues appends partition tasks_per_node
            has_task_count ntasks_per_node cpus_per_task gpus_per_task mem_per_cpu input output error
            script submit_host submit_dir labels
        }
    };
    ($from:ty => $to:ty, $warning:ident; $($field:ident)*) => {
        impl From<$from> for $to {
            fn from(job: $from) -> Self {
                let warning = job.warning.map(|it| $warning {
                    signal: it.signal,
                    seconds: it.seconds,
                    is_for_script: it.is_for_script,
                });
                Self { warning, $($field: job.$field),* }
            }
        }
    };
}

same_fields!(SlurmJob => SlurmSettings, Warning);
same_fields!(SlurmSettings => SlurmJob, WarningSignal);

/// Whether `edited` differs from `current` only in settings that a job reads when it starts.
pub(crate) fn is_valid_edit(current: &SlurmSettings, edited: &SlurmSettings) -> bool {
    let fixed = |settings: &SlurmSettings| SlurmSettings {
        input: None,
        output: None,
        error: None,
        appends: false,
        warning: None,
        ..settings.clone()
    };
    fixed(current) == fixed(edited)
}

impl SlurmJob {
    /// The settings in the value of the job's attribute `SlurmJob`.
    pub fn from_literal(literal: &str) -> Option<Self> {
        serde_json::from_str(&serde_json::from_str::<String>(literal).ok()?).ok()
    }

    /// The paths of the script's standard output and error.
    pub fn output_paths(&self, directory: &str, values: &FileNameValues<'_>) -> [String; 2] {
        let default = values.index.map_or("slurm-%j.out", |_| "slurm-%A_%a.out");
        let output = self.output.as_deref().unwrap_or(default);
        [output, self.error.as_deref().unwrap_or(output)].map(|pattern| match pattern {
            "none" => "/dev/null".to_owned(),
            _ => values.path(directory, pattern),
        })
    }
}

/// One node of a running job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AllocatedNode {
    /// The agent's host name.
    pub name: String,
    /// `HOST:PORT` of its supervisor, if the job has several nodes.
    pub address: Option<String>,
    /// Cores.
    pub cpus: u32,
    /// MiB.
    pub memory: u64,
    /// Whole GPUs.
    pub gpus: u32,
}

/// A job's place in its array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrayMembership {
    /// Its index.
    pub index: u32,
    /// The number of jobs.
    pub count: u32,
    /// As [`super::array::ArrayIndices::bounds`].
    pub bounds: (u32, u32, u32),
}

/// One run of a job, as one of its nodes sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeLaunch {
    /// The cluster.
    pub cluster: u32,
    /// Slurm's job id, which differs from the cluster in an array.
    pub job_id: u32,
    /// Set in an array.
    pub array: Option<ArrayMembership>,
    /// The job's name.
    pub name: String,
    /// Its owner.
    pub user: String,
    /// Its accounting group, without the user.
    pub account: Option<String>,
    /// Its working directory.
    pub directory: String,
    /// The number of earlier runs.
    pub restarts: u32,
    /// Whether the operator has declared that its agent shares the submitters' files.
    pub shares_files: bool,
    /// Seconds.
    pub time_limit: Option<u32>,
    /// The index of this node.
    pub node: u32,
    /// All nodes.
    pub nodes: Vec<AllocatedNode>,
    /// The other settings.
    pub job: SlurmJob,
}

impl NodeLaunch {
    /// The values for the file names of the batch script.
    pub fn file_name_values(&self) -> FileNameValues<'_> {
        FileNameValues {
            cluster: self.cluster,
            index: self.array.map(|array| array.index),
            job_id: self.job_id,
            host: self.nodes.first().map_or("", |node| &node.name),
            user: &self.user,
            name: &self.name,
            ..FileNameValues::default()
        }
    }
}

/// Why a node could not start. It leaves a file with this name in its sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeFailure {
    /// The working directory cannot be entered.
    Directory,
    /// The working directory has the submitter's path, but is another directory.
    OtherDirectory,
    /// The input file cannot be opened.
    Input,
    /// The output file cannot be opened.
    Output,
    /// The error file cannot be opened.
    Error,
    /// It cannot listen on its port, or reach the other nodes.
    Network,
    /// Anything else, such as a full disk.
    Setup,
}

impl NodeFailure {
    const ALL: [Self; 7] = [
        Self::Directory,
        Self::OtherDirectory,
        Self::Input,
        Self::Output,
        Self::Error,
        Self::Network,
        Self::Setup,
    ];

    const fn step(self) -> &'static str {
        match self {
            Self::Directory => "directory",
            Self::OtherDirectory => "unshared",
            Self::Input => "input",
            Self::Output => "output",
            Self::Error => "error",
            Self::Network => "network",
            Self::Setup => "setup",
        }
    }

    /// The name of the file that reports it, with the system's error number.
    pub fn file_name(self, errno: i32) -> String {
        format!(
            "{}{}_{errno}",
            crate::internal::core::FAILURE_PREFIX,
            self.step()
        )
    }

    pub(crate) fn from_step(step: &str) -> Self {
        let known = Self::ALL.into_iter().find(|it| it.step() == step);
        known.unwrap_or(Self::Setup)
    }
}
