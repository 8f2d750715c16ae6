//! Rejects the edits that a job would store and then ignore, or that would break it.
//!
//! An edit may repeat a value that it cannot change, so a client can send back what it has listed.

use std::collections::BTreeSet;
use std::iter;
use std::path::PathBuf;

use allotment_classads::AdExpression;
use allotment_proto::internal::allot::{FileTransfer, JobSelection, JobSpec};

use super::edits::edited_job;
use super::error::{InvalidQueueRequest, JobSpecError};
use super::job::{JobCluster, JobKey, file_transfer};
use super::{QueueCore, spool};
use crate::internal::job_options::attributes::{REQUEST_CPUS, REQUIREMENTS};
use crate::internal::job_options::slurm::is_valid_edit;
use crate::internal::job_options::{self, ARRAY_THROTTLE, CONTAINER_WORKDIR, SLURM_JOB};
use crate::internal::project;
use crate::internal::submit::spec;

/// Whether `changes` has another value than `template` for one of these fields.
macro_rules! differs {
    ($changes:expr, $template:expr, $($field:ident)*) => {
        $($changes.$field.is_some() && $changes.$field != $template.$field)||*
    };
}

/// The part of `changes` that the jobs with this template take from elsewhere.
fn ignored_part(changes: &JobSpec, template: &JobSpec) -> Option<&'static str> {
    let is_slurm = job_options::is_slurm(template);
    // Such a job runs the script among its variables, so an edit of them would even destroy it.
    if is_slurm && differs!(changes, template, executable arguments environment) {
        return Some("the program, arguments or environment of a Slurm job");
    }
    let transfers = differs!(changes, template, transfer_input transfer_output output_remaps);
    if is_slurm && (transfers || differs!(changes, template, input output error)) {
        return Some("the files of a Slurm job");
    }
    // Its snapshot would stay that of the old directory.
    (project::is_in(template) && (transfers || differs!(changes, template, initial_dir)))
        .then_some("the directory or the transferred files of a project")
}

/// The part of `changes` that names files which job `proc` would not transfer.
fn untransferred_part(
    cluster: &JobCluster,
    proc: u32,
    current: &JobSpec,
    changes: &JobSpec,
) -> Option<&'static str> {
    let mut inputs = changes.transfer_input.iter().flat_map(|it| &it.items);
    let has_files = inputs.next().is_some()
        || changes
            .transfer_output
            .as_ref()
            .is_some_and(|it| !it.items.is_empty())
        || changes
            .output_remaps
            .as_ref()
            .is_some_and(|it| !it.items.is_empty());
    if file_transfer(current) == FileTransfer::No
        && has_files
        && differs!(changes, current, transfer_input transfer_output output_remaps)
    {
        return Some("the transferred files of a job without file transfer");
    }
    cluster.template.spool.as_ref()?;
    let inputs = |mut spec| Vec::from_iter(spool::inputs(&mut spec).map(|it| PathBuf::from(&*it)));
    let mut missing = inputs(edited_job(cluster, proc, current, changes));
    // The spool has the files of all jobs of the cluster, and what is below their directories.
    for spec in iter::once(cluster.spec(proc)).chain(cluster.descriptions().cloned()) {
        let uploaded = BTreeSet::from_iter(inputs(spec));
        missing.retain(|path| !path.ancestors().any(|it| uploaded.contains(it)));
        missing.first()?;
    }
    Some("the inputs that were uploaded at submission")
}

/// The conditions that an expression joins with `&&`.
fn conditions(text: &str) -> BTreeSet<String> {
    let parsed = text.parse::<AdExpression>().ok();
    let all = parsed.iter().flat_map(AdExpression::conditions);
    all.map(ToString::to_string).collect()
}

/// The part of `changes` that would drop the nodes that a Slurm job has asked for, or the cores of
/// its tasks.
fn contradiction_to_slurm(changes: &JobSpec, template: &JobSpec) -> Option<&'static str> {
    let settings = job_options::of(template).slurm.as_ref()?;
    // The requirements hold its partition, `--nodelist`, `--exclude` and `--constraint`.
    if let (Some(new), Some(old)) = (&changes.requirements, &template.requirements)
        && !conditions(new).is_superset(&conditions(old))
    {
        return Some(REQUIREMENTS);
    }
    let tasks = settings.tasks_per_node.iter().copied().max().unwrap_or(1);
    let needed = u64::from(tasks) * u64::from(settings.cpus_per_task.unwrap_or(1));
    // With `--overcommit`, it was submitted with fewer.
    let nodes = template.parallel.iter().flat_map(|it| &it.nodes);
    let submitted = (nodes.filter_map(|it| it.changes.as_ref()?.cpus_milli))
        .fold(template.cpus_milli(), u64::max);
    let needed_milli = needed.saturating_mul(1000).min(submitted);
    (changes.cpus_milli? < needed_milli).then_some(REQUEST_CPUS)
}

