//! Changes to the description of submitted jobs. They apply from the next run on.

use std::collections::BTreeSet;

use allotment_proto::internal::allot::{JobSelection, JobSpec, JobVariable, JobVariables};
use prost::Message as _;

use super::error::{InvalidQueueRequest, JobSpecError};
use super::event_log::JobLogEvent;
use super::job::{BatchJobState, JobCluster, JobKey};
use super::submit::{check_length, check_spec};
use super::{QueueCore, QueueRejection, QueueReply, QueueTicket};
use crate::internal::job_options::array::{INDEX_VARIABLE, with_index};
use crate::internal::job_options::{self, ARRAY_THROTTLE, listed};
use crate::internal::submit::spec::{self, PROC_PLACEHOLDER};
use crate::internal::submit::{edit, paths};
use crate::internal::table::count_marks;

/// The most bytes of edits that one job accumulates.
const EDITS_MAX: usize = 1024 * 1024;

/// Who edits a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EditSource {
    /// The current run keeps its program and files, or its output would pass for that of the new ones.
    User,
    /// The run itself, which may redirect its own output.
    Run,
}

/// `before` with `changes` on top. Attributes, policies and options are merged by name.
pub(crate) fn merge_changes(before: &JobSpec, changes: &JobSpec) -> JobSpec {
    let merge = |before: &Option<JobVariables>, changes: &Option<JobVariables>| {
        let mut merged = before.clone();
        for variable in changes.iter().flat_map(|list| &list.items) {
            let items = &mut merged.get_or_insert_default().items;
            let has_same_name =
                |known: &&mut JobVariable| known.name.eq_ignore_ascii_case(&variable.name);
            match items.iter_mut().find(has_same_name) {
                Some(known) => known.clone_from(variable),
                None => items.push(variable.clone()),
            }
        }
        merged
    };
    JobSpec {
        attributes: merge(&before.attributes, &changes.attributes),
        policies: merge(&before.policies, &changes.policies),
        options: job_options::merge_if_set(before.options.clone(), changes.options.clone()),
        ..spec::overlay(before, changes)
    }
}

/// The description of a job after `changes`, whose paths may be relative.
pub(crate) fn apply_changes(current: &JobSpec, changes: &JobSpec) -> JobSpec {
    let (mut current, mut changes) = (current.clone(), changes.clone());
    paths::resolve(&mut current, &mut changes);
    // The new amounts are those of all nodes.
    let nodes = current.parallel.iter_mut().flat_map(|it| &mut it.nodes);
    for own in nodes.filter_map(|it| it.changes.as_mut()) {
        own.cpus_milli = changes.cpus_milli.or(own.cpus_milli);
        own.memory_mib = changes.memory_mib.or(own.memory_mib);
        own.disk_kib = changes.disk_kib.or(own.disk_kib);
        own.gpus = changes.gpus.or(own.gpus);
    }
    // An expression would replace the new amount before the next run.
    let amounts = [
        ("RequestCpus", changes.cpus_milli),
        ("RequestMemory", changes.memory_mib),
        ("RequestDisk", changes.disk_kib),
    ];
    if let Some(requests) = &mut current.requests {
        let is_set = |name: &str| {
            amounts
                .iter()
                .any(|(attribute, n)| *attribute == name && n.is_some())
        };
        requests.items.retain(|request| !is_set(&request.name));
    }
    merge_changes(&current, &changes)
}

/// The description of job `proc` after an edit that may also apply to the other jobs of its cluster.
/// Each keeps its own number, or they would overwrite each other's results.
pub(super) fn edited_job(
    cluster: &JobCluster,
    proc: u32,
    current: &JobSpec,
    changes: &JobSpec,
) -> JobSpec {
    let mut changes = changes.clone();
    let mut variables = cluster.template.environment.iter().flat_map(|it| &it.items);
    let index = variables.find(|it| it.name == INDEX_VARIABLE && it.value == PROC_PLACEHOLDER);
    if let Some(index) = index {
        // `allot job run --array` replaces this in the command and in file names, but in no variable.
        let mut environment = changes.environment.take();
        for text in spec::numbered_texts(&mut changes, true) {
            *text = with_index(text, PROC_PLACEHOLDER);
        }
        if let Some(list) = &mut environment {
            list.items.retain(|it| it.name != INDEX_VARIABLE);
            list.items.push(index.clone());
        }
        changes.environment = environment;
    }
    spec::substitute_proc(&mut changes, proc);
    apply_changes(current, &changes)
}

