//! A listed job is valid as a new submission of that one job, and as an edit that changes nothing.

use allotment_proto::internal::allot::{JobOptions, JobSpec, JobView};

/// Removes what a copy of a listed job must not inherit from its first submission.
pub(crate) fn make_copyable(job: &mut JobView) {
    let Some(spec) = &mut job.spec else { return };
    spec.hold.take_if(|_| job.state != "held");
    // With the old time, the copy would count as a job of the same array, and its results would not
    // replace those of the original.
    if let Some(delivery) = &mut spec.delivery {
        delivery.submitted_ns = None;
    }
    let Some(options) = &mut spec.options else {
        return;
    };
    if let Some(project) = &mut options.project {
        project.submitted_ns = 0;
    }
    if let Some(indices) = &mut options.array_indices {
        *indices = job.proc.to_string();
    }
}

/// `changes` without the options that [`make_copyable`] has derived from all these `templates`.
/// `None` if nothing else is left, because the edit is then meant to change those options.
pub(crate) fn without_derived(changes: &JobSpec, templates: &[&JobSpec]) -> Option<JobSpec> {
    changes.options.as_ref()?;
    let mut rest = changes.clone();
    let options = super::of_mut(&mut rest);
    options.array_indices.take_if(|index| {
        let has_index = |it| super::array_indices(it)?.position(index.parse().ok()?);
        templates.iter().all(|it| has_index(it).is_some())
    });
    options.project.take_if(|listed| {
        let mut projects = templates.iter().map(|it| super::of(it).project.as_ref());
        listed.submitted_ns == 0
            && projects
                .all(|it| it.is_some_and(|it| it.id == listed.id && it.start == listed.start))
    });
    rest.options.take_if(|it| **it == JobOptions::default());
    (rest != JobSpec::default()).then_some(rest)
}
