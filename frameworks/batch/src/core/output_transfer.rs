//! Determines which output of a run is transferred, and to where.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use allotment_projects::internal::RESUMED_FILE;
use allotment_proto::internal::allot::{FileTransfer, JobSpec, SandboxEntry, SandboxSummary};
use allotment_proto::output_files;

use super::job::{JobKey, JobRun, RunExit, file_transfer};
use super::launch::{
    ARCHIVE_PREFIX, EXECUTABLE, JOB_AD, MACHINE_AD, STDIN, base_name, executable_name,
};
use super::lifecycle::is_success;
use super::{OutputRoute, OutputTransfer, QueueCore, TransferFile, checkpoints, plugins, spool};
use crate::internal::submit::spec;

/// The files to transfer besides standard output and error. Their names are known only from the
/// sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedOutput {
    /// The absolute destination directory.
    pub directory: String,
    /// The files to select.
    pub selection: OutputSelection,
    /// The files with another destination: the path in the sandbox, and the destination.
    pub remaps: Vec<(String, String)>,
    /// Whether named files keep their directory structure from the sandbox.
    pub preserve_paths: bool,
    /// The job's executable in the sandbox. It is transferred only if it is named explicitly.
    pub executable: Option<String>,
}

impl WantedOutput {
    /// The directory in which the named output at `path` arrives, unless it is remapped.
    pub(crate) fn arrival_directory(&self, path: &str) -> String {
        match path.rsplit_once('/').filter(|_| self.preserve_paths) {
            Some((parent, _)) => format!("{}/{parent}", self.directory),
            None => self.directory.clone(),
        }
    }

    /// Applies the submitter's remaps to the destinations of `files`.
    pub fn remap(&self, files: &mut [TransferFile]) {
        for file in files.iter_mut().filter(|file| !file.standard) {
            // HTCondor matches the name under which a file arrives.
            let arrival_path = file.to.strip_prefix(&self.directory).unwrap_or_default();
            let paths = [
                arrival_path.trim_start_matches('/').to_owned(),
                file.name.clone(),
            ];
            let pairs = paths
                .iter()
                .flat_map(|path| self.remaps.iter().map(move |remap_pair| (path, remap_pair)));
            for (path, (name, destination)) in pairs {
                let below = path.strip_prefix(name.trim_end_matches('/'));
                match below {
                    Some("") => file.to.clone_from(destination),
                    Some(below) if below.starts_with('/') => {
                        file.to = format!("{}{below}", destination.trim_end_matches('/'));
                    }
                    _ => {}
                }
            }
        }
    }
}

/// Which files are transferred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutputSelection {
    /// Top-level files that the run created or changed.
    Changed {
        /// The names of its input files.
        inputs: Vec<String>,
    },
    /// These files and directories, relative to the sandbox. A trailing `/` selects a directory's
    /// contents.
    Named(Vec<String>),
}

impl QueueCore {
    /// The output transfer for a run of a job's node that ended with `exit`. `None` if there is
    /// nothing to transfer.
    pub(super) fn output_transfer_for(
        &self,
        key: JobKey,
        run_and_node: (&JobRun, u32),
        end: (RunExit, bool),
        sandbox: Option<&SandboxSummary>,
    ) -> Option<Box<OutputTransfer>> {
        let is_evicted = self
            .jobs
            .get(&key)?
            .running()
            .is_some_and(|it| it.eviction.is_some());
        self.plan_output(key, run_and_node, end, sandbox, is_evicted)
    }

