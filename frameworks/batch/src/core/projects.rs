//! The snapshots that jobs need, the agents that can run them, and the transfer of their results.

use std::collections::BTreeSet;

use allotment_framework_sdk::Offer;
use allotment_projects::digest::Digest;
use allotment_projects::task::RESULTS_FILE;
use allotment_proto::internal::allot::{JobSpec, SandboxSummary};
use allotment_proto::internal::features::PROJECTS;
use allotment_types::TaskId;

use super::job::{JobCluster, JobKey};
use super::{QueueCore, TransferFile};
use crate::internal::project::{self, JobProject, ProjectResults, ResultsArchive};

pub(super) fn is_supported_by(agent: &Offer) -> bool {
    agent.has_feature(PROJECTS)
}

/// Whether a job's output is the archive of its project's changes.
pub(super) fn returns_project(cluster: &JobCluster, spec: &JobSpec) -> bool {
    project::is_in(&cluster.template) && spec.transfer_output.is_none()
}

/// The transfer of a run's results to `directory`, unless it has changed nothing.
pub(super) fn results_file(
    job: JobKey,
    cluster: &JobCluster,
    directory: &str,
    sandbox: Option<&SandboxSummary>,
) -> Option<TransferFile> {
    let size = match sandbox.map(ProjectResults::of) {
        Some(ProjectResults::Unchanged) => return None,
        Some(ProjectResults::Archive(size)) => Some(size),
        // The transfer of uncollected results fails, which holds the job.
        Some(ProjectResults::Uncollected) | None => None,
    };
    let submitted_ns = project::of(&cluster.template)?.submitted_ns;
    Some(TransferFile {
        size,
        // Without a summary, the archive may rightly be missing, as a standard stream may.
        standard: sandbox.is_none(),
        ..archive_file(job, cluster, directory, submitted_ns)
    })
}

/// A `submitted_ns` of 0 stands for the queue's time.
pub(super) fn submission_time(cluster: &JobCluster, submitted_ns: u64) -> u64 {
    match submitted_ns {
        0 => cluster.submitted.as_nanos(),
        time => time,
    }
}

/// The transfer of an archive of results.
pub(super) fn archive_file(
    job: JobKey,
    cluster: &JobCluster,
    directory: &str,
    submitted_ns: u64,
) -> TransferFile {
    let submitted_ns = submission_time(cluster, submitted_ns);
    let name = ResultsArchive { job, submitted_ns }.name();
    TransferFile {
        name: RESULTS_FILE.to_owned(),
        size: None,
        to: format!("{}/{name}", directory.trim_end_matches('/')),
        append: false,
        standard: false,
        mode: Some(0o600),
    }
}

impl QueueCore {
    /// The owner and the project of the job with this active task.
    pub(crate) fn project_of(&self, task: &TaskId) -> Option<(&str, JobProject)> {
        let cluster = self.clusters.get(&self.tasks.get(task)?.cluster)?;
        Some((
            &cluster.owner,
            crate::internal::project::of(&cluster.template)?,
        ))
    }

    /// The path at which the archive of an unfinished job's project is unpacked.
    pub(crate) fn results_destination(&self, key: JobKey) -> Option<String> {
        let cluster = self
            .clusters
            .get(&key.cluster)
            .filter(|_| self.has_project_results(key))?;
        let spec = self.jobs.get(&key)?.spec_of_run(key, cluster);
        results_file(key, cluster, spec.initial_dir(), None).map(|it| it.to)
    }

    /// The owner and the id of each snapshot that an unfinished job or a schedule needs.
    pub(crate) fn snapshots_in_use(&self) -> BTreeSet<(String, Digest)> {
        let clusters = self.clusters.values().map(|it| (&*it.owner, &it.template));
        let schedules = self
            .stored_schedules()
            .map(|(_, it)| (&*it.job.owner, &it.job.template));
        (clusters.chain(schedules))
            .filter_map(|(owner, it)| {
                crate::internal::project::of(it).map(|it| (owner.to_owned(), it.snapshot))
            })
            .collect()
    }

    /// How many agents and pools are too old for a job's project.
    pub(crate) fn n_without_projects(&self, key: JobKey) -> usize {
        let has_project =
            (self.clusters.get(&key.cluster)).is_some_and(|it| project::is_in(&it.template));
        let agents = self.scheduler.plan().agents.values();
        agents
            .filter(|it| has_project && !is_supported_by(it))
            .count()
    }
}
