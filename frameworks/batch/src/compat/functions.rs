//! The released functions that take or return descriptions of jobs.

use allotment_classads::ClassAd;
use allotment_proto::allot::{
    ClusterSubmission, FileTransfer, JobSpec, JobVariable, JobView, SubmitJobsRequest,
    SubmittedCluster,
};
use allotment_types::Fixed;
use tonic::Request;

use super::jobs::{JobCluster, Submission};
use super::records::StoredEnd;
use super::twin::{convert, copy, update};
use crate::internal::client::history::HistoryJobRequest;
use crate::internal::client::submit::SubmitFileSource;
use crate::internal::client::{self, BatchConnection, CommandOutput, Connect, failover, fetch};
use crate::internal::command_job::{self, CommandJob, CommandJobError};
use crate::internal::core::job::{self, JobKey};
use crate::internal::core::spool::{self, JobFileAccess};
use crate::internal::core::submit_machine::{ClusterPaths, SubmitMachine};
use crate::internal::core::summary::SummaryFilter;
use crate::internal::core::{chirp, job_ad, view};
use crate::internal::protocol::{self, Relocation};
use crate::internal::submit::error::JobEditError;
use crate::internal::submit::{
    self, SubmissionForm, SubmitEnvironment, SubmitFileError, edit, spec,
};
use crate::internal::table;
use crate::summary::ClusterSummary;

/// Declares functions that convert each argument as stated, and then the result.
macro_rules! forward {
    ($(pub fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty = $call:expr;)*) => {$(
        pub fn $name($($argument: $type),*) -> $result {
            convert($call)
        }
    )*};
}

forward! {
    pub fn count_marks(spec: &JobSpec) -> usize = table::count_marks(&copy(spec));
    pub fn describe_machine(clusters: &[ClusterSubmission]) -> SubmitMachine =
        failover::describe_machine(&Vec::from_iter(clusters.iter().map(copy)));
    pub fn difference(template: &JobSpec, spec: JobSpec) -> Option<JobSpec> =
        spec::difference(&copy(template), convert(spec));
    pub fn expand(
        text: &str, submit_file: &str, owner: &str, first_cluster: u32,
        environment: &dyn SubmitEnvironment
    ) -> Result<Submission, SubmitFileError> =
        submit::expand(text, submit_file, owner, first_cluster, environment);
    pub fn expand_as(
        form: SubmissionForm, text: &str, submit_file: &str, owner: &str, first_cluster: u32,
        environment: &dyn SubmitEnvironment
    ) -> Result<Submission, SubmitFileError> =
        submit::expand_as(form, text, submit_file, owner, first_cluster, environment);
    pub fn expand_source(source: &SubmitFileSource, first: u32, form: SubmissionForm)
        -> anyhow::Result<Submission> = client::submit::expand(source, first, form);
    pub fn file_transfer(spec: &JobSpec) -> FileTransfer = job::file_transfer(&copy(spec));
    pub fn from_view(view: &JobView, now: f64) -> ClassAd = job_ad::from_view(&copy(view), now);
    pub fn gpu_fraction(spec: &JobSpec) -> Option<Fixed> = spec::gpu_fraction(&copy(spec));
    pub fn gpus(spec: &JobSpec) -> Fixed = spec::gpus(&copy(spec));
    pub fn history_view(key: JobKey, cluster: &JobCluster, end: &StoredEnd, default_memory_mib: u64)
        -> JobView = view::history_view(key, &copy(cluster), &copy(end), default_memory_mib);
    pub fn interpreted(changes: JobSpec) -> Result<JobSpec, String> =
        edit::interpreted(convert(changes));
    pub fn is_enabled(spec: &JobSpec) -> bool = chirp::is_enabled(&copy(spec));
    pub fn is_left_in_queue(view: &JobView, now: f64) -> bool =
        job_ad::is_left_in_queue(&copy(view), now);
    pub fn n_nodes(spec: &JobSpec) -> Option<u64> = job::n_nodes(&copy(spec));
    pub fn of_node(spec: JobSpec, node: u32) -> JobSpec = spec::of_node(convert(spec), node);
    pub fn of_proc(template: &JobSpec, changes: Option<&JobSpec>, proc: u32) -> JobSpec =
        spec::of_proc(&copy(template), changes.map(copy).as_ref(), proc);
    pub fn overlay(template: &JobSpec, changes: &JobSpec) -> JobSpec =
        spec::overlay(&copy(template), &copy(changes));
    pub fn partial_from_view(view: &JobView, now: f64, names: &[String]) -> ClassAd =
        job_ad::partial_from_view(&copy(view), now, names);
    pub fn resolve_attributes(changes: JobSpec) -> Result<JobSpec, JobEditError> =
        edit::resolve_attributes(convert(changes));
    pub fn spool_dir_name(cluster: u32, template: &JobSpec) -> String =
        spool::spool_dir_name(cluster, &copy(template));
    pub fn view_as_submitted(spec: &JobSpec) -> JobView = job_ad::view_as_submitted(&copy(spec));
}