    /// With `is_evicted`, the files go to the checkpoint for the job's next run.
    pub(super) fn plan_output(
        &self,
        key: JobKey,
        (run, node): (&JobRun, u32),
        (exit, has_timed_out): (RunExit, bool),
        sandbox: Option<&SandboxSummary>,
        is_evicted: bool,
    ) -> Option<Box<OutputTransfer>> {
        let (job, cluster) = (self.jobs.get(&key)?, self.clusters.get(&key.cluster)?);
        let (mut spec, access) = (
            spec::of_node(job.spec_of_run(key, cluster), node),
            self.access(key)?,
        );
        for (destination, filled) in [&mut spec.output, &mut spec.error]
            .into_iter()
            .zip(&run.outputs)
        {
            *destination = destination.as_ref().map(|_| filled.clone());
        }
        if run.direct.directory {
            spec.set_file_transfer(FileTransfer::No);
            spec.plugins = None;
        } else {
            remap_standard(&mut spec);
        }
        spec.output.take_if(|_| run.direct.output);
        spec.error.take_if(|_| run.direct.error);
        if is_evicted && !spec.output_on_evict() && !self.saves_on_eviction(key) {
            return None;
        }
        if is_evicted {
            spec.checkpoint_files = None;
        }
        if cluster.template.spool.is_some() {
            spool::redirect_outputs(&mut spec, &access.outputs(key));
        }
        let checkpoint = (is_evicted || checkpoints::is_requested(&spec, exit))
            .then(|| access.checkpoint(key, job.checkpoints + 1))
            .flatten();
        if let Some(directory) = &checkpoint {
            spec = checkpoints::checkpoint_spec(directory, spec);
        }
        let (mut files, mut wanted) = plan_transfer(&spec, sandbox);
        if super::projects::returns_project(cluster, &spec) {
            let mut archive =
                super::projects::results_file(key, cluster, spec.initial_dir(), sandbox);
            if let Some(archive) = archive.as_mut().filter(|_| checkpoint.is_some()) {
                // Under this name it stays packed, and the next run's agent unpacks it.
                archive.to = format!("{}/{RESUMED_FILE}", spec.initial_dir());
            }
            files.extend(archive);
            wanted = None;
        }
        let has_succeeded = is_success(&spec, exit) && !has_timed_out;
        let wanted = wanted.filter(|_| !spec.output_on_success() || has_succeeded);
        if let Some((delivery, wanted)) = spec.delivery.as_ref().zip(wanted.as_ref())
            && spec.transfer_output.is_none()
            && checkpoint.is_none()
        {
            // No agent has written this archive, so the transfer packs the wanted files into it.
            let (directory, time) = (&wanted.directory, delivery.submitted_ns());
            files.push(super::projects::archive_file(key, cluster, directory, time));
        }
        let has_plugins = spec.plugins.is_some();
        let route = if let Some(directory) = &checkpoint {
            OutputRoute::Spool(directory.clone())
        } else if cluster.template.spool.is_some() {
            OutputRoute::Spool(access.outputs(key))
        } else if self.remote.clusters.contains(&key.cluster) {
            let kept = access.kept(&job.running()?.run.task);
            OutputRoute::Keep(format!("{kept}/{}", run.task))
        } else {
            OutputRoute::Direct
        };
        (!files.is_empty() || wanted.is_some() || checkpoint.is_some() || has_plugins).then(|| {
            Box::new(OutputTransfer {
                job: key,
                task: run.task.clone(),
                agent: run.agent.clone(),
                files,
                wanted,
                checkpoint,
                resumed: access.checkpoint(key, job.checkpoints),
                has_plugins,
                access,
                route,
            })
        })
    }
}

/// Where the files go that a job's description names, with one entry for each file.
pub(super) fn named_destinations(spec: &JobSpec) -> Vec<String> {
    let mut spec = spec.clone();
    if file_transfer(&spec) != FileTransfer::No {
        remap_standard(&mut spec);
    }
    let (mut files, wanted) = plan_transfer(&spec, None);
    files.retain(|it| !it.append);
    let mut remaps = Vec::new();
    if let Some(wanted) = wanted {
        let names = match &wanted.selection {
            OutputSelection::Named(names) => BTreeSet::from_iter(names),
            OutputSelection::Changed { .. } => BTreeSet::new(),
        };
        for name in names.into_iter().filter(|it| !it.ends_with('/')) {
            files.push(TransferFile {
                name: name.clone(),
                size: None,
                to: format!("{}/{}", wanted.arrival_directory(name), base_name(name)),
                append: false,
                standard: false,
                mode: None,
            });
        }
        wanted.remap(&mut files);
        remaps = wanted.remaps;
    }
    // The other remaps name files that only the sandbox will show.
    let used = BTreeSet::from_iter(files.iter().map(|it| &it.to));
    remaps.retain(|(_, to)| !used.contains(to));
    let others = remaps.into_iter().map(|(_, to)| to);
    files.into_iter().map(|it| it.to).chain(others).collect()
}

/// Applies remaps that name `output` or `error`, as written or by HTCondor's name in the sandbox.
fn remap_standard(spec: &mut JobSpec) {
    let directory = Path::new(spec.initial_dir.as_deref().unwrap_or_default());
    let is_one_file = spec.output == spec.error;
    let error = if is_one_file {
        "_condor_stdout"
    } else {
        "_condor_stderr"
    };
    for (path, name) in [
        (&mut spec.output, "_condor_stdout"),
        (&mut spec.error, error),
    ] {
        let Some(path) = path else { continue };
        let mut remaps = spec.output_remaps.iter().flat_map(|list| &list.items);
        let remap =
            remaps.find(|it| it.name == name || directory.join(&it.name) == Path::new(path));
        if let Some(remap) = remap.filter(|remap| remap.value.starts_with('/')) {
            path.clone_from(&remap.value);
        }
    }
}

