//! Warns of the edits that are valid, as in HTCondor, but that may lose a file or do less than they
//! seem to.

use std::collections::{BTreeMap, BTreeSet};

use allotment_proto::internal::allot::{JobSelection, JobSpec};

use super::QueueCore;
use super::edits::{edited_job, validate_changes};
use super::job::{BatchJob, JobKey};
use crate::internal::job_options::{self, TIME_LIMIT};
use crate::internal::submit::commands::{self, SubmitCommandSupport};
use crate::internal::submit::paths::{self, PathField};
use crate::internal::submit::spec::{self, PROC_PLACEHOLDER};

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

/// The first case of each kind among the edited jobs.
#[derive(Debug, Default)]
struct FileNotes {
    running: Option<String>,
    saved: Option<String>,
    stays: Option<String>,
    shared: Option<String>,
    /// For each new destination, the first job that has it and what that had before.
    destinations: BTreeMap<String, (JobKey, String)>,
}

impl FileNotes {
    fn add(&mut self, key: JobKey, job: &BatchJob, mut old: JobSpec, mut new: JobSpec) {
        if spec::program_and_files(&old) == spec::program_and_files(&new) {
            return;
        }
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
        for (field, path) in paths::paths(&mut new).filter(|(_, path)| !path.is_empty()) {
            let previous = before.get(&field).map_or("", |it| it.as_str());
            if previous == path && left != entered && path.starts_with(&left) {
                self.stays.get_or_insert_with(|| {
                    format!(
                        "job {key} still uses {path}, which was given as an absolute path; to use the \
                         new directory, set it again as a relative one"
                    )
                });
            }
            if previous == path || matches!(field, PathField::Input | PathField::TransferInput(_)) {
                continue;
            }
            let first = self.destinations.entry(path.clone());
            let (other, its_previous) = first.or_insert_with(|| (key, previous.to_owned()));
            if *other != key && (previous.is_empty() || its_previous != previous) {
                self.shared.get_or_insert_with(|| {
                    format!(
                        "jobs {other} and {key} now both write {path}; edit each job, or put \
                         {PROC_PLACEHOLDER} into the name, which stands for the job's number"
                    )
                });
            }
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
        notes.chain(self.file_notes(&keys, &changes)).collect()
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

    fn file_notes(
        &self,
        keys: &BTreeSet<JobKey>,
        changes: &JobSpec,
    ) -> impl Iterator<Item = String> {
        let mut notes = FileNotes::default();
        let names_files = spec::program_and_files(changes) != JobSpec::default();
        for key in keys.iter().copied().take_while(|_| names_files) {
            if let Some((job, cluster)) = self.jobs.get(&key).zip(self.clusters.get(&key.cluster)) {
                let old = job.spec(key, cluster);
                let new = edited_job(cluster, key.proc, &old, changes);
                notes.add(key, job, old, new);
            }
        }
        [notes.saved, notes.shared, notes.stays, notes.running]
            .into_iter()
            .flatten()
    }
}
