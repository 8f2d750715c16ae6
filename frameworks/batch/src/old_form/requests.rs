//! What the jobs of a submission inherit from their template.
//!
//! On the wire, each field of `options` changes by itself, and an option that is only an entry is
//! part of `policies`, as in 0.3.0. The queue stores a job's policies and options as one value, so
//! a job whose changes have a part of it gets the rest here.

use allotment_proto::internal::allot::{ClusterSubmission, JobOptions, SubmitJobsRequest};
use prost::Message as _;

use super::OldForm as _;
use crate::internal::job_options::{self, merge};
use crate::internal::submit::spec::{OPTIONS, POLICIES_AND_OPTIONS};

/// The most bytes of their templates that the jobs of one request repeat in their changes.
const INHERITED_MAX: usize = 4 * allotment_proto::MESSAGE_LEN_MAX;

/// A small request would take too much memory.
#[derive(Debug, thiserror::Error)]
#[error(
    "the jobs with options or policies of their own would repeat more than {INHERITED_MAX} bytes \
     of their templates; submit fewer at a time"
)]
pub(crate) struct InheritsTooMuch;

/// Says that the changes which we send have all of their jobs' options. Release 0.3.0 ignores this.
pub(super) fn mark_as_complete(request: &mut SubmitJobsRequest) {
    for changes in (request.clusters.iter_mut()).flat_map(job_options::replacing_changes) {
        changes.reset.push(OPTIONS);
    }
}

/// Completes the changes of a request that is still in the form of the wire.
pub(super) fn inherit(request: &mut SubmitJobsRequest) -> Result<(), InheritsTooMuch> {
    let mut remaining_bytes = INHERITED_MAX;
    (request.clusters.iter_mut()).try_for_each(|it| complete_changes(it, &mut remaining_bytes))
}

fn complete_changes(
    cluster: &mut ClusterSubmission,
    remaining_bytes: &mut usize,
) -> Result<(), InheritsTooMuch> {
    let fields = job_options::of(&cluster.template).clone();
    cluster.template.remove_old_form();
    let all = job_options::of(&cluster.template).clone();
    let policies = cluster.template.policies.clone();
    // These apply to the whole cluster, so no job can drop them.
    let of_cluster = JobOptions {
        array_throttle: all.array_throttle,
        dependencies: all.dependencies.clone(),
        ..JobOptions::default()
    };
    let beside_policies = merge(of_cluster.clone(), fields);
    for changes in job_options::replacing_changes(cluster) {
        let keeps_policies =
            changes.policies.is_none() && !changes.reset.contains(&POLICIES_AND_OPTIONS);
        changes.remove_old_form();
        let kept = match (changes.reset.contains(&OPTIONS), keeps_policies) {
            (true, _) => &of_cluster,
            (false, true) => &all,
            (false, false) => &beside_policies,
        };
        let kept_policies = policies.as_ref().filter(|_| keeps_policies);
        let len = kept.encoded_len() + kept_policies.map_or(0, |it| it.encoded_len());
        *remaining_bytes = remaining_bytes.checked_sub(len).ok_or(InheritsTooMuch)?;
        if keeps_policies {
            changes.policies.clone_from(&policies);
        }
        if *kept != JobOptions::default() {
            let own = job_options::of_mut(changes);
            *own = merge(kept.clone(), std::mem::take(own));
        }
    }
    Ok(())
}