/// The transfers of a run's standard output and error, and the selection of its other output files.
fn plan_transfer(
    spec: &JobSpec,
    sandbox: Option<&SandboxSummary>,
) -> (Vec<TransferFile>, Option<WantedOutput>) {
    let mut files = Vec::new();
    let mut standard = |name: &str, to: &Option<String>, size: Option<u64>, append: bool| {
        if let Some(to) = to.as_ref().filter(|to| !to.is_empty()) {
            files.push(TransferFile {
                name: name.to_owned(),
                size,
                to: to.clone(),
                append,
                standard: true,
                mode: None,
            });
        }
    };
    let (out, err) = match sandbox {
        Some(summary) => (Some(summary.stdout_bytes), Some(summary.stderr_bytes)),
        None => (None, None),
    };
    standard("stdout", &spec.output, out, false);
    let is_one_file = spec.output.is_some() && spec.output == spec.error;
    standard("stderr", &spec.error, err, is_one_file);
    (files, wanted_output(spec, sandbox))
}

fn wanted_output(spec: &JobSpec, sandbox: Option<&SandboxSummary>) -> Option<WantedOutput> {
    if file_transfer(spec) == FileTransfer::No {
        return None;
    }
    let selection = if let Some(named) = &spec.transfer_output {
        if named.items.is_empty() {
            return None;
        }
        OutputSelection::Named(named.items.clone())
    } else {
        let has_no_output = sandbox.is_some_and(|summary| {
            !summary.truncated
                && summary
                    .files
                    .iter()
                    .all(|file| is_internal_file(&file.name))
        });
        if has_no_output {
            return None;
        }
        let inputs = spec.transfer_input.iter().flat_map(|list| &list.items);
        OutputSelection::Changed {
            inputs: inputs.map(|path| base_name(path).to_owned()).collect(),
        }
    };
    let directory = spec
        .output_destination
        .as_deref()
        .unwrap_or_else(|| spec.initial_dir());
    let remaps = spec.output_remaps.iter().flat_map(|list| &list.items);
    Some(WantedOutput {
        preserve_paths: spec.preserve_paths(),
        executable: (spec.transfer_executable != Some(false))
            .then(|| executable_name(spec).to_owned()),
        remaps: remaps
            .map(|remap| (remap.name.clone(), remap.value.clone()))
            .collect(),
        directory: directory.trim_end_matches('/').to_owned(),
        selection,
    })
}

/// Estimates the bytes to transfer: standard output and error, and new files.
pub(super) fn estimate_bytes(
    files: &[TransferFile],
    wanted: Option<&WantedOutput>,
    summary: &SandboxSummary,
) -> u64 {
    let standard: u64 = files.iter().filter_map(|file| file.size).sum();
    let inputs = match wanted.map(|wanted| &wanted.selection) {
        Some(OutputSelection::Changed { inputs }) => inputs,
        Some(OutputSelection::Named(_)) | None => return standard,
    };
    let new = summary
        .files
        .iter()
        .filter(|file| !is_internal_file(&file.name) && !inputs.contains(&file.name))
        .filter(|file| wanted.and_then(|it| it.executable.as_ref()) != Some(&file.name));
    standard + new.map(|file| file.size_bytes).sum::<u64>()
}

/// Whether the queue itself put this file into the sandbox.
pub(crate) fn is_internal_file(name: &str) -> bool {
    [EXECUTABLE, STDIN, JOB_AD, MACHINE_AD].contains(&name)
        || output_files::HIDDEN.contains(&name)
        || name.starts_with(ARCHIVE_PREFIX)
        || name.starts_with(plugins::FILE_PREFIX)
}

/// The test of whether a run has created or changed one of its sandbox's top-level `entries`.
pub(crate) fn touched_by_run<'a>(
    entries: &[SandboxEntry],
    inputs: &'a [String],
) -> impl Fn(&SandboxEntry) -> bool + use<'a> {
    // This marker is written just before the program starts, with the same clock as all other
    // files.
    let start = [plugins::START_MARKER, JOB_AD]
        .iter()
        .find_map(|mark| entries.iter().find(|entry| entry.name == *mark));
    let start = start.and_then(|entry| entry.changed_ns);
    move |entry| match (start, entry.changed_ns) {
        (Some(start), Some(changed)) => changed >= start,
        // An agent or run from an earlier version has no timestamps, so its inputs are assumed to
        // be unchanged.
        _ => !inputs.contains(&entry.name),
    }
}

