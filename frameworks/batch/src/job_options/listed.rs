//! A listed job is valid as a new submission of that one job, and as an edit that changes nothing.

use allotment_proto::internal::allot::{ClusterSubmission, JobOptions, JobSpec, JobView};

/// Removes what a copy of a listed job must not inherit from its first submission.
pub(crate) fn make_copyable(job: &mut JobView) {
    let Some(spec) = &mut job.spec else { return };
    spec.hold.take_if(|_| job.state != "held");
    // With the old time, the copy would count as a job of the same array, and its results would not
    // replace those of the original.
    if let Some(delivery) = &mut spec.delivery {
        delivery.submitted_ns = None;
    }
    if let Some(project) = spec.options.as_mut().and_then(|it| it.project.as_mut()) {
        project.submitted_ns = 0;
    }
    // The copy keeps the job's number, because its ad and an `aftercorr` dependency use that. A
    // Slurm task also sees the size of its array, so its copy keeps all indices and is rejected.
    let is_numbered = job.proc > 0 || super::of(spec).array_indices.is_some();
    if is_numbered && !super::is_slurm(spec) {
        super::of_mut(spec).array_indices = Some(job.proc.to_string());
    }
}

/// An array cannot be materialized late, but the copy of one job is within any limit above 0.
pub(crate) fn drop_factory_limits(cluster: &mut ClusterSubmission) {
    if super::array_indices(&cluster.template).is_some_and(|it| it.count() == 1) {
        cluster.template.max_running.take_if(|it| *it > 0);
        cluster.template.max_idle.take_if(|it| *it > 0);
    }
}

/// `changes` without the options that [`make_copyable`] has derived from all these clusters, each of
/// which is a template and a number of jobs. `None` if nothing else is left, because the edit is
/// then meant to change those options.
pub(crate) fn without_derived(changes: &JobSpec, clusters: &[(&JobSpec, u32)]) -> Option<JobSpec> {
    changes.options.as_ref()?;
    let mut rest = changes.clone();
    let options = super::of_mut(&mut rest);
    let has_job = |proc| {
        clusters.iter().all(|(template, total)| {
            super::array_indices(template).map_or(proc < *total, |it| it.position(proc).is_some())
        })
    };
    (options.array_indices).take_if(|index| index.parse().is_ok_and(has_job));
    options.project.take_if(|listed| {
        let mut projects = clusters.iter().map(|it| super::of(it.0).project.as_ref());
        listed.submitted_ns == 0
            && projects
                .all(|it| it.is_some_and(|it| it.id == listed.id && it.start == listed.start))
    });
    rest.options.take_if(|it| **it == JobOptions::default());
    (rest != JobSpec::default()).then_some(rest)
}
