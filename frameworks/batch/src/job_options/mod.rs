//! Options of a job that HTCondor lacks: arrays, dependencies, time limits and Slurm's settings.
//!
//! `JobSpec` is a released type, so they are stored among its `policies`, each as a literal that is
//! valid in both JSON and ClassAds.
//!
//! - [`mod@array`]: the indices of a job array. [`dependency`]: the jobs that a cluster waits for.
//! - [`slurm`]: a job of `sbatch`, `srun` or `salloc`. [`file_pattern`]: the names of its files.
//! - [`nodes`]: the number and sizes of its nodes. [`mail`]: who hears of its events.

pub mod array;
pub mod dependency;
pub mod file_pattern;
pub mod mail;
pub mod nodes;
pub mod slurm;

use allotment_proto::allot::{JobSpec, JobVariable};
use serde::de::DeserializeOwned;

/// The procs of the cluster, as [`array::ArrayIndices`]. Without it they are numbered from 0.
pub const ARRAY_INDICES: &str = "ArrayIndices";
/// How many jobs of the cluster may run at once.
pub const ARRAY_THROTTLE: &str = "ArrayThrottle";
/// The cluster's [`dependency::Dependencies`].
pub const DEPENDENCIES: &str = "Dependencies";
/// Whether jobs are removed once their dependencies can no longer be satisfied.
pub const REMOVE_IF_UNSATISFIABLE: &str = "RemoveIfUnsatisfiable";
/// The seconds after which a run is killed and fails.
pub const TIME_LIMIT: &str = "TimeLimit";
/// The cluster's [`slurm::SlurmJob`], as JSON in a string.
pub const SLURM_JOB: &str = "SlurmJob";
/// The cluster's [`nodes::NodeRequest`], as JSON in a string.
pub const SLURM_NODES: &str = "SlurmNodes";
/// The cluster's [`mail::MailRequest`], as JSON in a string.
pub const SLURM_MAIL: &str = "SlurmMail";
/// The working directory inside the job's image.
pub const CONTAINER_WORKDIR: &str = "ContainerWorkdir";

const ALL: [&str; 8] = [
    ARRAY_INDICES,
    ARRAY_THROTTLE,
    DEPENDENCIES,
    TIME_LIMIT,
    SLURM_JOB,
    SLURM_NODES,
    SLURM_MAIL,
    CONTAINER_WORKDIR,
];

/// The option with this name in any case, as the names of attributes are compared.
pub(crate) fn option_named(name: &str) -> Option<&'static str> {
    ALL.into_iter().find(|it| it.eq_ignore_ascii_case(name))
}

/// The expression of one of a job's policies.
pub fn policy_text<'a>(spec: &'a JobSpec, name: &str) -> Option<&'a str> {
    let mut policies = spec.policies.iter().flat_map(|list| &list.items);
    policies
        .find(|policy| policy.name == name)
        .map(|policy| policy.value.as_str())
}

/// The value of an option, if it is set and has this type.
pub fn get<T: DeserializeOwned>(spec: &JobSpec, name: &str) -> Option<T> {
    serde_json::from_str(policy_text(spec, name)?).ok()
}

/// Sets an option, or another policy with a literal value.
pub fn set(spec: &mut JobSpec, name: &str, value: impl Into<serde_json::Value>) {
    let items = &mut spec.policies.get_or_insert_default().items;
    items.retain(|policy| policy.name != name);
    items.push(JobVariable {
        name: name.to_owned(),
        value: value.into().to_string(),
    });
}

/// Whether a job has any of these options. An earlier queue would ignore them.
pub fn has_any(spec: &JobSpec) -> bool {
    let mut policies = spec.policies.iter().flat_map(|list| &list.items);
    policies.any(|policy| ALL.contains(&policy.name.as_str()))
}