/// The remark on a run of which one file replaces another at their destination.
pub(crate) fn replacement_remark(files: &[TransferFile]) -> Option<String> {
    let mut written = BTreeMap::new();
    let mut files = (files.iter()).filter(|it| !it.to.starts_with("/dev/") && !it.append);
    files.find_map(|file| {
        let earlier = written.insert(&file.to, file)?;
        (earlier.size != Some(0) && (earlier.standard || earlier.name != file.name)).then(|| {
            format!(
                "its file {} replaced its {}, which has the same destination; give each its own",
                file.name, earlier.name
            )
        })
    })
}

/// Selects the top-level sandbox entries to transfer to `directory`: new files, and inputs that
/// changed since the program started. Directories are skipped, as in HTCondor.
pub fn changed_files(
    entries: &[SandboxEntry],
    inputs: &[String],
    directory: &str,
) -> Vec<TransferFile> {
    let is_touched = touched_by_run(entries, inputs);
    // An older agent keeps the streams under their plain names.
    let are_hidden = entries.iter().any(|it| it.name == output_files::HIDDEN[0]);
    let is_stream = |name: &str| !are_hidden && output_files::PLAIN.contains(&name);
    let is_wanted = |entry: &&SandboxEntry| {
        let regular = !entry.directory && entry.file.is_some();
        regular
            && is_touched(entry)
            && !is_internal_file(&entry.name)
            && !is_stream(&entry.name)
            && is_plain_name(&entry.name)
    };
    let wanted = entries.iter().filter(is_wanted);
    wanted
        .map(|entry| TransferFile::from_entry(entry, entry.name.clone(), directory))
        .collect()
}

impl TransferFile {
    /// The transfer of the sandbox file at `path` into `directory`.
    pub fn from_entry(entry: &SandboxEntry, path: String, directory: &str) -> Self {
        Self {
            name: path,
            // The size of a symlink is not that of its target.
            size: entry.file.map(|_| entry.size_bytes),
            to: format!("{directory}/{}", entry.name),
            append: false,
            standard: false,
            mode: entry.file.map(|_| entry.mode & 0o777),
        }
    }
}

/// Whether `name` is a single path component other than `.` and `..`.
pub fn is_plain_name(name: &str) -> bool {
    !name.is_empty() && !name.contains('/') && name != "." && name != ".."
}

/// Whether `path` is a relative path inside a sandbox.
pub fn is_inside_sandbox(path: &str) -> bool {
    let path = path.strip_suffix('/').unwrap_or(path);
    !path.is_empty() && path.split('/').all(|part| !part.is_empty() && part != "..") && path != "."
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str, changed_ns: Option<u64>) -> SandboxEntry {
        SandboxEntry {
            name: name.to_owned(),
            size_bytes: 3,
            directory: false,
            mode: 0o100_755,
            file: Some(1),
            changed_ns,
        }
    }

    fn names(entries: &[SandboxEntry]) -> Vec<String> {
        let inputs = ["data.csv".to_owned(), "same.csv".to_owned()];
        let files = changed_files(entries, &inputs, "/home");
        files.into_iter().map(|file| file.to).collect()
    }

    #[test]
    fn new_files_and_changed_inputs_are_transferred() {
        let mut directory = entry("results", Some(30));
        directory.directory = true;
        let entries = [
            entry(JOB_AD, Some(20)),
            entry(MACHINE_AD, Some(20)),
            entry(EXECUTABLE, Some(25)),
            entry("_condor_input_0.tar", Some(25)),
            entry("data.csv", Some(21)),
            entry("new", Some(20)),
            directory,
            entry("same.csv", Some(19)),
            entry("stdout", Some(30)),
        ];
        assert_eq!(names(&entries), ["/home/data.csv", "/home/new"]);
    }

    #[test]
    fn only_new_files_are_transferred_if_the_agent_reports_no_times() {
        let entries = [
            entry(JOB_AD, None),
            entry("data.csv", None),
            entry("new", None),
        ];
        assert_eq!(names(&entries), ["/home/new"]);
    }

    #[test]
    fn paths_stay_below_the_sandbox() {
        for inside in ["a", "a/", "a/b", "a.b/c..d"] {
            assert!(is_inside_sandbox(inside), "{inside}");
        }
        for outside in ["", "/", ".", "..", "/a", "a//b", "../a", "a/../../b"] {
            assert!(!is_inside_sandbox(outside), "{outside}");
        }
    }
}
