//! Warns of the edits that are valid, as in HTCondor, but that may lose a file or do less than they
//! seem to.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::internal::allot::{JobSelection, JobSpec};

use super::QueueCore;
use super::edits::{edited_job, validate_changes};
use super::file_names::{SharedOutputs, job_note};
use super::job::{BatchJob, JobCluster, JobKey};
use crate::internal::job_options::{self, TIME_LIMIT};
use crate::internal::submit::commands::{self, SubmitCommandSupport};
use crate::internal::submit::paths;
use crate::internal::submit::spec::{self, PROC_PLACEHOLDER};

/// An edited job is compared with this many job numbers on either side. With its whole cluster,
/// editing each job in turn would take quadratic time.
const NEIGHBOURS: u32 = 100;

/// Whether `name` is a command of submit files, with or without its underscores.
fn is_command(name: &str) -> bool {
    let is_named = |command: &str| {
        command
            .replace('_', "")
            .eq_ignore_ascii_case(&name.replace('_', ""))
    };
    match commands::classify(name) {
        // Its other spellings may be those of an attribute that has an effect.
        SubmitCommandSupport::Known(command) => {
            command.names().first().is_some_and(|it| is_named(it))
        }
        _ => commands::POLICIES.iter().any(|it| is_named(it.command)),
    }
}

/// The warning for a new job's custom attribute that has the name of an option.
pub(super) fn submitted_attribute_note(spec: &JobSpec) -> Option<String> {
    let mut attributes = spec.attributes.iter().flat_map(|list| &list.items);
    let name = attributes
        .find_map(|it| job_options::option_named(&it.name))?
        .name;
    Some(format!(
        "{name} is only a custom attribute, as in HTCondor; the option of that name needs a flag of \
         `allot job run` or `sbatch`, or `options` over gRPC"
    ))
}

/// The first case of each kind among the edited jobs.
#[derive(Debug, Default)]
struct FileNotes {
    own: Option<String>,
    running: Option<String>,
    saved: Option<String>,
    stays: Option<String>,
    shared: Option<String>,
    dropped: Option<String>,
    equal: Option<String>,
    /// The previous job, with its program before and after the edit.
    previous: Option<(JobKey, JobSpec, JobSpec)>,
    files: SharedOutputs,
    /// For each initial directory, the first job that has it, and its directory before the edit.
    directories: BTreeMap<String, (JobKey, String)>,
}

impl FileNotes {
    fn add(&mut self, key: JobKey, job: &BatchJob, mut old: JobSpec, mut new: JobSpec) {
        if spec::program_and_files(&old) == spec::program_and_files(&new) {
            return;
        }
        self.own = (self.own.take())
            .or_else(|| job_note(&new).filter(|it| Some(it) != job_note(&old).as_ref()));
        let may_save = job.running().is_some()
            && (old.output_on_evict() || old.checkpoint_exit_code.is_some());
        if job.checkpoints > 0 || may_save {
            self.saved.get_or_insert_with(|| {
                format!(
                    "job {key} resumes with the files that it saves at a checkpoint or an eviction. They \
                     replace new inputs of the same name, and may overwrite those as output; to start \
                     afresh, remove the job and submit it again"
                )
            });
        } else if job.running().is_some() {
            self.running.get_or_insert_with(|| {
                format!(
                    "running jobs keep their old program and files until their next run; to start one \
                     again now, use for example `condor_vacate_job {key}`"
                )
            });
        }
        let [left, entered] =
            [&old, &new].map(|it| format!("{}/", it.initial_dir().trim_end_matches('/')));
        let before = BTreeMap::from_iter(paths::paths(&mut old));
        let mut staying = paths::paths(&mut new).filter(|(field, path)| {
            left != entered && path.starts_with(&left) && before.get(field) == Some(path)
        });
        if let Some((_, path)) = staying.next() {
            self.stays.get_or_insert_with(|| {
                format!(
                    "job {key} still uses {path}, which was given as an absolute path; to use the \
                     new directory, set it again as a relative one"
                )
            });
        }
    }

    /// Looks for values that a job loses because a list is replaced whole.
    fn add_program(&mut self, key: JobKey, old: &JobSpec, new: &JobSpec) {
        let names = |spec: &JobSpec| {
            let variables = spec.environment.iter().flat_map(|list| &list.items);
            BTreeSet::from_iter(variables.map(|it| it.name.clone()))
        };
        if self.dropped.is_none() && old.environment != new.environment {
            self.dropped = names(old).difference(&names(new)).next().map(|name| {
                format!(
                    "job {key} loses its variable {name}; an edit replaces the whole environment"
                )
            });
        }
        let [old, new] = [old, new].map(|it| JobSpec {
            arguments: it.arguments.clone(),
            environment: it.environment.clone(),
            input: it.input.clone(),
            transfer_input: it.transfer_input.clone(),
            ..JobSpec::default()
        });
        if let Some((other, its_old, its_new)) = &self.previous
            && (*its_old != old && *its_new == new)
        {
            self.equal.get_or_insert_with(|| {
                format!(
                    "jobs {other} and {key} now have the same arguments, environment and input; to \
                     keep them apart, use {PROC_PLACEHOLDER}, which stands for the job's number"
                )
            });
        }
        self.previous = Some((key, old, new));
    }

