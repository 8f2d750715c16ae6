//! Submissions from an *outside* machine: one without a replica, whose directories the leader does
//! not see. The queue cannot reach their files, and must not use its own of the same names.

use allotment_proto::internal::allot::{ClusterSubmission, FileTransfer, JobSpec};

use super::job::file_transfer;
use super::spool;
use super::submit_machine::{files, names_files, program};
use crate::internal::job_options;

/// The beginning of the name of a spool that the user did not ask for.
pub(crate) const AUTOMATIC_SPOOL: &str = "auto";

/// How the queue accepts a cluster from an outside machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutsideSubmission {
    /// It has no paths, or declares that the agents have them.
    Unchanged,
    /// Its output waits in the spool.
    Spooled,
}

/// Why a cluster cannot run as it was submitted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OutsideRejection {
    /// Current clients upload the files and submit again.
    #[error("it cannot read the input {0}; use `condor_submit -spool`")]
    NeedsUpload(String),
    #[error(
        "it cannot run a job with should_transfer_files = NO or --workdir that uses {0}; remove that setting"
    )]
    InPlace(String),
    #[error(
        "it cannot run a DAG or a job of the local or scheduler universe in {0}; use a shared directory"
    )]
    OnSubmitMachine(String),
}

fn specs(cluster: &ClusterSubmission) -> impl Iterator<Item = &JobSpec> {
    let changes = cluster.procs.iter().filter_map(|it| it.changes.as_ref());
    let patterns = cluster.tables.iter().flat_map(|table| &table.patterns);
    let jobs = std::iter::once(&cluster.template)
        .chain(changes)
        .chain(patterns);
    jobs.flat_map(|job| {
        let nodes = job.parallel.iter().flat_map(|it| &it.nodes);
        std::iter::once(job).chain(nodes.filter_map(|it| it.changes.as_ref()))
    })
}

/// Whether any job of a submission names files of its machine.
pub(crate) fn has_files(cluster: &ClusterSubmission) -> bool {
    specs(cluster).any(|spec| names_files(&cluster.template, spec))
}

/// Whether a cluster is spooled although its user did not ask for that.
pub(crate) fn is_spooled_automatically(template: &JobSpec) -> bool {
    template.spool().starts_with(AUTOMATIC_SPOOL)
}

/// Decides about a cluster. `has_domain` is whether the queue declares a shared file system.
pub(crate) fn admit(
    cluster: &ClusterSubmission,
    has_domain: bool,
) -> Result<OutsideSubmission, OutsideRejection> {
    let template = &cluster.template;
    // Its supervisor checks that the agent sees the submitter's directory.
    if job_options::is_slurm(template) {
        return Ok(OutsideSubmission::Unchanged);
    }
    if template.dag_log.is_some() || matches!(template.universe, Some(7 | 12)) {
        return Err(OutsideRejection::OnSubmitMachine(
            template.initial_dir().to_owned(),
        ));
    }
    if specs(cluster).any(|spec| file_transfer(spec) == FileTransfer::No) {
        let file =
            |spec| (files(spec).next().map(String::as_str)).or_else(|| program(template, spec));
        return match specs(cluster).find_map(file).filter(|_| !has_domain) {
            Some(path) => Err(OutsideRejection::InPlace(path.to_owned())),
            None => Ok(OutsideSubmission::Unchanged),
        };
    }
    for mut spec in specs(cluster).cloned() {
        spec.transfer_executable = spec.transfer_executable.or(template.transfer_executable);
        if let Some(path) = spool::inputs(&mut spec).next() {
            return Err(OutsideRejection::NeedsUpload(std::mem::take(path)));
        }
    }
    let returns_nothing = |spec: &JobSpec| {
        file_transfer(spec) == FileTransfer::Yes
            && (spec.transfer_output.as_ref()).is_some_and(|list| list.items.is_empty())
    };
    Ok(
        match specs(cluster).all(returns_nothing) && !has_files(cluster) {
            true => OutsideSubmission::Unchanged,
            false => OutsideSubmission::Spooled,
        },
    )
}

#[cfg(test)]
mod tests {
    use super::OutsideRejection::{InPlace, NeedsUpload};
    use super::OutsideSubmission::{Spooled, Unchanged};
    use super::*;
    use crate::internal::command_job::CommandJob;

    #[test]
    fn only_paths_that_are_declared_shared_stay_as_they_are() {
        for (job, has_domain, expected) in [
            (r#"{"uris": ["http://x/y"]}"#, false, Ok(Unchanged)),
            (r#"{"directory": "/d"}"#, true, Ok(Spooled)),
            (r#"{"stdout": "/o"}"#, false, Ok(Spooled)),
            (
                r#"{"uris": ["/i"]}"#,
                true,
                Err(NeedsUpload("/i".to_owned())),
            ),
            (r#"{"workdir": "/d"}"#, false, Ok(Unchanged)),
            (r#"{"workdir": "/d", "log": "/l"}"#, true, Ok(Unchanged)),
            (
                r#"{"workdir": "/d", "log": "/l"}"#,
                false,
                Err(InPlace("/l".to_owned())),
            ),
        ] {
            let parsed: CommandJob = serde_json::from_str(job).unwrap();
            let cluster = crate::internal::command_job::submission(parsed, String::new()).unwrap();
            assert_eq!(admit(&cluster, has_domain), expected, "{job}");
        }
    }
}