pub fn changes<'a>(settings: impl IntoIterator<Item = &'a str>) -> Result<JobSpec, JobEditError> {
    convert(edit::changes(settings))
}

pub fn fill_spec(spec: &mut JobSpec, words: &[&str]) {
    update(spec, |spec| table::fill_spec(spec, words));
}

pub fn set_gpus(spec: &mut JobSpec, amount: Fixed) {
    update(spec, |spec| spec::set_gpus(spec, amount));
}

pub fn submit_request(clusters: Vec<ClusterSubmission>) -> Request<SubmitJobsRequest> {
    failover::submit_request(convert(clusters)).map(convert)
}

pub async fn submit_file(
    queue: &dyn Connect,
    output: &dyn CommandOutput,
    source: &SubmitFileSource,
    first_expansion: Submission,
) -> anyhow::Result<Vec<SubmittedCluster>> {
    client::submit::submit_file(queue, output, source, convert(first_expansion)).await
}

pub async fn submit_cluster(
    queue: &dyn Connect,
    output: &dyn CommandOutput,
    cluster: &ClusterSubmission,
) -> anyhow::Result<Vec<SubmittedCluster>> {
    client::submit::submit_cluster(queue, output, &copy(cluster)).await
}

// The next three borrow from their argument or are `const`, so they cannot call the product's.

pub fn custom_resources(spec: &JobSpec) -> impl Iterator<Item = &JobVariable> {
    let all = spec.resources.iter().flat_map(|list| &list.items);
    all.filter(|request| request.name != spec::GPU_FRACTION)
}

pub const fn is_late_materialized(template: &JobSpec) -> bool {
    template.max_running.is_some() || template.max_idle.is_some()
}

pub fn inputs(spec: &mut JobSpec) -> impl Iterator<Item = &mut String> {
    let is_transferred = spec.transfer_executable != Some(false);
    (spec.transfer_input.iter_mut().flat_map(|it| &mut it.items))
        .chain(spec.java.iter_mut().flat_map(|java| &mut java.jar_files))
        .chain(spec.executable.as_mut().filter(|_| is_transferred))
        .chain(&mut spec.input)
        .filter(|path| path.starts_with('/'))
}

impl CommandJob {
    pub fn into_submission(self, owner: String) -> Result<ClusterSubmission, CommandJobError> {
        convert(command_job::submission(self, owner))
    }
}

impl Relocation {
    pub fn to_changes(&self) -> JobSpec {
        convert(protocol::relocation_changes(self))
    }
}

impl JobFileAccess {
    pub fn for_cluster(root: &str, cluster: u32, template: &JobSpec) -> Self {
        Self::of_cluster(root, cluster, &copy(template))
    }
}

impl ClusterPaths {
    pub fn of_submission(cluster: &ClusterSubmission) -> Self {
        Self::of_cluster(&copy(cluster))
    }

    pub fn of<'a>(template: &'a JobSpec, changes: impl Iterator<Item = &'a JobSpec>) -> Self {
        Self::of_specs(&copy(template), Vec::from_iter(changes.map(copy)).iter())
    }
}

impl SummaryFilter {
    pub fn describe(&self, id: u32, cluster: &JobCluster) -> Option<ClusterSummary> {
        self.summary_of(id, &copy(cluster))
    }
}

impl ClusterSummary {
    pub fn add_ended(&mut self, cluster: &JobCluster, proc: u32, end: StoredEnd, default_mib: u64) {
        self.push_ended(&copy(cluster), proc, convert(end), default_mib);
    }
}

impl From<&JobSpec> for HistoryJobRequest {
    fn from(job: &JobSpec) -> Self {
        Self::from(&copy::<_, allotment_proto::internal::allot::JobSpec>(job))
    }
}

/// Fetches the output of the selected jobs that have finished, oldest first.
pub async fn fetch(
    queue: &dyn Connect,
    batch: &mut BatchConnection,
    selection: &allotment_proto::allot::JobSelection,
    scope: fetch::FetchScope,
) -> anyhow::Result<fetch::FetchReport> {
    let outcome = fetch::fetch(queue, batch, selection, scope, None).await?;
    outcome.failure.map_or(Ok(outcome.report), Err)
}