/// Validates changes, and converts attributes such as `Args` to the corresponding fields.
pub(super) fn validate_changes(changes: JobSpec) -> Result<JobSpec, InvalidQueueRequest> {
    let mut changes = edit::resolve_attributes(changes)?;
    // An edit is always numbered.
    changes.numbered.take_if(|it| *it);
    if changes.initial_dir.as_deref() == Some("") {
        return Err(JobSpecError::NoInitialDirectory.into());
    }
    let uneditable = JobSpec {
        executable: None,
        arguments: None,
        environment: None,
        initial_dir: None,
        input: None,
        output: None,
        error: None,
        log: None,
        cpus_milli: None,
        memory_mib: None,
        disk_kib: None,
        gpus: None,
        transfer_input: None,
        transfer_output: None,
        output_remaps: None,
        max_retries: None,
        success_exit_code: None,
        priority: None,
        attributes: None,
        runtime_seconds: None,
        requirements: None,
        rank: None,
        policies: None,
        options: None,
        limits: None,
        max_running: None,
        max_idle: None,
        ..changes.clone()
    };
    if uneditable != JobSpec::default()
        || changes == JobSpec::default()
        || count_marks(&changes) > 0
    {
        return Err(InvalidQueueRequest::NotEditable);
    }
    let base = JobSpec {
        initial_dir: Some("/".to_owned()),
        ..JobSpec::default()
    };
    check_spec(&apply_changes(&base, &changes))?;
    check_length(&changes, &base)?;
    Ok(changes)
}

impl QueueCore {
    pub(super) fn on_edit(
        &mut self,
        ticket: QueueTicket,
        selection: &JobSelection,
        changes: JobSpec,
    ) {
        let answer = self.edit_all(selection, changes, EditSource::User);
        self.reply(ticket, answer.unwrap_or_else(QueueReply::Refused));
    }

    /// Validates changes, and applies them to the selected jobs and factories.
    pub(super) fn edit_all(
        &mut self,
        selection: &JobSelection,
        changes: JobSpec,
        source: EditSource,
    ) -> Result<QueueReply, QueueRejection> {
        let mut changes = validate_changes(changes).map_err(QueueRejection::Invalid)?;
        let keys = self.select(selection)?;
        self.resolve_throttle(&keys, &mut changes);
        let mut clusters: Vec<u32> = keys.iter().map(|key| key.cluster).collect();
        clusters.dedup();
        let changes = (self.without_derived(selection, &keys, &changes)).unwrap_or(changes);
        self.check_effect(selection, &keys, &changes)
            .map_err(QueueRejection::Invalid)?;
        self.check_edited_run_time(&keys, &changes)
            .map_err(|error| QueueRejection::Invalid(error.into()))?;
        let too_large = |key: &&JobKey| {
            let edits = self.jobs.get(key).and_then(|job| job.edits.as_deref());
            edits.map_or(0, JobSpec::encoded_len) + changes.encoded_len() > EDITS_MAX
        };
        if let Some(key) = keys.iter().find(too_large) {
            return Err(QueueRejection::Invalid(
                InvalidQueueRequest::EditsTooLarge {
                    job: *key,
                    max: EDITS_MAX,
                },
            ));
        }
        let (mut changed, mut unchanged) = (0, 0);
        for key in keys {
            let priority = self.jobs.get(&key).map(|job| job.priority);
            if self.edit(key, &changes, source) {
                changed += 1;
                if let Some((from, to)) = priority.zip(changes.priority) {
                    self.log(self.now, key, JobLogEvent::PriorityChanged { from, to });
                }
            } else {
                unchanged += 1;
            }
        }
        for id in self.whole_clusters(selection) {
            if self.edit_factory(id, &changes) {
                changed = changed.max(1);
            }
        }
        clusters.retain(|id| self.remote.clusters.contains(id));
        clusters.into_iter().for_each(|id| self.update_parking(id));
        Ok(QueueReply::Acted { changed, unchanged })
    }

