//! Job submission: validates, numbers and persists jobs, then replies.

use std::collections::BTreeMap;

use allotment_classads::AdExpression;
use allotment_proto::internal::allot::{
    ClusterSubmission, JobSpec, JobVariables, StringList, SubmitJobsRequest, SubmittedCluster,
};
use allotment_types::Timestamp;

use super::error::{InvalidQueueRequest, JobSpecError};
use super::event_log::JobLogEvent;
use super::factory::StoredFactory;
use super::job::{JobKey, n_nodes};
use super::output_transfer::is_inside_sandbox;
use super::record::{QueueRecord, StoredChanges, StoredCluster};
use super::remote_files::FileLocation;
use super::{QueueCore, QueueRejection, QueueReply, QueueTicket};
use super::{container, plugins};
use crate::internal::job_options::array::{ARRAY_LEN_MAX, ArrayIndices, INDEX_VARIABLE};
use crate::internal::job_options::attributes::{IS_REDACTED, NUMBERED, OPTION_ATTRIBUTES};
use crate::internal::job_options::mail::MailRequest;
use crate::internal::job_options::{self, ARRAY_INDICES, DEPENDENCIES, SLURM_JOB, SLURM_MAIL};
use crate::internal::submit::commands::{POLICIES, PolicyCommand, policy_attributes};
use crate::internal::submit::spec::{self, PROC_PLACEHOLDER};
use crate::internal::submit::values::positive_amount;
use crate::internal::table::{self, IndexedJobTable, MARKS_MAX};

/// The maximum number of clusters in one request.
const CLUSTERS_MAX: u32 = 1000;
/// The maximum number of nodes of a parallel job. It is bounded because each node receives the
/// hosts of all.
pub const NODES_MAX: u32 = 512;

impl QueueCore {
    /// Reserves `count` consecutive cluster ids and replies with the first.
    pub(super) fn on_reserve(&mut self, ticket: QueueTicket, count: u32) {
        self.reserve(ticket, (count, CLUSTERS_MAX), count);
    }

    /// Reserves one cluster id, and skips the ids of the other jobs of its Slurm array.
    pub(super) fn on_reserve_array(&mut self, ticket: QueueTicket, n_jobs: u32) {
        self.reserve(ticket, (n_jobs, ARRAY_LEN_MAX), 1);
    }

    fn reserve(&mut self, ticket: QueueTicket, (count, max): (u32, u32), n_clusters: u32) {
        if count == 0 || count > max {
            let problem = InvalidQueueRequest::ReservationCount { count, max };
            return self.reply(
                ticket,
                QueueReply::Refused(QueueRejection::Invalid(problem)),
            );
        }
        let first = self.next_cluster;
        let Some(next) = first.checked_add(count) else {
            let problem = InvalidQueueRequest::ReservationIdsExhausted;
            return self.reply(
                ticket,
                QueueReply::Refused(QueueRejection::Invalid(problem)),
            );
        };
        self.next_cluster = next;
        self.reserved.extend(first..first + n_clusters);
        // Unused reservations must not accumulate. A submitter whose reservation is dropped
        // retries.
        while self.reserved.len() > 10 * CLUSTERS_MAX as usize {
            self.reserved.pop_first();
        }
        self.out.persist.push(QueueRecord::NextCluster(next));
        self.reply(ticket, QueueReply::Reserved(first));
    }

    /// Handles a submission and replies with its clusters or the reason for its rejection.
    pub(super) fn on_submit(
        &mut self,
        now: Timestamp,
        ticket: QueueTicket,
        request: SubmitJobsRequest,
        locations: Vec<FileLocation>,
    ) {
        match self.accept_submission(now, request, locations) {
            Ok(clusters) => self.reply(ticket, QueueReply::Submitted(clusters)),
            Err(refusal) => self.reply(ticket, QueueReply::Refused(refusal)),
        }
    }