    /// Compares where a job writes with where the earlier ones do.
    fn add_destinations(&mut self, key: JobKey, old: &JobSpec, new: &JobSpec) {
        self.files.add(key, Some(old), new);
        if let Some((other, key, path)) = &self.files.found {
            self.shared.get_or_insert_with(|| {
                format!(
                    "jobs {other} and {key} now both write {path}; give each its own name, for \
                     example with {PROC_PLACEHOLDER}, which stands for the job's number"
                )
            });
        }
        let (left, entered) = (old.initial_dir(), new.initial_dir().trim_end_matches('/'));
        let first = self.directories.entry(entered.to_owned());
        let (other, its_left) = first.or_insert_with(|| (key, left.to_owned()));
        if its_left.trim_end_matches('/') != left.trim_end_matches('/') {
            self.shared.get_or_insert_with(|| {
                format!(
                    "jobs {other} and {key} now both write into {entered}, where files of the same \
                     name overwrite each other; if they have such files, keep their directories apart"
                )
            });
        }
    }
}

impl QueueCore {
    /// The warnings for an edit that is about to be made. There are none for an invalid one.
    pub(crate) fn edit_notes(&self, selection: &JobSelection, changes: JobSpec) -> Vec<String> {
        let (Ok(mut changes), Ok(keys)) = (validate_changes(changes), self.select(selection))
        else {
            return Vec::new();
        };
        self.resolve_throttle(&keys, &mut changes);
        let attributes = changes.attributes.iter().flat_map(|list| &list.items);
        let notes = attributes.filter_map(|it| self.attribute_note(selection, &it.name));
        let names_files = spec::program_and_files(&changes) != JobSpec::default();
        let of_files = names_files.then(|| self.file_notes(selection, &keys, &changes));
        let notes = notes.chain(self.index_note(selection, &keys, &changes));
        notes.chain(of_files.into_iter().flatten()).collect()
    }

    /// An edit may repeat a listed job's number, but that selects no job and renumbers none.
    fn index_note(
        &self,
        selection: &JobSelection,
        keys: &BTreeSet<JobKey>,
        changes: &JobSpec,
    ) -> Option<String> {
        let index = job_options::of(changes).array_indices.as_ref()?;
        let rest = self.without_derived(selection, keys, changes)?;
        let is_own = keys.iter().all(|key| index.parse() == Ok(key.proc));
        (!is_own && job_options::of(&rest).array_indices.is_none()).then(|| {
            format!(
                "`array_indices` = {index} has no effect in an edit: the other changes apply to all \
                 selected jobs, which keep their numbers; to edit one job, select only that"
            )
        })
    }

    fn attribute_note(&self, selection: &JobSelection, name: &str) -> Option<String> {
        if is_command(name) {
            return Some(format!(
                "{name} is a command of submit files, but here only a custom attribute; `condor_q -l` \
                 lists the names to edit, such as Out and Iwd"
            ));
        }
        let option = job_options::option_named(name)?.name;
        (option != TIME_LIMIT || self.shortest_time_limit(selection).is_none()).then(|| {
            format!(
                "the jobs were submitted without the option {option}, so this is only a custom \
                 attribute, as in HTCondor; to use the option, submit them again with it"
            )
        })
    }

    /// The description of a job of a cluster in the queue. For a finished one, it lacks the edits.
    fn latest_spec(&self, key: JobKey, cluster: &JobCluster) -> JobSpec {
        if let Some(job) = self.jobs.get(&key) {
            return job.spec(key, cluster);
        }
        let is_pending = self.unmaterialized(key.cluster).contains(key.proc);
        let edits = is_pending.then(|| self.pending_edits(key.cluster, key.proc));
        spec::overlay(
            &cluster.spec(key.proc),
            &edits.flatten().unwrap_or_default(),
        )
    }

    /// The jobs of `keys`, and the [`NEIGHBOURS`] of each.
    fn with_neighbours(&self, keys: &BTreeSet<JobKey>) -> Vec<(JobKey, &JobCluster)> {
        let (mut all, mut next) = (
            Vec::new(),
            JobKey {
                cluster: 0,
                proc: 0,
            },
        );
        for (key, cluster) in keys
            .iter()
            .filter_map(|it| Some((*it, self.clusters.get(&it.cluster)?)))
        {
            let at = |proc| JobKey { proc, ..key };
            let first = next.max(at(key.proc.saturating_sub(NEIGHBOURS)));
            next = at(key.proc.saturating_add(NEIGHBOURS + 1));
            let procs = (first.proc..next.proc).filter(|proc| cluster.has_proc(*proc));
            all.extend(procs.map(|proc| (at(proc), cluster)));
        }
        all
    }

    fn file_notes(
        &self,
        selection: &JobSelection,
        keys: &BTreeSet<JobKey>,
        changes: &JobSpec,
    ) -> impl Iterator<Item = String> {
        let mut notes = FileNotes::default();
        let whole = BTreeSet::from_iter(self.whole_clusters(selection));
        for (key, cluster) in self.with_neighbours(keys) {
            let old = self.latest_spec(key, cluster);
            let is_edited = keys.contains(&key)
                || whole.contains(&key.cluster)
                    && self.unmaterialized(key.cluster).contains(key.proc);
            let new = is_edited.then(|| edited_job(cluster, key.proc, &old, changes));
            notes.add_destinations(key, &old, new.as_ref().unwrap_or(&old));
            new.as_ref()
                .inspect(|new| notes.add_program(key, &old, new));
            if let Some((job, new)) = self.jobs.get(&key).zip(new) {
                notes.add(key, job, old, new);
            }
        }
        [
            notes.saved,
            notes.own,
            notes.shared.or(notes.equal),
            notes.dropped,
            notes.stays,
            notes.running,
        ]
        .into_iter()
        .flatten()
    }
}
