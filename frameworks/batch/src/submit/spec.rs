//! Job descriptions as a template plus per-job changes.

use allotment_proto::internal::allot::{JobSpec, JobVariable};
use allotment_types::Fixed;
use allotment_types::gpus::is_fraction;

use crate::internal::job_options;

/// The number in `reset` of `policies` and `options`, which change as one field.
pub(crate) const POLICIES_AND_OPTIONS: u32 = 28;
/// The number of `options` itself.
pub(crate) const OPTIONS: u32 = 54;

/// Whether these changes replace the policies and the options of their template.
pub(crate) fn replaces_options(changes: &JobSpec) -> bool {
    changes.policies.is_some()
        || changes.options.is_some()
        || (changes.reset.iter()).any(|number| [POLICIES_AND_OPTIONS, OPTIONS].contains(number))
}

macro_rules! fields {
    ($($number:literal $field:ident),* $(,)?) => {
        /// The changes that turn `template` into `spec`. `None` if they are equal.
        pub fn difference(template: &JobSpec, spec: JobSpec) -> Option<JobSpec> {
            if *template == spec {
                return None;
            }
            let mut changes = JobSpec::default();
            $(if template.$field != spec.$field {
                if spec.$field.is_none() {
                    changes.reset.push($number);
                }
                changes.$field = spec.$field;
            })*
            if (&template.policies, &template.options) != (&spec.policies, &spec.options) {
                (changes.policies, changes.options) = (spec.policies, spec.options);
                if !replaces_options(&changes) {
                    changes.reset.push(POLICIES_AND_OPTIONS);
                }
            }
            Some(changes)
        }

        /// Applies `changes` to `template`.
        pub fn overlay(template: &JobSpec, changes: &JobSpec) -> JobSpec {
            let mut spec = template.clone();
            $(if changes.$field.is_some() {
                spec.$field.clone_from(&changes.$field);
            } else if changes.reset.contains(&$number) {
                spec.$field = None;
            })*
            if replaces_options(changes) {
                spec.policies.clone_from(&changes.policies);
                spec.options.clone_from(&changes.options);
            }
            spec
        }
    };
}

// `user`, `spool` and `dag_log` can only be set in the template.
fields! {
    1 executable,
    2 arguments,
    3 environment,
    4 initial_dir,
    5 input,
    6 output,
    7 error,
    8 log,
    9 cpus_milli,
    10 memory_mib,
    11 disk_kib,
    12 transfer_input,
    13 transfer_output,
    14 transfer_executable,
    15 file_transfer,
    16 max_retries,
    17 success_exit_code,
    18 retry_until,
    19 priority,
    20 hold,
    21 attributes,
    23 job_ad,
    24 runtime_seconds,
    25 container,
    26 requirements,
    27 rank,
    29 output_remaps,
    30 gpus,
    31 limits,
    32 max_running,
    33 machine_macros,
    34 requests,
    35 accounting_group,
    37 parallel,
    38 checkpoint_exit_code,
    39 checkpoint_files,
    41 plugins,
    42 output_destination,
    43 preserve_paths,
    44 output_on_success,
    45 numbered,
    47 max_idle,
    48 resources,
    49 universe,
    50 output_on_evict,
    51 stream_output,
    52 stream_error,
    53 java,
    55 fixed_paths,
    56 delivery,
}

/// Exchanges the editable fields that a run keeps from its launch on.
pub(crate) fn swap_program_and_files(a: &mut JobSpec, b: &mut JobSpec) {
    macro_rules! swap {
        ($($field:ident)*) => { $(std::mem::swap(&mut a.$field, &mut b.$field);)* };
    }
    swap!(executable arguments environment initial_dir input output error);
    swap!(transfer_input transfer_output output_remaps output_destination parallel);
}

/// Only the fields of [`swap_program_and_files`].
pub(crate) fn program_and_files(spec: &JobSpec) -> JobSpec {
    let mut part = JobSpec::default();
    swap_program_and_files(&mut part, &mut spec.clone());
    part
}

/// The placeholder for a job's proc number, used when many jobs differ in nothing else.
pub const PROC_PLACEHOLDER: &str = "#pRoCiD#";
/// The placeholder for `$(Node)` until the nodes of a parallel job start, as in HTCondor.
pub const NODE_PLACEHOLDER: &str = "#pArAlLeLnOdE#";

/// The name of a fraction of a GPU among `JobSpec.resources`, because `JobSpec.gpus` is an integer.
/// An earlier queue rejects that name, and so never runs the job without its GPU.
pub const GPU_FRACTION: &str = "gpus";

/// The requests of a job for resources that have no field of their own.
pub fn custom_resources(spec: &JobSpec) -> impl Iterator<Item = &JobVariable> {
    let all = spec.resources.iter().flat_map(|list| &list.items);
    all.filter(|request| request.name != GPU_FRACTION)
}