    /// Validates all clusters of a request, then numbers them and adds them to the queue.
    pub(super) fn accept_submission(
        &mut self,
        now: Timestamp,
        mut request: SubmitJobsRequest,
        locations: Vec<FileLocation>,
    ) -> Result<Vec<SubmittedCluster>, QueueRejection> {
        let invalid = |problem| Err(QueueRejection::Invalid(problem));
        let n = u32::try_from(request.clusters.len()).unwrap_or(u32::MAX);
        if n == 0 || n > CLUSTERS_MAX {
            return invalid(InvalidQueueRequest::ClusterCount {
                n_clusters: n,
                max: CLUSTERS_MAX,
            });
        }
        let mut n_requested = 0u64;
        for cluster in &mut request.clusters {
            job_options::listed::drop_factory_limits(cluster);
            check_cluster(cluster).map_err(|error| QueueRejection::Invalid(error.into()))?;
            self.check_run_times(cluster)
                .map_err(|error| QueueRejection::Invalid(error.into()))?;
            // A factory waits for room in the queue.
            if !spec::is_late_materialized(&cluster.template) {
                let counts = cluster
                    .procs
                    .iter()
                    .map(|proc_range| u64::from(proc_range.count));
                n_requested += counts.sum::<u64>();
            }
            if let Some(id) = cluster.cluster
                && !self.reserved.contains(&id)
            {
                if self.clusters.contains_key(&id) {
                    return Err(QueueRejection::Exists(id));
                }
                return invalid(InvalidQueueRequest::NotReserved { id });
            }
        }
        let (n_unfinished, max) = (self.jobs.len() as u64, self.settings.queue_max);
        if n_unfinished.saturating_add(n_requested.max(1)) > max {
            return Err(QueueRejection::Full {
                unfinished: n_unfinished,
                max,
                requested: n_requested,
            });
        }
        let (mut submitted, mut locations) = (Vec::new(), locations.into_iter());
        for cluster in request.clusters {
            let id = match cluster.cluster {
                Some(id) => id,
                None => {
                    let id = self.next_cluster;
                    self.next_cluster = id.checked_add(1).ok_or(QueueRejection::Invalid(
                        InvalidQueueRequest::ClusterIdsExhausted,
                    ))?;
                    self.out
                        .persist
                        .push(QueueRecord::NextCluster(self.next_cluster));
                    id
                }
            };
            self.reserved.remove(&id);
            let jobs = self.add_cluster(now, id, cluster, locations.next().unwrap_or_default());
            submitted.push(SubmittedCluster { cluster: id, jobs });
        }
        Ok(submitted)
    }

    /// Persists a cluster and adds its jobs, or its factory. Returns the number of its jobs.
    fn add_cluster(
        &mut self,
        now: Timestamp,
        id: u32,
        submission: ClusterSubmission,
        location: FileLocation,
    ) -> u32 {
        if location.is_remote {
            self.remote.clusters.insert(id);
        }
        let mut total = 0u32;
        let mut runs = Vec::with_capacity(submission.procs.len());
        for proc_range in submission.procs {
            runs.push(StoredChanges {
                first: total,
                changes: proc_range.changes,
            });
            total = total.saturating_add(proc_range.count);
        }
        let stored = StoredCluster {
            owner: submission.owner,
            batch_name: submission.batch_name,
            submitted: now.as_nanos(),
            template: Some(submission.template),
            runs,
            tables: submission.tables,
            machine: location.machine,
            total,
        };
        let cluster = stored.clone().restore();
        self.out
            .persist
            .push(QueueRecord::Cluster(id, Box::new(stored)));
        let is_late = spec::is_late_materialized(&cluster.template);
        let n_materialized = if is_late { 0 } else { total };
        self.admit_cluster(
            id,
            cluster,
            n_materialized,
            &BTreeMap::new(),
            &BTreeMap::new(),
        );
        self.autoclusters
            .collect_garbage(self.jobs.iter().map(|(_, job)| job.size.autocluster));
        self.counts.submitted += u64::from(total);
        match self.clusters.get(&id).and_then(|it| it.array.clone()) {
            Some(array) => self.log_submission(now, id, array.iter()),
            None => self.log_submission(now, id, 0..n_materialized),
        }
        if is_late {
            self.add_factory(id, StoredFactory::default(), &[]);
            self.persist_factory(id);
            let host = self.submit_host(id);
            self.log_cluster(now, id, JobLogEvent::ClusterSubmitted { host: &host });
        }
        total
    }

