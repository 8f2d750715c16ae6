//! Warns of the files of a job that would replace each other. HTCondor accepts such jobs too.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::repeat_n;

use allotment_proto::internal::allot::{ClusterSubmission, FileTransfer, JobSpec};

use super::edit_notes::submitted_attribute_note;
use super::job::{JobKey, file_transfer};
use super::launch::base_name;
use super::output_transfer::named_destinations;
use super::spool;
use crate::internal::submit::spec;
use crate::internal::{job_options, project, table};

/// Later jobs are not compared, so that a large submission takes no longer than a small one.
const JOBS_COMPARED: usize = 20;

/// The files that a job writes, as far as its description names them.
pub(super) fn destinations(spec: &JobSpec) -> Vec<String> {
    let all = named_destinations(spec).into_iter();
    all.filter(|it| !it.is_empty() && !it.starts_with("/dev/"))
        .map(without_dots)
        .collect()
}

/// Resolves `.` and `..` in an absolute path, as if it had no links.
fn without_dots(path: String) -> String {
    if !path.starts_with('/') {
        return path;
    }
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => drop(names.pop()),
            name => names.push(name),
        }
    }
    format!("/{}", names.join("/"))
}

/// Finds a file that several jobs write.
#[derive(Debug, Default)]
pub(super) struct SharedOutputs {
    /// For each destination, the first job that has it, and whether it is new to that job.
    files: BTreeMap<String, (JobKey, bool)>,
    /// The first such file that is new to one of its jobs, after the two jobs.
    pub(super) found: Option<(JobKey, JobKey, String)>,
}

impl SharedOutputs {
    /// Adds a job, with its description before an edit if it had one.
    pub(super) fn add(&mut self, key: JobKey, old: Option<&JobSpec>, new: &JobSpec) {
        let before = BTreeSet::from_iter(old.into_iter().flat_map(destinations));
        // A machine macro may differ between runs.
        for path in destinations(new)
            .into_iter()
            .filter(|it| !it.contains("$$("))
        {
            let is_new = !before.contains(&path);
            let (other, is_new_to_it) = *self.files.entry(path.clone()).or_insert((key, is_new));
            if other != key && (is_new || is_new_to_it) {
                self.found.get_or_insert((other, key, path));
            }
        }
    }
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

/// The descriptions of the first [`JOBS_COMPARED`] jobs of a submitted cluster.
pub(crate) fn first_jobs(cluster: &ClusterSubmission) -> impl Iterator<Item = JobSpec> {
    let table = cluster.tables.first();
    let rows = table.and_then(|it| table::first_rows(it, JOBS_COMPARED));
    let n_known = match (&rows, table) {
        (Some(rows), _) if cluster.tables.len() > 1 => rows.procs().end,
        (None, Some(invalid)) => invalid.first,
        _ => u32::MAX,
    };
    let n_jobs = JOBS_COMPARED.min(n_known as usize);
    let numbers = match job_options::array_indices(&cluster.template) {
        Some(array) => Vec::from_iter(array.iter().take(n_jobs)),
        None => Vec::from_iter((0..).take(n_jobs)),
    };
    let ranges = cluster.procs.iter();
    let changes = ranges.flat_map(|it| repeat_n(it.changes.as_ref(), it.count as usize));
    let jobs = numbers.into_iter().zip(changes);
    jobs.map(move |(proc, changes)| {
        let row = rows.as_ref().and_then(|it| it.row(proc));
        let mut job = spec::of_proc(
            &cluster.template,
            row.map(|it| it.pattern).or(changes),
            proc,
        );
        row.inspect(|row| table::fill_spec(&mut job, &row.words()));
        job
    })
}

/// The warning for a job whose files are copied before the jobs that it waits for have written them.
fn dependency_note(job: &mut JobSpec) -> Option<String> {
    if job_options::of(job).dependencies.is_none() {
        return (job_options::throttle(job) == Some(1) && project::is_in(job)).then(|| {
            "although the jobs run one at a time, none gets the results of those before it; if it \
             needs them, run them in a loop in one job"
                .to_owned()
        });
    }
    let is_copied = job.delivery.is_some()
        || project::is_in(job)
        || (job.spool.is_some() && spool::inputs(job).next().is_some());
    is_copied.then(|| {
        "the job does not get the results of the jobs that it waits for; to use those, submit it \
         after they have finished, or use a shared file system with --workdir (in the API, \
         `file_transfer` NO without a `spool`)"
            .to_owned()
    })
}

/// The warning for a job that would get the placeholder instead of its number.
fn placeholder_note(job: &mut JobSpec) -> Option<String> {
    let placeholder = spec::PROC_PLACEHOLDER;
    (spec::numbered_texts(job, true).any(|it| it.contains(placeholder)))
        .then(|| format!("{placeholder} stays as it is; to get the job's number, set `numbered`"))
}

/// The warning for a job whose own environment lacks a variable of its template's.
pub(crate) fn environment_note(cluster: &ClusterSubmission) -> Option<String> {
    let shared = &cluster.template.environment.as_ref()?.items;
    let ranges = cluster.procs.iter().take(JOBS_COMPARED);
    let mut own = ranges.filter_map(|it| it.changes.as_ref()?.environment.as_ref());
    own.find_map(|own| {
        let names = BTreeSet::from_iter(own.items.iter().map(|it| &it.name));
        let lost = shared.iter().find(|it| !names.contains(&it.name))?;
        Some(format!(
            "a job lacks the template's variable {}, because its own environment replaces the \
             whole list",
            lost.name
        ))
    })
}

/// The first warning of each kind for the first [`JOBS_COMPARED`] jobs of a submission.
pub(crate) fn submission_notes(clusters: &[ClusterSubmission]) -> Vec<String> {
    let jobs = clusters.iter().flat_map(first_jobs);
    let (mut stale, mut literal) = (None, None);
    let (mut own, mut custom, mut shared) = (None, None, SharedOutputs::default());
    // The jobs have no ids yet.
    for (proc, mut job) in (0..).zip(jobs.take(JOBS_COMPARED)) {
        own = own.or_else(|| job_note(&job));
        stale = stale.or_else(|| dependency_note(&mut job));
        literal = literal.or_else(|| placeholder_note(&mut job));
        custom = custom.or_else(|| submitted_attribute_note(&job));
        shared.add(JobKey { cluster: 0, proc }, None, &job);
    }
    let shared = shared.found.map(|(_, _, path)| {
        format!(
            "several jobs write {path}; unless it is a directory, put the job's number into the \
             name: $(Process) in a submit file, or %a with --array (in the API, {} with `numbered`)",
            spec::PROC_PLACEHOLDER
        )
    });
    let is_paused =
        |it: &ClusterSubmission| job_options::of(&it.template).array_throttle == Some(0);
    let paused = clusters.iter().any(is_paused).then(|| {
        "no job starts while `array_throttle` is 0; raise it with an edit of the cluster".to_owned()
    });
    own.into_iter()
        .chain(paused)
        .chain(shared)
        .chain(custom)
        .chain(stale)
        .chain(literal)
        .collect()
}
