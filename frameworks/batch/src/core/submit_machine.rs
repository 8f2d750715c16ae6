//! The machine that has a cluster's files, and whether another machine sees the same files.
//!
//! A path alone does not identify a directory: `/tmp` exists on every machine. A submission
//! therefore records the identity of each directory that its jobs use.

use std::path::Path;

use allotment_proto::internal::allot::{ClusterSubmission, FileTransfer, JobSpec};

use super::job::file_transfer;
use super::sharing::is_temporary;
use crate::internal::job_options;
use crate::internal::submit::spec::{NODE_PLACEHOLDER, PROC_PLACEHOLDER};
use crate::internal::table::MARK;
pub use crate::wire::{DirectoryIdentity, SubmitMachine};

/// How many directories, and how many programs, are recorded for a cluster. Jobs with more
/// directories usually have one each, side by side on one file system.
const PATHS_MAX: usize = 16;

impl DirectoryIdentity {
    /// A directory of which only the path is known.
    pub fn unknown(path: &str) -> Self {
        Self {
            path: path.to_owned(),
            ..Self::default()
        }
    }
}

impl SubmitMachine {
    /// Whether both are the same machine, or share one data directory.
    pub fn is_same(&self, other: &Self) -> bool {
        self.host == other.host || (!self.replica.is_empty() && self.replica == other.replica)
    }

    /// Whether a directory of this machine is the one that the kernel `boot` sees as `seen`.
    ///
    /// Equal inode numbers on two local disks prove nothing, because machines are often cloned from
    /// one image. Some network file systems number inodes separately on each client.
    pub fn is_shared(&self, own: &DirectoryIdentity, boot: &str, seen: &DirectoryIdentity) -> bool {
        let is_same_device = !boot.is_empty() && self.boot == boot && own.device == seen.device;
        let is_same_inode = own.inode == seen.inode;
        (is_same_inode && (is_same_device || own.is_network || seen.is_network))
            || (seen.is_network && (own.is_network || own.inode == 0))
    }

    /// The identity of `path` or of its closest recorded parent.
    pub fn identity_of(&self, path: &str) -> DirectoryIdentity {
        let above = |known: &&DirectoryIdentity| Path::new(path).starts_with(&known.path);
        let above = self.directories.iter().filter(above);
        let closest = above.max_by_key(|known| known.path.len());
        closest.map_or_else(|| DirectoryIdentity::unknown(path), Clone::clone)
    }
}

/// The local paths that the jobs of a cluster use.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ClusterPaths {
    /// Directories, starting with the initial directory.
    pub directories: Vec<String>,
    /// Transferred executables.
    pub programs: Vec<String>,
}

impl ClusterPaths {
    /// The paths of a submission.
    pub(crate) fn of_cluster(cluster: &ClusterSubmission) -> Self {
        let changes = cluster.procs.iter().filter_map(|it| it.changes.as_ref());
        let patterns = cluster.tables.iter().flat_map(|table| &table.patterns);
        Self::of_specs(&cluster.template, changes.chain(patterns))
    }

    /// The paths of a template and of the changes to it.
    pub(crate) fn of_specs<'a>(
        template: &'a JobSpec,
        changes: impl Iterator<Item = &'a JobSpec>,
    ) -> Self {
        fn add(list: &mut Vec<String>, path: &str) {
            if list.len() < PATHS_MAX && list.iter().all(|known| known != path) {
                list.push(path.to_owned());
            }
        }
        let mut paths = Self::default();
        for spec in std::iter::once(template).chain(changes) {
            let directories = spec.initial_dir.iter().chain(&spec.output_destination);
            for directory in directories.filter(|path| path.starts_with('/')) {
                match placeholder_at(directory) {
                    Some(_) => add(&mut paths.directories, fixed_parent(directory)),
                    None => add(&mut paths.directories, directory),
                }
            }
            files(spec).for_each(|file| add(&mut paths.directories, fixed_parent(file)));
            if let Some(program) = program(template, spec).filter(|it| placeholder_at(it).is_none())
            {
                add(&mut paths.programs, program);
            }
            if let Some(program) = program(template, spec).filter(|it| is_personal(it.as_ref())) {
                add(&mut paths.directories, fixed_parent(program));
            }
        }
        paths
    }
}