    fn submit_host(&self, id: u32) -> String {
        let machine = self.clusters.get(&id).and_then(|it| it.machine.as_ref());
        (machine.map_or(&self.settings.hostname, |machine| &machine.host)).clone()
    }

    /// Logs that jobs have entered the queue.
    pub(super) fn log_submission(
        &mut self,
        now: Timestamp,
        id: u32,
        procs: impl Iterator<Item = u32>,
    ) {
        let template = self.clusters.get(&id).map(|cluster| &cluster.template);
        let attributes = template.and_then(|spec| spec.attributes.as_ref());
        let node = (attributes.iter().flat_map(|list| &list.items))
            .find(|attribute| attribute.name == "DAGNodeName")
            .map(|attribute| attribute.value.trim_matches('"').to_owned());
        let (host, node) = (&*self.submit_host(id), node.as_deref());
        for proc in procs {
            let key = JobKey { cluster: id, proc };
            self.log(now, key, JobLogEvent::Submitted { host, node });
        }
    }
}

/// Repeats the CLI's validation, because any client can send a request.
pub(super) fn check_cluster(cluster: &ClusterSubmission) -> Result<(), JobSpecError> {
    const NAME_MAX: usize = 1000;
    if cluster.owner.len() > NAME_MAX || cluster.batch_name.len() > NAME_MAX {
        return Err(JobSpecError::NameTooLong { max: NAME_MAX });
    }
    let jobs: u64 = cluster
        .procs
        .iter()
        .map(|proc_range| u64::from(proc_range.count))
        .sum();
    if jobs == 0 || cluster.procs.iter().any(|proc_range| proc_range.count == 0) {
        return Err(JobSpecError::NoJobs);
    }
    if jobs > u64::from(u32::MAX) {
        return Err(JobSpecError::TooManyJobs { jobs });
    }
    let template = &cluster.template;
    if template.executable.as_deref().is_none_or(str::is_empty) && template.container.is_none() {
        return Err(JobSpecError::NoExecutable);
    }
    if cluster.template.initial_dir.is_none() {
        return Err(JobSpecError::NoInitialDirectory);
    }
    check_spec(&cluster.template)?;
    check_length(&cluster.template, &JobSpec::default())?;
    check_options(cluster, jobs)?;
    let mut end = 0;
    for table in &cluster.tables {
        let indexed = IndexedJobTable::new(table.clone())?;
        let procs = indexed.procs();
        if procs.start < end || u64::from(procs.end) > jobs {
            return Err(JobSpecError::TablesOverlap);
        }
        end = procs.end;
        let marks = |pattern| table::count_marks(&spec::overlay(template, pattern));
        if table.patterns.iter().any(|p| marks(p) > MARKS_MAX) {
            return Err(JobSpecError::TooManyMarks);
        }
        indexed.check_words()?;
    }
    let changes = cluster
        .procs
        .iter()
        .filter_map(|proc_range| proc_range.changes.as_ref());
    let patterns = cluster.tables.iter().flat_map(|table| &table.patterns);
    changes.chain(patterns).try_for_each(|changes| {
        if let Some(name) = job_options::misplaced(changes, template)
            .or_else(|| job_options::ineffective_change(changes, template))
        {
            return Err(JobSpecError::InvalidOption { name });
        }
        check_spec(changes)?;
        check_length(changes, &cluster.template)
    })
}