fn invalid_option(name: &'static str) -> InvalidQueueRequest {
    JobSpecError::InvalidOption { name }.into()
}

impl QueueCore {
    /// Checks `changes` against the selection, whose unfinished jobs are `keys`.
    pub(super) fn check_effect(
        &self,
        selection: &JobSelection,
        keys: &BTreeSet<JobKey>,
        changes: &JobSpec,
    ) -> Result<(), InvalidQueueRequest> {
        let whole = BTreeSet::from_iter(self.whole_clusters(selection));
        let names_files = spec::program_and_files(changes) != JobSpec::default();
        let mut ids = whole.clone();
        ids.extend(keys.iter().map(|key| key.cluster));
        for (id, cluster) in (ids.into_iter()).filter_map(|id| Some((id, self.clusters.get(&id)?)))
        {
            if let Some(name) = job_options::misplaced(changes, &cluster.template)
                .or_else(|| contradiction_to_slurm(changes, &cluster.template))
            {
                return Err(invalid_option(name));
            }
            if changes.executable.as_deref() == Some("") && cluster.template.container.is_none() {
                return Err(JobSpecError::NoExecutable.into());
            }
            let is_whole = whole.contains(&id)
                || self.unmaterialized(id).is_empty()
                    && self.jobs_of(id).all(|key| keys.contains(&key));
            let [first, last] = [0, u32::MAX].map(|proc| JobKey { cluster: id, proc });
            for key in keys.range(first..=last) {
                if let Some(name) = self.invalid_option_of_job(*key, cluster, changes, is_whole) {
                    return Err(invalid_option(name));
                }
                self.check_ignored(*key, cluster, changes, names_files)?;
            }
        }
        Ok(())
    }

    /// `is_whole` says that all other jobs of the cluster get these changes too.
    fn invalid_option_of_job(
        &self,
        key: JobKey,
        cluster: &JobCluster,
        changes: &JobSpec,
        is_whole: bool,
    ) -> Option<&'static str> {
        let edited = changes.options.as_ref()?;
        let spec = self.jobs.get(&key)?.spec(key, cluster);
        let current = job_options::of(&spec);
        // A job with a higher throttle would start although its cluster is at its limit, or paused.
        let throttle = edited.array_throttle;
        if !is_whole && throttle.is_some() && throttle != current.array_throttle {
            return Some(ARRAY_THROTTLE);
        }
        if let Some(edited) = &edited.slurm
            && !(current.slurm.as_ref()).is_some_and(|it| is_valid_edit(it, edited))
        {
            return Some(SLURM_JOB);
        }
        (job_options::has_own_workdir(changes, &spec) && spec.container.is_none())
            .then_some(CONTAINER_WORKDIR)
    }

    /// A spooled job's events are downloaded to the log that it was submitted with.
    fn moves_spooled_log(&self, key: JobKey, cluster: &JobCluster, changes: &JobSpec) -> bool {
        let is_named = cluster.template.spool.is_some() && changes.log.is_some();
        self.jobs.get(&key).filter(|_| is_named).is_some_and(|job| {
            let current = job.spec(key, cluster);
            edited_job(cluster, key.proc, &current, changes).log != current.log
        })
    }

    fn check_ignored(
        &self,
        key: JobKey,
        cluster: &JobCluster,
        changes: &JobSpec,
        names_files: bool,
    ) -> Result<(), InvalidQueueRequest> {
        let (template, is_slurm) = (&cluster.template, self.is_slurm(key));
        let attributes = changes.attributes.iter().flat_map(|list| &list.items);
        let option = (attributes.filter_map(|it| job_options::option_named(&it.name)))
            .find(|it| is_slurm || it.literal(job_options::of(template)).is_some());
        let resizes = changes.cpus_milli.or(changes.memory_mib).is_some() || changes.gpus.is_some();
        let subject = match option {
            // A valid number for an array has already become the option.
            Some(option) if option.name == ARRAY_THROTTLE => {
                return Err(invalid_option(option.name));
            }
            Some(option) => Some(option.name),
            None if resizes && self.node_request(key).is_some() => Some("the size of its nodes"),
            None if self.moves_spooled_log(key, cluster, changes) => {
                Some("the event log of a spooled job")
            }
            None => ignored_part(changes, template).or_else(|| {
                let job = self.jobs.get(&key).filter(|_| names_files)?;
                untransferred_part(cluster, key.proc, &job.spec(key, cluster), changes)
            }),
        };
        subject.map_or(Ok(()), |subject| {
            Err(InvalidQueueRequest::EditWithoutEffect { job: key, subject })
        })
    }
}