/// Whether a program is a user's own, so that another machine's of the same path may differ.
fn is_personal(program: &Path) -> bool {
    is_temporary(program) || program.starts_with("/home") || program.starts_with("/root")
}

/// Whether a job with these changes to its template names files of its submit machine. Any other
/// job can start without that machine.
pub(super) fn names_files(template: &JobSpec, spec: &JobSpec) -> bool {
    // The supervisor of a Slurm job checks its directory itself.
    (file_transfer(spec) == FileTransfer::No && !job_options::is_slurm(template))
        || program(template, spec).is_some()
        || files(spec).next().is_some()
}

pub(super) fn program<'a>(template: &JobSpec, spec: &'a JobSpec) -> Option<&'a str> {
    let is_transferred = spec.transfer_executable.or(template.transfer_executable) != Some(false);
    let path = spec.executable.as_deref();
    path.filter(|path| is_transferred && path.starts_with('/'))
}

/// The files that a job reads or writes, except for its executable.
pub(super) fn files(spec: &JobSpec) -> impl Iterator<Item = &String> {
    let single = [
        &spec.input,
        &spec.output,
        &spec.error,
        &spec.log,
        &spec.dag_log,
    ];
    let inputs = spec.transfer_input.iter().flat_map(|list| &list.items);
    let jars = spec.java.iter().flat_map(|java| &java.jar_files);
    let remaps = spec.output_remaps.iter().flat_map(|list| &list.items);
    (single.into_iter().flatten())
        .chain(inputs)
        .chain(jars)
        .chain(remaps.map(|remap| &remap.value))
        .filter(|path| path.starts_with('/') && *path != "/dev/null")
}

/// The position of the first part of a path that is filled in for each job or run.
pub(crate) fn placeholder_at(path: &str) -> Option<usize> {
    let texts = ["$$(", NODE_PLACEHOLDER, PROC_PLACEHOLDER].map(|text| path.find(text));
    texts.into_iter().chain([path.find(MARK)]).flatten().min()
}

/// The deepest directory above an absolute path that is the same for all jobs.
fn fixed_parent(path: &str) -> &str {
    let fixed = &path[..placeholder_at(path).unwrap_or(path.len())];
    &path[..fixed.rfind('/').unwrap_or(0).max(1)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_directory_counts_as_shared() {
        let directory = |device, inode, is_network| DirectoryIdentity {
            path: "/srv/project".to_owned(),
            device,
            inode,
            is_network,
        };
        let machine = SubmitMachine {
            boot: "a".to_owned(),
            ..SubmitMachine::default()
        };
        let (local, nfs) = (directory(1, 7, false), directory(40, 7, true));
        let unknown = DirectoryIdentity::unknown("/srv/project");
        for (case, own, boot, seen, is_shared) in [
            ("a container", &local, "a", &local, true),
            ("a bind mount", &local, "a", &directory(1, 8, false), false),
            ("a cloned disk", &local, "b", &local, false),
            ("two clients", &nfs, "b", &directory(41, 9, true), true),
            ("from the server", &local, "b", &nfs, true),
            ("to the server", &nfs, "b", &local, true),
            ("another export", &local, "b", &directory(4, 9, true), false),
            ("unknown, on a client", &unknown, "b", &nfs, true),
            ("unknown, on a disk", &unknown, "a", &local, false),
        ] {
            assert_eq!(machine.is_shared(own, boot, seen), is_shared, "{case}");
        }
    }

    #[test]
    fn a_cluster_records_the_directories_of_all_its_files() {
        let text = |text: &str| Some(text.to_owned());
        let template = JobSpec {
            initial_dir: text("/nfs/run"),
            executable: text("/bin/sh"),
            input: text("/dev/null"),
            output: text("/nfs/run/#pRoCiD#/out"),
            log: text("/job.log"),
            ..JobSpec::default()
        };
        let changes = JobSpec {
            error: text("/tmp/err"),
            ..JobSpec::default()
        };
        let paths = ClusterPaths::of_specs(&template, [&changes].into_iter());
        assert_eq!(paths.directories, ["/nfs/run", "/", "/tmp"]);
        assert_eq!(paths.programs, ["/bin/sh"]);
        let own = JobSpec {
            executable: text("/home/me/a.out"),
            ..JobSpec::default()
        };
        assert_eq!(
            ClusterPaths::of_specs(&own, [].iter()).directories,
            ["/home/me"]
        );
    }
}
