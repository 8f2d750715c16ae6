//! The spool: files that the queue stores itself, namely checkpoints and all files of remote
//! submissions.
//!
//! Each cluster has a directory. `in/PATH` is a copy of `PATH` on the submitting machine,
//! `out/JOB/PATH` is output destined for that `PATH`, and `checkpoints/JOB/N` holds the `files`,
//! `stdout` and `stderr` of a job's Nth checkpoint. `kept/RUN/TASK` has output that waits for its
//! submit machine.

use std::collections::BTreeSet;

use allotment_framework_sdk::Uri;
use allotment_proto::internal::allot::{FileTransfer, JobSpec, JobUser};
use allotment_types::TaskId;

use super::QueueCore;
use super::job::JobKey;

/// Determines the user as whom a job's files are accessed.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct JobFileAccess {
    /// The job's owner. `None` means the queue's own user.
    pub user: Option<JobUser>,
    /// The spool directory of the job's cluster, which only the queue can access.
    pub spool_dir: String,
}

impl JobFileAccess {
    /// The access rules for the cluster with this template, in a queue whose spool is `root`.
    pub(crate) fn of_cluster(root: &str, cluster: u32, template: &JobSpec) -> Self {
        Self {
            user: template.user.clone(),
            spool_dir: format!("{root}/{}", spool_dir_name(cluster, template)),
        }
    }

    /// Whether this path is inside the cluster's spool directory.
    pub fn is_in_spool(&self, path: &str) -> bool {
        let below = path
            .strip_prefix(&self.spool_dir)
            .filter(|_| !self.spool_dir.is_empty());
        below.is_some_and(|below| {
            below.starts_with('/') && below.split('/').all(|part| part != "..")
        })
    }

    /// The user as whom `path` is accessed.
    pub fn user_for(&self, path: &str) -> Option<&JobUser> {
        self.user.as_ref().filter(|_| !self.is_in_spool(path))
    }

    /// The directory of spooled inputs.
    pub fn inputs(&self) -> String {
        format!("{}/in", self.spool_dir)
    }

    /// The directory of a spooled job's output.
    pub fn outputs(&self, job: JobKey) -> String {
        format!("{}/out/{job}", self.spool_dir)
    }

    /// The event log of a spooled job. It is outside the cluster's directory because text may be
    /// written again after that is deleted.
    pub fn log(&self, job: JobKey) -> String {
        format!("{}.{job}.log", self.spool_dir)
    }

    /// The directory of the output that a run keeps for its submit machine.
    pub fn kept(&self, run: &TaskId) -> String {
        format!("{}/kept/{run}", self.spool_dir)
    }

    /// The directory of a job's checkpoints.
    pub fn checkpoints(&self, job: JobKey) -> String {
        format!("{}/checkpoints/{job}", self.spool_dir)
    }

    /// The directory of one checkpoint. `None` for number 0, which means no checkpoint.
    pub fn checkpoint(&self, job: JobKey, number: u32) -> Option<String> {
        (number > 0).then(|| format!("{}/{number}", self.checkpoints(job)))
    }
}

/// The name of a cluster's spool directory.
pub fn spool_dir_name(cluster: u32, template: &JobSpec) -> String {
    template
        .spool
        .clone()
        .unwrap_or_else(|| cluster.to_string())
}

/// Resolves `path` with `directory` as its root. `..` cannot escape the root.
pub fn rebase_path(directory: &str, path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => parts.truncate(parts.len().saturating_sub(1)),
            part => parts.push(part),
        }
    }
    let end = if path.ends_with('/') { "/" } else { "" };
    format!("{directory}/{}{end}", parts.join("/"))
}

/// The files and directories on the submitting machine that a job reads.
pub fn inputs(spec: &mut JobSpec) -> impl Iterator<Item = &mut String> {
    let is_transferred = spec.transfer_executable != Some(false);
    let listed = spec
        .transfer_input
        .iter_mut()
        .flat_map(|list| &mut list.items);
    let program = spec.executable.as_mut().filter(|_| is_transferred);
    listed
        .chain(spec.java.iter_mut().flat_map(|java| &mut java.jar_files))
        .chain(program)
        .chain(&mut spec.input)
        .filter(|path| path.starts_with('/'))
}

/// Whether an input is a job's executable or its standard input, and so cannot be a directory.
pub(crate) fn is_single_file(uri: &Uri) -> bool {
    uri.executable || uri.output_file.as_deref() == Some(super::launch::STDIN)
}

/// Redirects a spooled job's input paths into `directory`.
pub(super) fn redirect_inputs(spec: &mut JobSpec, directory: &str) {
    spec.set_file_transfer(FileTransfer::Yes);
    inputs(spec).for_each(|path| *path = rebase_path(directory, path));
    spec.initial_dir = Some(rebase_path(directory, spec.initial_dir()));
}

/// Redirects a spooled job's output paths into `directory`.
pub(super) fn redirect_outputs(spec: &mut JobSpec, directory: &str) {
    spec.set_file_transfer(FileTransfer::Yes);
    let remaps = spec
        .output_remaps
        .iter_mut()
        .flat_map(|list| &mut list.items);
    let single = [
        &mut spec.initial_dir,
        &mut spec.output,
        &mut spec.error,
        &mut spec.output_destination,
    ];
    let paths = remaps
        .map(|remap| &mut remap.value)
        .chain(single.into_iter().flatten());
    for path in paths.filter(|path| path.starts_with('/')) {
        *path = rebase_path(directory, path);
    }
}

impl QueueCore {
    /// The file access rules of an unfinished job.
    pub fn access(&self, key: JobKey) -> Option<JobFileAccess> {
        let template = &self.clusters.get(&key.cluster)?.template;
        Some(JobFileAccess::of_cluster(
            &self.settings.spool_dir,
            key.cluster,
            template,
        ))
    }

    /// The file access rules of the job with this active task.
    pub fn access_of(&self, task: &TaskId) -> Option<JobFileAccess> {
        self.access(*self.tasks.get(task)?)
    }

    /// The names of the spool directories of clusters with unfinished jobs.
    pub fn spool_dir_names(&self) -> BTreeSet<String> {
        self.clusters
            .iter()
            .map(|(id, cluster)| spool_dir_name(*id, &cluster.template))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_cannot_escape_a_clusters_spool_with_the_queues_permissions() {
        assert_eq!(rebase_path("/k", "/a/../../../b/./c/"), "/k/b/c/");
        let access = JobFileAccess::of_cluster("/k", 1, &JobSpec::default());
        assert!(access.is_in_spool("/k/1/in/a"));
        for other in ["/k/12/in/a", "/k/1/../2/in/a", "/k/1.1.0.log", "/home/a"] {
            assert!(!access.is_in_spool(other), "{other}");
        }
    }
}