/// Checks the [`job_options`] of a cluster with this many jobs.
fn check_options(cluster: &ClusterSubmission, n_jobs: u64) -> Result<(), JobSpecError> {
    let template = &cluster.template;
    let is_uniform = cluster.tables.is_empty()
        && cluster.procs.iter().all(|it| it.changes.is_none())
        && !spec::is_late_materialized(template);
    let has_all_jobs = |array: ArrayIndices| u64::from(array.count()) == n_jobs;
    let options = job_options::of(template);
    // A job of an array is listed with its own index, which all jobs of a copy would repeat.
    let mut variables = template.environment.iter().flat_map(|list| &list.items);
    let repeats_index = options.array_indices.is_some()
        && options.slurm.is_none()
        && n_jobs > 1
        && variables.any(|it| {
            it.name == INDEX_VARIABLE && (it.value != PROC_PLACEHOLDER || !template.numbered())
        });
    let checks = [
        (INDEX_VARIABLE, !repeats_index),
        (
            ARRAY_INDICES,
            options.array_indices.is_none()
                || is_uniform && job_options::array_indices(template).is_some_and(has_all_jobs),
        ),
        (
            DEPENDENCIES,
            options.dependencies.is_none() || job_options::dependencies(template).is_some(),
        ),
        (
            SLURM_MAIL,
            options.mail.is_none() || MailRequest::of(template).is_some(),
        ),
        (
            SLURM_JOB,
            options.slurm.is_none() || is_uniform && template.container.is_none(),
        ),
        (
            job_options::SLURM_NODES,
            options.node_sizing.is_none_or(|it| {
                options.slurm.is_some() && (1..=it.nodes_max).contains(&it.nodes_min)
            }),
        ),
        (
            job_options::CONTAINER_WORKDIR,
            options.container_workdir.is_none() || template.container.is_some() || !is_uniform,
        ),
    ];
    match checks.iter().find(|(_, is_valid)| !is_valid) {
        Some((name, _)) => Err(JobSpecError::InvalidOption { name }),
        None => Ok(()),
    }
}

/// Rejects arguments and environments that exceed Linux's limits, because no agent could start the
/// program.
pub(super) fn check_length(changes: &JobSpec, template: &JobSpec) -> Result<(), JobSpecError> {
    /// `MAX_ARG_STRLEN`, which includes the terminating NUL.
    const STRING_LEN_MAX: usize = 128 * 1024 - 1;
    /// Three quarters of `_STK_LIM`: the maximum under any stack size limit.
    const TOTAL_LEN_MAX: usize = 6 * 1024 * 1024;
    let arguments = changes.arguments.as_ref().or(template.arguments.as_ref());
    let variables = changes
        .environment
        .as_ref()
        .or(template.environment.as_ref());
    let mut total_len = 0;
    for argument in arguments.iter().flat_map(|list| &list.items) {
        if argument.len() > STRING_LEN_MAX {
            return Err(JobSpecError::ArgumentTooLong {
                len: argument.len(),
                max: STRING_LEN_MAX,
            });
        }
        total_len += argument.len() + 9;
    }
    for variable in variables.iter().flat_map(|list| &list.items) {
        let length = variable.name.len() + 1 + variable.value.len();
        if length > STRING_LEN_MAX {
            return Err(JobSpecError::VariableTooLong {
                name: variable.name.clone(),
                len: length,
                max: STRING_LEN_MAX,
            });
        }
        total_len += length + 9;
    }
    if total_len > TOTAL_LEN_MAX {
        return Err(JobSpecError::CommandTooLong {
            len: total_len,
            max: TOTAL_LEN_MAX,
        });
    }
    Ok(())
}