    /// [`listed::without_derived`] for the clusters of the selected jobs, which are `keys`.
    pub(super) fn without_derived(
        &self,
        selection: &JobSelection,
        keys: &BTreeSet<JobKey>,
        changes: &JobSpec,
    ) -> Option<JobSpec> {
        let mut edited = Vec::from_iter(keys.iter().map(|key| key.cluster));
        edited.dedup();
        let edited = edited.iter().chain(&selection.clusters);
        let edited = edited.filter_map(|id| self.clusters.get(id));
        let templates = Vec::from_iter(edited.map(|it| (&it.template, it.total)));
        listed::without_derived(changes, &templates)
    }

    /// The attribute `ArrayThrottle` is the option if a selected cluster is an array or has a throttle.
    /// For other jobs it is a custom attribute.
    pub(super) fn resolve_throttle(&self, keys: &BTreeSet<JobKey>, changes: &mut JobSpec) {
        let Some(attributes) = &mut changes.attributes else {
            return;
        };
        let is_throttle = |it: &JobVariable| it.name.eq_ignore_ascii_case(ARRAY_THROTTLE);
        let last = attributes.items.iter().rfind(|it| is_throttle(it));
        let Some(throttle) = last.and_then(|it| it.value.trim().parse().ok()) else {
            return;
        };
        let mut clusters = keys
            .iter()
            .filter_map(|key| self.clusters.get(&key.cluster));
        if clusters
            .any(|it| it.array.is_some() || job_options::of(&it.template).array_throttle.is_some())
        {
            attributes.items.retain(|it| !is_throttle(it));
            changes.attributes.take_if(|it| it.items.is_empty());
            job_options::of_mut(changes).array_throttle = Some(throttle);
        }
    }

    pub(super) fn edit(&mut self, key: JobKey, changes: &JobSpec, source: EditSource) -> bool {
        let (Some(cluster), Some(job)) = (self.clusters.get(&key.cluster), self.jobs.get(&key))
        else {
            return false;
        };
        let current = job.spec(key, cluster);
        let edited = edited_job(cluster, key.proc, &current, changes);
        let edits_for = |spec| spec::difference(&cluster.spec(key.proc), spec).unwrap_or_default();
        // After a user's edit, the run has files of its own, and its edit changes those too.
        let of_run = (job.launched_with.as_deref())
            .filter(|_| source == EditSource::Run)
            .and_then(|launched| {
                let run = edited_job(cluster, key.proc, &job.spec_of_run(key, cluster), changes);
                Some(spec::program_and_files(&edits_for(run))).filter(|it| it != launched)
            });
        if edited == current && of_run.is_none() {
            return false;
        }
        let edits = edits_for(edited);
        let before = job.edits.as_deref().map(spec::program_and_files);
        let before = before.unwrap_or_default();
        let has_run = job.running().is_some() || job.last_run.is_some();
        let launched_with =
            (source == EditSource::User && has_run && before != spec::program_and_files(&edits))
                .then_some(before)
                .filter(|_| job.launched_with.is_none())
                .or(of_run);
        let (submitted, is_idle) = (cluster.submitted, job.state == BatchJobState::Idle);
        if is_idle {
            self.idle.remove(job.size, job.priority, submitted, key);
            self.forget_start_time(key);
        }
        self.register_start_times(key.cluster, [changes]);
        self.register_periodic_policies(key.cluster, [changes]);
        self.set_edits(key, edits);
        if let Some((job, before)) = self.jobs.get_mut(&key).zip(launched_with) {
            job.launched_with = Some(Box::new(before));
        }
        if let Some(job) = self.jobs.get(&key).filter(|_| is_idle) {
            self.idle.insert(job.size, job.priority, submitted, key);
            self.scheduler.wake();
        }
        self.review_start_time(key);
        self.persist_job(key);
        true
    }
}