/// The valid fraction of a GPU among a job's resources.
pub fn gpu_fraction(spec: &JobSpec) -> Option<Fixed> {
    let mut all = spec.resources.iter().flat_map(|list| &list.items);
    let request = all.find(|request| request.name == GPU_FRACTION)?;
    let amount = Fixed::from_f64(request.value.parse().ok()?).ok()?;
    is_fraction(amount).then_some(amount)
}

/// The GPUs that a job requests. An edit to a whole number replaces a fraction.
pub fn gpus(spec: &JobSpec) -> Fixed {
    let whole = spec.gpus.map(|n| Fixed::units(n.into()));
    whole.or_else(|| gpu_fraction(spec)).unwrap_or_default()
}

/// Requests a whole number of GPUs, or a fraction of one.
pub fn set_gpus(spec: &mut JobSpec, amount: Fixed) {
    spec.gpus = u32::try_from(amount.whole()).ok().filter(|n| *n > 0);
    let mut list = spec.resources.take().unwrap_or_default();
    list.items.retain(|request| request.name != GPU_FRACTION);
    list.items.extend(is_fraction(amount).then(|| JobVariable {
        name: GPU_FRACTION.to_owned(),
        value: amount.to_string(),
    }));
    spec.resources = Some(list).filter(|list| !list.items.is_empty());
}

/// Whether the jobs of a cluster with this template are materialized on demand.
pub const fn is_late_materialized(template: &JobSpec) -> bool {
    template.max_running.is_some() || template.max_idle.is_some()
}

/// The whole description of job `proc`.
pub fn of_proc(template: &JobSpec, changes: Option<&JobSpec>, proc: u32) -> JobSpec {
    let mut spec = changes.map_or_else(|| template.clone(), |changes| overlay(template, changes));
    if spec.numbered.take() == Some(true) {
        substitute_proc(&mut spec, proc);
    }
    spec
}

/// The description of one node of a parallel job.
pub fn of_node(mut spec: JobSpec, node: u32) -> JobSpec {
    let Some(parallel) = spec.parallel.take() else {
        return spec;
    };
    let mut changes_by_node = parallel
        .nodes
        .iter()
        .flat_map(|nodes| std::iter::repeat_n(&nodes.changes, nodes.count as usize));
    if let Some(Some(changes)) = changes_by_node.nth(node as usize) {
        let of_job = spec.options.clone();
        spec = overlay(&spec, changes);
        // A node with policies of its own still has its job's time limit.
        spec.options = job_options::merge_if_set(of_job, spec.options);
    }
    substitute(numbered_texts(&mut spec, false), NODE_PLACEHOLDER, node);
    spec
}

/// Replaces [`PROC_PLACEHOLDER`] with the job's number.
pub(crate) fn substitute_proc(spec: &mut JobSpec, proc: u32) {
    substitute(numbered_texts(spec, true), PROC_PLACEHOLDER, proc);
}

fn substitute<'a>(texts: impl Iterator<Item = &'a mut String>, mark: &str, number: u32) {
    for text in texts.filter(|text| text.contains(mark)) {
        *text = text.replace(mark, &number.to_string());
    }
}

/// The texts that may have the number of a job or of a node. Unlike its nodes, a job may have its own
/// program and log.
pub(crate) fn numbered_texts(
    spec: &mut JobSpec,
    of_job: bool,
) -> impl Iterator<Item = &mut String> {
    let lists = [
        &mut spec.arguments,
        &mut spec.transfer_input,
        &mut spec.transfer_output,
    ];
    let listed = lists.into_iter().flatten().flat_map(|list| &mut list.items);
    let pairs = [&mut spec.environment, &mut spec.output_remaps];
    let pairs = pairs.into_iter().flatten().flat_map(|list| &mut list.items);
    let pairs = pairs.flat_map(|pair| [&mut pair.name, &mut pair.value]);
    let single = [&mut spec.input, &mut spec.output, &mut spec.error]
        .into_iter()
        .flatten();
    let own = [&mut spec.executable, &mut spec.log].into_iter().flatten();
    (listed.chain(pairs).chain(single)).chain(own.filter(move |_| of_job))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_its_template_and_its_changes() {
        let template = JobSpec {
            executable: Some("/bin/a".to_owned()),
            max_retries: Some(3),
            input: Some("/x".to_owned()),
            ..Default::default()
        };
        let spec = JobSpec {
            executable: Some("/bin/a".to_owned()),
            input: Some("/y".to_owned()),
            hold: Some(true),
            ..Default::default()
        };
        let changes = difference(&template, spec.clone()).unwrap();
        assert_eq!(changes.executable, None);
        assert_eq!(overlay(&template, &changes), spec);
        assert_eq!(difference(&template, template.clone()), None);
    }
}
