//! Warns of the files of a job that would replace each other. HTCondor accepts such jobs too.

use std::collections::BTreeSet;
use std::iter::repeat_n;

use allotment_proto::internal::allot::{ClusterSubmission, FileTransfer, JobSpec};

use super::job::file_transfer;
use super::launch::base_name;
use crate::internal::submit::spec;

/// Later jobs are not compared, so that a large submission takes no longer than a small one.
const JOBS_COMPARED: usize = 20;

/// The files that a job writes, as far as its description names them.
pub(super) fn destinations(spec: &JobSpec) -> Vec<String> {
    let remaps = spec.output_remaps.iter().flat_map(|it| &it.items);
    let remapped = BTreeSet::from_iter(remaps.clone().map(|it| it.name.as_str()));
    let directory = (spec.output_destination.as_deref()).unwrap_or_else(|| spec.initial_dir());
    let named = BTreeSet::from_iter(spec.transfer_output.iter().flat_map(|it| &it.items));
    let named = named.into_iter().filter_map(|name| {
        let arrival = if spec.preserve_paths() {
            name
        } else {
            base_name(name)
        };
        let is_moved = remapped.contains(name.as_str()) || remapped.contains(arrival);
        (!is_moved && !name.ends_with('/'))
            .then(|| format!("{}/{arrival}", directory.trim_end_matches('/')))
    });
    // One file may get both streams.
    let streams = BTreeSet::from_iter(spec.output.iter().chain(&spec.error));
    let others = streams.into_iter().chain(remaps.map(|it| &it.value));
    let others = others.filter(|it| !it.is_empty() && !it.starts_with("/dev/"));
    named.chain(others.cloned()).collect()
}

fn first_repeated<T: Ord + Copy>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let mut seen = BTreeSet::new();
    items.find(|item| !seen.insert(*item))
}

/// The warning for a job that would lose one of its own files.
pub(super) fn job_note(spec: &JobSpec) -> Option<String> {
    let input = spec.input();
    if file_transfer(spec) != FileTransfer::Yes
        && !input.is_empty()
        && !input.starts_with("/dev/")
        && [spec.output(), spec.error()].contains(&input)
    {
        return Some(format!(
            "{input} is both input and output, so a job that runs in place empties it first; choose \
             another output, or set should_transfer_files = YES"
        ));
    }
    if file_transfer(spec) == FileTransfer::No {
        let remap = spec.output_remaps.as_ref()?.items.first()?;
        return Some(format!(
            "{} is not remapped, because the job transfers no files; set should_transfer_files = YES",
            remap.name
        ));
    }
    let inputs = BTreeSet::from_iter(spec.transfer_input.iter().flat_map(|it| &it.items));
    let inputs = inputs
        .into_iter()
        .filter(|it| !spec.preserve_paths() && !it.ends_with('/'));
    if let Some(name) = first_repeated(inputs.map(|it| base_name(it))) {
        return Some(format!(
            "several inputs are named {name}, and the job gets only one; rename them, or set \
             preserve_relative_paths = true"
        ));
    }
    first_repeated(destinations(spec).iter()).map(|path| {
        format!("several outputs go to {path}, which keeps only one; give each its own destination")
    })
}

/// The first warning of each kind for the first [`JOBS_COMPARED`] jobs of a submission.
pub(crate) fn submission_notes(clusters: &[ClusterSubmission]) -> Vec<String> {
    let jobs = clusters.iter().flat_map(|cluster| {
        let ranges = cluster.procs.iter();
        let changes = ranges.flat_map(|it| repeat_n(it.changes.as_ref(), it.count as usize));
        // The other jobs of a table differ in their rows.
        let n_known = cluster
            .tables
            .first()
            .map_or(u32::MAX, |table| table.first.saturating_add(1));
        (0..n_known)
            .zip(changes)
            .map(|(proc, it)| spec::of_proc(&cluster.template, it, proc))
    });
    let (mut own, mut shared, mut written) = (None, None, BTreeSet::new());
    for job in jobs.take(JOBS_COMPARED) {
        own = own.or_else(|| job_note(&job));
        let mut paths = BTreeSet::from_iter(destinations(&job));
        // A machine macro may differ between runs.
        paths.retain(|path| !path.contains("$$("));
        shared = shared.or_else(|| paths.iter().find(|it| written.contains(*it)).cloned());
        written.extend(paths);
    }
    let shared = shared.map(|path| {
        format!(
            "several jobs write {path}; unless it is a directory, put the job's number into the \
             name: $(Process) in a submit file, %a with --array, or {} with `numbered` over gRPC",
            spec::PROC_PLACEHOLDER
        )
    });
    own.into_iter().chain(shared).collect()
}
