//! The rules that depend on the form in which a request has an option.
//!
//! An entry is part of `policies`, and means what it did in 0.3.0. A field without an entry changes
//! by itself. The core has neither distinction, so these rules apply while a request is decoded.

use allotment_proto::internal::allot::{
    ClusterSubmission, EditJobsRequest, JobOptions, JobSpec, SubmitJobsRequest,
};
use prost::Message as _;
use tonic::Status;

use super::OldForm as _;
use crate::internal::job_options::attributes::{ARRAY_THROTTLE, OPTION_ATTRIBUTES};
use crate::internal::job_options::{self, merge};
use crate::internal::submit::spec::{OPTIONS, POLICIES_AND_OPTIONS};

/// The most bytes of their templates that the jobs of one request repeat in their changes.
const INHERITED_MAX: usize = 4 * allotment_proto::MESSAGE_LEN_MAX;

/// Why a request cannot be translated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error(
        "the option ArrayThrottle applies to a whole cluster, so some of its jobs cannot have \
         {throttle}; set `array_throttle` in the template, or in an edit that selects `clusters`"
    )]
    ThrottleOfSomeJobs { throttle: u32 },
    #[error(
        "the jobs with options or policies of their own would repeat more than {INHERITED_MAX} \
         bytes of their templates; submit fewer at a time"
    )]
    InheritsTooMuch,
}

impl From<RequestError> for Status {
    fn from(error: RequestError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// The options of an untranslated description that have no entry among its policies.
fn without_entries(spec: &JobSpec) -> JobOptions {
    let mut options = job_options::of(spec).clone();
    for option in &OPTION_ATTRIBUTES {
        if job_options::policy_text(spec, option.name).is_some() {
            option.clear(&mut options);
        }
    }
    options
}

pub(super) fn translate_edit(request: &mut EditJobsRequest) -> Result<(), RequestError> {
    if !request.selection.jobs.is_empty() {
        check_throttle(&request.changes, None)?;
    }
    request.remove_old_form();
    Ok(())
}

/// A job with a throttle of its own would start although its cluster is at its limit, or paused.
fn check_throttle(changes: &JobSpec, of_cluster: Option<u32>) -> Result<(), RequestError> {
    let is_entry = job_options::policy_text(changes, ARRAY_THROTTLE).is_some();
    match job_options::of(changes).array_throttle {
        Some(throttle) if !is_entry && Some(throttle) != of_cluster => {
            Err(RequestError::ThrottleOfSomeJobs { throttle })
        }
        _ => Ok(()),
    }
}

pub(super) fn translate_submission(request: &mut SubmitJobsRequest) -> Result<(), RequestError> {
    let mut remaining_bytes = INHERITED_MAX;
    for cluster in &mut request.clusters {
        complete_changes(cluster, &mut remaining_bytes)?;
    }
    request.remove_old_form();
    Ok(())
}

/// The queue stores a job's policies and options as one value. If its changes have a part of that,
/// this adds the rest from the template.
fn complete_changes(
    cluster: &mut ClusterSubmission,
    remaining_bytes: &mut usize,
) -> Result<(), RequestError> {
    let fields = without_entries(&cluster.template);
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
        check_throttle(changes, all.array_throttle)?;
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
        *remaining_bytes =
            (remaining_bytes.checked_sub(len)).ok_or(RequestError::InheritsTooMuch)?;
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
