//! Options of a job that HTCondor lacks: arrays, dependencies, time limits and Slurm's settings.
//! `job_options.proto` defines them.
//!
//! - [`mod@array`]: the indices of a job array. [`dependency`]: the jobs that a cluster waits for.
//! - [`slurm`]: a job of `sbatch`, `srun` or `salloc`. [`file_pattern`]: the names of its files.
//! - [`nodes`]: the number and sizes of its nodes. [`mail`]: who hears of its events.
//! - [`attributes`]: the options in a job's ad. `listed`: those of a listed job.

pub mod array;
pub mod attributes;
pub mod dependency;
pub mod file_pattern;
pub(crate) mod listed;
pub mod mail;
pub mod nodes;
pub mod slurm;

use std::sync::LazyLock;

use allotment_proto::internal::allot::{ClusterSubmission, JobOptions, JobSpec, JobVariable};

pub use attributes::{
    ARRAY_INDICES, ARRAY_THROTTLE, CONTAINER_WORKDIR, DEPENDENCIES, REMOVE_IF_UNSATISFIABLE,
    SLURM_JOB, SLURM_MAIL, SLURM_NODES, TIME_LIMIT,
};
use attributes::{OPTION_ATTRIBUTES, OptionAttribute};

use crate::internal::submit::spec::replaces_options;

/// A job's options.
pub fn of(spec: &JobSpec) -> &JobOptions {
    static NONE: LazyLock<JobOptions> = LazyLock::new(JobOptions::default);
    spec.options.as_deref().unwrap_or(&NONE)
}

/// A job's options, to set one.
pub fn of_mut(spec: &mut JobSpec) -> &mut JobOptions {
    spec.options.get_or_insert_default()
}

/// The indices in a cluster's template.
pub fn array_indices(template: &JobSpec) -> Option<array::ArrayIndices> {
    of(template).array_indices.as_ref()?.parse().ok()
}

/// What a cluster with this template waits for.
pub fn dependencies(template: &JobSpec) -> Option<dependency::Dependencies> {
    of(template).dependencies.as_ref()?.parse().ok()
}

/// The seconds after which a run of the job is killed.
pub fn time_limit(spec: &JobSpec) -> Option<u32> {
    of(spec).time_limit_seconds.filter(|seconds| *seconds > 0)
}

/// How many jobs of its cluster may run at once.
pub fn throttle(spec: &JobSpec) -> Option<u32> {
    lower_throttle(spec.max_running, of(spec))
}

/// The throttle of a job with this `max_running` and these options. Neither limit lifts the other.
pub(crate) fn lower_throttle(max_running: Option<u32>, options: &JobOptions) -> Option<u32> {
    max_running.into_iter().chain(options.array_throttle).min()
}

/// Whether it is a job of Slurm's commands.
pub fn is_slurm(spec: &JobSpec) -> bool {
    of(spec).slurm.is_some()
}

/// The settings of such a job.
pub fn slurm_job(spec: &JobSpec) -> Option<slurm::SlurmJob> {
    of(spec).slurm.clone().map(Into::into)
}

/// The request of a job whose nodes the queue is to choose.
pub fn node_request(spec: &JobSpec) -> Option<nodes::NodeRequest> {
    of(spec).node_sizing.map(Into::into)
}

/// `before`, with the options that `changes` has in place of its own.
pub(crate) fn merge(before: JobOptions, changes: JobOptions) -> JobOptions {
    macro_rules! merged {
        ($($field:ident)*) => { JobOptions { $($field: changes.$field.or(before.$field)),* } };
    }
    merged!(
        array_indices array_throttle dependencies remove_if_unsatisfiable time_limit_seconds slurm
        node_sizing mail container_workdir project submit_host is_redacted
    )
}

/// [`merge`] for the field of a job's description.
pub(crate) fn merge_if_set(
    before: Option<Box<JobOptions>>,
    changes: Option<Box<JobOptions>>,
) -> Option<Box<JobOptions>> {
    match (before, changes) {
        (Some(old), Some(new)) => Some(Box::new(merge(*old, *new))),
        (old, new) => old.or(new),
    }
}

/// The option with this name in any case, as the names of attributes are compared.
pub(crate) fn option_named(name: &str) -> Option<&'static OptionAttribute> {
    (OPTION_ATTRIBUTES.iter()).find(|it| it.is_user_option && it.name.eq_ignore_ascii_case(name))
}

/// Whether a job has an option that a queue before format 9 would ignore.
pub fn has_any(spec: &JobSpec) -> bool {
    let mut all = OPTION_ATTRIBUTES.iter().filter(|it| it.is_user_option);
    (spec.options.as_ref()).is_some_and(|options| all.any(|it| it.literal(options).is_some()))
}

/// The expression of one of a job's policies.
pub fn policy_text<'a>(spec: &'a JobSpec, name: &str) -> Option<&'a str> {
    let mut policies = spec.policies.iter().flat_map(|list| &list.items);
    policies
        .find(|policy| policy.name == name)
        .map(|policy| policy.value.as_str())
}

/// Sets a policy to a literal.
pub fn set_policy(spec: &mut JobSpec, name: &str, value: impl Into<serde_json::Value>) {
    let items = &mut spec.policies.get_or_insert_default().items;
    items.retain(|policy| policy.name != name);
    items.push(JobVariable {
        name: name.to_owned(),
        value: value.into().to_string(),
    });
}

/// The changes of a submission's jobs that replace the options of its template.
pub(crate) fn replacing_changes(
    cluster: &mut ClusterSubmission,
) -> impl Iterator<Item = &mut JobSpec> {
    let changes = (cluster.procs.iter_mut()).filter_map(|it| it.changes.as_mut());
    let patterns = cluster.tables.iter_mut().flat_map(|it| &mut it.patterns);
    changes.chain(patterns).filter(|it| replaces_options(it))
}

/// The first option in `changes` that only a template can set, unless it repeats the template's.
pub(crate) fn misplaced(changes: &JobSpec, template: &JobSpec) -> Option<&'static str> {
    // The queue has appended `-` and the owner to the template's name.
    let names = [
        template.spool.as_deref(),
        template.spool().split('-').next(),
    ];
    if changes.spool.is_some() && !names.contains(&changes.spool.as_deref()) {
        return Some(attributes::SPOOL);
    }
    let options = changes.options.as_ref()?;
    let differs = |option: &&OptionAttribute| {
        (option.literal(options)).is_some_and(|it| Some(it) != option.literal(of(template)))
    };
    let mut of_cluster = OPTION_ATTRIBUTES.iter().filter(|it| !it.is_per_job());
    of_cluster.find(differs).map(|option| option.name)
}

/// The first option in a submitted job's `changes` that could not take effect there.
pub(crate) fn ineffective_change(changes: &JobSpec, template: &JobSpec) -> Option<&'static str> {
    let (own, common) = (of(changes), of(template));
    // A job with a higher throttle would start although its cluster is at its limit, or paused.
    if own.array_throttle.is_some() && own.array_throttle != common.array_throttle {
        return Some(ARRAY_THROTTLE);
    }
    // Only a template makes a job one of Slurm's, and then its jobs have no changes.
    if own.slurm.is_some() {
        return Some(SLURM_JOB);
    }
    let has_image = changes.container.is_some() || template.container.is_some();
    (has_own_workdir(changes, template) && !has_image).then_some(CONTAINER_WORKDIR)
}

/// Whether `changes` has another `container_workdir` than the template.
pub(crate) fn has_own_workdir(changes: &JobSpec, template: &JobSpec) -> bool {
    let own = &of(changes).container_workdir;
    own.is_some() && *own != of(template).container_workdir
}