fn check_nodes(spec: &JobSpec) -> Result<(), JobSpecError> {
    let (Some(parallel), Some(n)) = (&spec.parallel, n_nodes(spec)) else {
        return Ok(());
    };
    if n == 0 || n > NODES_MAX.into() || parallel.nodes.iter().any(|nodes| nodes.count == 0) {
        return Err(JobSpecError::InvalidNodeCount { n_nodes: n });
    }
    let mut changes = parallel
        .nodes
        .iter()
        .filter_map(|nodes| nodes.changes.as_ref());
    changes.try_for_each(|changes| {
        if let Some(name) = job_options::misplaced(changes, spec) {
            return Err(JobSpecError::InvalidOption { name });
        }
        check_spec(changes).and_then(|()| check_length(changes, spec))
    })
}

/// The right name of an entry of `policies` that would have no effect: a misspelt policy, or an
/// option. The edge has converted every well-formed option.
fn ignored_policy(spec: &JobSpec) -> Option<&'static str> {
    let mut entries = spec.policies.iter().flat_map(|list| &list.items);
    entries.find_map(|entry| {
        if policy_attributes().any(|name| name == entry.name) {
            return None;
        }
        // Other names stay, because the job's expressions can refer to them.
        let letters = entry.name.replace('_', "").to_ascii_lowercase();
        let is_meant = |name: &&str| {
            name.len().abs_diff(letters.len()) <= 1
                && strsim::osa_distance(&name.to_ascii_lowercase(), &letters) <= 1
        };
        let mut options = OPTION_ATTRIBUTES.iter().map(|option| option.name);
        let policy = || {
            let is_command = |it: &&PolicyCommand| it.command.eq_ignore_ascii_case(&entry.name);
            let by_command = POLICIES.iter().find(is_command).map(|it| it.attribute);
            by_command.or_else(|| policy_attributes().find(is_meant))
        };
        (options.find(is_meant)).or_else(policy)
    })
}

/// Rejects the copy of a listed job that lacks what only its owner may see.
pub(crate) fn check_not_redacted(spec: &JobSpec) -> Result<(), JobSpecError> {
    match job_options::of(spec).is_redacted() {
        true => Err(JobSpecError::InvalidOption { name: IS_REDACTED }),
        false => Ok(()),
    }
}

