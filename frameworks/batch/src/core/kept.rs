//! Files that the queue keeps itself: checkpoints, and all of submissions from other machines.
//!
//! A cluster has a folder. `in/PATH` is what `PATH` was on the submitting machine, `out/JOB/PATH` what is to
//! become it, and `checkpoints/JOB/N` has the `files`, `stdout` and `stderr` of a job's Nth checkpoint.

use std::collections::BTreeSet;

use allotment_proto::allot::{FileTransfer, JobSpec, JobUser};
use allotment_types::TaskId;

use super::Core;
use super::job::JobKey;

/// With whose rights the files of a job are touched.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Access {
    /// Its owner; `None`: the queue's own.
    pub user: Option<JobUser>,
    /// The folder of its cluster, into which the queue alone gets.
    pub kept: String,
}

impl Access {
    /// Of the cluster with this template, in a queue that keeps files below `root`.
    pub fn of(root: &str, cluster: u32, template: &JobSpec) -> Self {
        Self {
            user: template.user.clone(),
            kept: format!("{root}/{}", folder_name(cluster, template)),
        }
    }

    /// Whether the queue keeps this file for the job.
    pub fn keeps(&self, path: &str) -> bool {
        let below = path
            .strip_prefix(&self.kept)
            .filter(|_| !self.kept.is_empty());
        below.is_some_and(|below| {
            below.starts_with('/') && below.split('/').all(|part| part != "..")
        })
    }

    /// As whom a file is touched.
    pub fn user_for(&self, path: &str) -> Option<&JobUser> {
        self.user.as_ref().filter(|_| !self.keeps(path))
    }

    /// The folder of spooled inputs.
    pub fn inputs(&self) -> String {
        format!("{}/in", self.kept)
    }

    /// The folder of what a spooled job left.
    pub fn outputs(&self, job: JobKey) -> String {
        format!("{}/out/{job}", self.kept)
    }

    /// The event log of a spooled job. Beside the folder: text may be written again when that is gone.
    pub fn log(&self, job: JobKey) -> String {
        format!("{}.{job}.log", self.kept)
    }

    /// The folder of a job's checkpoints.
    pub fn checkpoints(&self, job: JobKey) -> String {
        format!("{}/checkpoints/{job}", self.kept)
    }

    /// The folder of one of them; `None`: number 0, the beginning.
    pub fn checkpoint(&self, job: JobKey, number: u32) -> Option<String> {
        (number > 0).then(|| format!("{}/{number}", self.checkpoints(job)))
    }
}

/// What the folder of a cluster is called.
pub fn folder_name(cluster: u32, template: &JobSpec) -> String {
    template
        .spool
        .clone()
        .unwrap_or_else(|| cluster.to_string())
}

/// `path` with `folder` for its root, which no `..` leaves.
pub fn below(folder: &str, path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => parts.truncate(parts.len().saturating_sub(1)),
            part => parts.push(part),
        }
    }
    let end = if path.ends_with('/') { "/" } else { "" };
    format!("{folder}/{}{end}", parts.join("/"))
}

/// The files and folders of the submitting machine that a job reads.
pub fn inputs(spec: &mut JobSpec) -> impl Iterator<Item = &mut String> {
    let travels = spec.transfer_executable != Some(false);
    let listed = spec
        .transfer_input
        .iter_mut()
        .flat_map(|list| &mut list.items);
    let program = spec.executable.as_mut().filter(|_| travels);
    listed
        .chain(spec.java.iter_mut().flat_map(|java| &mut java.jar_files))
        .chain(program)
        .chain(&mut spec.input)
        .filter(|path| path.starts_with('/'))
}

/// Lets a spooled job read from `folder`.
pub(super) fn read_from(spec: &mut JobSpec, folder: &str) {
    spec.set_file_transfer(FileTransfer::Yes);
    inputs(spec).for_each(|path| *path = below(folder, path));
    spec.initial_dir = Some(below(folder, spec.initial_dir()));
}

/// Lets a spooled job write into `folder`.
pub(super) fn write_to(spec: &mut JobSpec, folder: &str) {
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
    let all = remaps
        .map(|remap| &mut remap.value)
        .chain(single.into_iter().flatten());
    for path in all.filter(|path| path.starts_with('/')) {
        *path = below(folder, path);
    }
}

impl Core {
    /// With whose rights the files of an unfinished job are touched.
    pub fn access(&self, key: JobKey) -> Option<Access> {
        let template = &self.clusters.get(&key.cluster)?.template;
        Some(Access::of(&self.settings.kept, key.cluster, template))
    }

    /// The same of a run that goes on.
    pub fn access_of(&self, task: &TaskId) -> Option<Access> {
        self.access(*self.tasks.get(task)?)
    }

    /// The names of the folders of clusters with unfinished jobs.
    pub fn folders(&self) -> BTreeSet<String> {
        self.clusters
            .iter()
            .map(|(id, cluster)| folder_name(*id, &cluster.template))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_leads_out_of_a_clusters_folder_with_the_queues_rights() {
        assert_eq!(below("/k", "/a/../../../b/./c/"), "/k/b/c/");
        let access = Access::of("/k", 1, &JobSpec::default());
        assert!(access.keeps("/k/1/in/a"));
        for other in ["/k/12/in/a", "/k/1/../2/in/a", "/k/1.1.0.log", "/home/a"] {
            assert!(!access.keeps(other), "{other}");
        }
    }
}