pub(super) fn check_spec(spec: &JobSpec) -> Result<(), JobSpecError> {
    const CPUS_MILLI_MAX: u64 = 1_000_000_000;
    const SIZE_MAX: u64 = 1_000_000_000_000;
    let lists = [
        &spec.arguments,
        &spec.transfer_input,
        &spec.transfer_output,
        &spec.checkpoint_files,
    ];
    let listed = lists
        .into_iter()
        .flatten()
        .flat_map(|l: &StringList| &l.items);
    let java = spec.java.iter();
    let listed =
        listed.chain(java.flat_map(|java| java.vm_arguments.iter().chain(&java.jar_files)));
    let variables = [
        &spec.environment,
        &spec.attributes,
        &spec.policies,
        &spec.output_remaps,
        &spec.limits,
        &spec.plugins,
        &spec.requests,
    ];
    let pairs = variables
        .into_iter()
        .flatten()
        .flat_map(|v: &JobVariables| &v.items)
        .flat_map(|v| [&v.name, &v.value]);
    let single = [
        &spec.executable,
        &spec.initial_dir,
        &spec.input,
        &spec.output,
        &spec.error,
        &spec.log,
        &spec.dag_log,
        &spec.output_destination,
    ];
    let mut texts = listed.chain(pairs).chain(single.into_iter().flatten());
    if let Some(bad) = texts.find(|text| text.contains('\0')) {
        return Err(JobSpecError::NulByte { text: bad.clone() });
    }
    let paths = [
        ("initial_dir", &spec.initial_dir),
        ("input", &spec.input),
        ("output", &spec.output),
        ("error", &spec.error),
        ("log", &spec.log),
        ("dag_log", &spec.dag_log),
    ];
    for (name, path) in paths {
        if let Some(path) = path
            && !path.is_empty()
            && !path.starts_with('/')
        {
            return Err(JobSpecError::RelativePath {
                field: name,
                path: path.clone(),
            });
        }
    }
    let mut directories = spec.initial_dir.iter().chain(&spec.output_destination);
    if directories.any(|it| it.contains(PROC_PLACEHOLDER)) {
        return Err(JobSpecError::InvalidOption { name: NUMBERED });
    }
    check_nodes(spec)?;
    check_not_redacted(spec)?;
    if let Some(name) = ignored_policy(spec) {
        return Err(JobSpecError::InvalidOption { name });
    }
    let is_destination = |to: &str| to.starts_with('/') || plugins::scheme(to).is_some();
    if let Some(bad) = spec
        .output_destination
        .as_ref()
        .filter(|to| !is_destination(to))
    {
        return Err(JobSpecError::InvalidOutputDestination {
            destination: bad.clone(),
        });
    }
    let nodes = spec.parallel.iter().flat_map(|parallel| &parallel.nodes);
    let mut of_nodes = nodes.map(|nodes| nodes.changes.as_ref().and_then(spec::gpu_fraction));
    let fraction = spec::gpu_fraction(spec);
    if let Some(amount) = of_nodes.find_map(|of_node| of_node.or(fraction)) {
        return Err(JobSpecError::ParallelGpuFraction { amount });
    }
    for request in spec.resources.iter().flat_map(|list| &list.items) {
        let is_builtin = ["", "cpus", "mem", "disk", "ports"].contains(&request.name.as_str())
            || (request.name == spec::GPU_FRACTION && fraction.is_none());
        if is_builtin || positive_amount(&request.value, 1000.0).is_none() {
            return Err(JobSpecError::InvalidResource {
                amount: request.value.clone(),
                name: request.name.clone(),
            });
        }
    }
    let outputs = spec.transfer_output.iter().chain(&spec.checkpoint_files);
    if let Some(bad) = outputs
        .flat_map(|list| &list.items)
        .find(|name| !is_inside_sandbox(name))
    {
        return Err(JobSpecError::OutputOutsideSandbox { path: bad.clone() });
    }
    if let Some(environment) = &spec.environment
        && let Some(bad) = environment
            .items
            .iter()
            .find(|v| v.name.is_empty() || v.name.contains('='))
    {
        return Err(JobSpecError::InvalidVariableName {
            name: bad.name.clone(),
        });
    }
    if let Some(container) = &spec.container {
        container::check(container)?;
    }
    let remaps = spec.output_remaps.iter().flat_map(|list| &list.items);
    if let Some(bad) = remaps
        .into_iter()
        .find(|remap| !is_inside_sandbox(&remap.name) || !is_destination(&remap.value))
    {
        return Err(JobSpecError::InvalidRemap {
            name: bad.name.clone(),
            destination: bad.value.clone(),
        });
    }
    if spec
        .cpus_milli
        .is_some_and(|n| n == 0 || n > CPUS_MILLI_MAX)
    {
        return Err(JobSpecError::CpusOutOfRange);
    }
    if spec
        .memory_mib
        .is_some_and(|n| n == 0 || n > SIZE_MAX / 1024)
    {
        return Err(JobSpecError::MemoryOutOfRange);
    }
    let expressions = [&spec.policies, &spec.requests].into_iter().flatten();
    let expressions =
        expressions.flat_map(|list| list.items.iter().map(|variable| &variable.value));
    let preferences = [&spec.requirements, &spec.rank].into_iter().flatten();
    for text in preferences.chain(expressions) {
        if let Err(error) = text.parse::<AdExpression>() {
            return Err(JobSpecError::InvalidExpression {
                text: text.clone(),
                error,
            });
        }
    }
    if spec.disk_kib.is_some_and(|n| n == 0 || n > SIZE_MAX) {
        return Err(JobSpecError::DiskOutOfRange);
    }
    Ok(())
}
