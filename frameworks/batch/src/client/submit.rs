//! Submission: the client parses and validates submit files, as `condor_submit` does, and then
//! sends the jobs to the queue.

use std::io::Read as _;
use std::path::Path;

use allotment_proto::internal::allot::{
    ClusterSubmission, JobSpec, JobVariable, ReserveClustersResponse, SubmittedCluster,
};
use anyhow::Context as _;

use super::failover::{Reservation, submit_once};
use super::{BatchClientError, BatchConnection, CommandOutput, Connect, user};
use crate::internal::job_options;
use crate::internal::protocol::NO_RESERVATION;
use crate::internal::submit::{
    self, LocalSubmitEnvironment, Submission, SubmissionForm, SubmitFileError,
};

/// Reserves cluster ids, expands the file again and submits its jobs. A first expansion is needed
/// to count the clusters, and the second to give `$(ClusterId)` its real value.
pub async fn submit_file(
    queue: &dyn Connect,
    output: &dyn CommandOutput,
    source: &SubmitFileSource,
    first_expansion: Submission,
) -> anyhow::Result<Vec<SubmittedCluster>> {
    let count = u32::try_from(first_expansion.clusters.len()).unwrap_or(u32::MAX);
    drop(first_expansion);
    submit_once(
        queue,
        output,
        Reservation::Required(count),
        async |batch, reserved| prepare(batch, source, reserved).await,
    )
    .await
}

/// Expands a file with its reserved ids, and uploads the files that the queue needs in advance.
async fn prepare(
    batch: &mut BatchConnection,
    source: &SubmitFileSource,
    reserved: ReserveClustersResponse,
) -> anyhow::Result<Vec<ClusterSubmission>> {
    // Spooling needs the input files of each job.
    let form = if reserved.takes_tables() && !source.spools {
        SubmissionForm::Tables
    } else {
        SubmissionForm::Changes
    };
    let mut submission = expand(source, reserved.first, form)?;
    for cluster in &mut submission.clusters {
        if source.is_factory && !submit::spec::is_late_materialized(&cluster.template) {
            cluster.template.max_running = Some(i32::MAX.cast_unsigned());
        }
        super::spool::send_rows(batch, cluster).await?;
    }
    if source.retries_with_more_memory {
        submission.clusters.iter_mut().for_each(enable_memory_retry);
    }
    if source.spools {
        for cluster in &mut submission.clusters {
            super::spool::send(batch, cluster).await?;
        }
    }
    Ok(submission.clusters)
}

/// Lets a job without a memory request retry with more memory. Programs such as Parsl request none,
/// because many pools let jobs exceed their request.
pub(crate) fn enable_memory_retry(cluster: &mut ClusterSubmission) {
    let template = &mut cluster.template;
    if template.memory_mib.is_none() && template.requests.is_none() {
        add_memory_retry(template);
        job_options::replacing_changes(cluster).for_each(add_memory_retry);
    }
}

fn add_memory_retry(spec: &mut JobSpec) {
    const RETRY: &str = "RetryRequestMemory";
    let mut policies = spec.policies.iter().flat_map(|list| &list.items);
    if spec.memory_mib.is_none()
        && spec.requests.is_none()
        && !policies.any(|one| one.name.starts_with(RETRY))
    {
        spec.policies
            .get_or_insert_default()
            .items
            .push(JobVariable {
                name: RETRY.to_owned(),
                value: "1024".to_owned(),
            });
    }
}

/// Expands a submit file into clusters that are numbered from `first`.
pub fn expand(
    source: &SubmitFileSource,
    first: u32,
    form: SubmissionForm,
) -> anyhow::Result<Submission> {
    submit::expand_as(
        form,
        &source.text,
        &source.name,
        &user(),
        first,
        &source.machine,
    )
    .map_err(|error| BatchClientError::Usage(format_errors(&source.name, &error)).into())
}

/// Submits one cluster, which gets the next id.
pub async fn submit_cluster(
    queue: &dyn Connect,
    output: &dyn CommandOutput,
    cluster: &ClusterSubmission,
) -> anyhow::Result<Vec<SubmittedCluster>> {
    let array = job_options::array_indices(&cluster.template);
    let reservation = match array.filter(|_| job_options::is_slurm(&cluster.template)) {
        Some(array) => Reservation::Array(array.count()),
        None => Reservation::Optional,
    };
    submit_once(queue, output, reservation, async |_, reserved| {
        let mut cluster = cluster.clone();
        cluster.cluster = Some(reserved.first).filter(|id| *id != NO_RESERVATION);
        Ok(vec![cluster])
    })
    .await
}

/// A submit file.
#[derive(Debug)]
pub struct SubmitFileSource {
    pub(crate) text: String,
    /// Its path, for messages.
    pub name: String,
    /// Whether input files are uploaded to the queue.
    pub(crate) spools: bool,
    /// Whether jobs without a memory request are retried with more memory.
    pub(crate) retries_with_more_memory: bool,
    /// Its jobs are materialized late even without a limit.
    pub(crate) is_factory: bool,
    /// The submit environment. Relative paths resolve against the current directory, as in
    /// `condor_submit`.
    machine: LocalSubmitEnvironment,
}

impl SubmitFileSource {
    /// Reads a file; `-` is stdin.
    pub fn read(file: &Path) -> anyhow::Result<Self> {
        let limit = submit::TEXT_MAX as u64 + 1;
        let mut bytes = Vec::new();
        if file == Path::new("-") {
            std::io::stdin()
                .lock()
                .take(limit)
                .read_to_end(&mut bytes)
                .context("cannot read stdin")?;
        } else {
            let opened = std::fs::File::open(file);
            let read = opened.and_then(|opened| opened.take(limit).read_to_end(&mut bytes));
            read.map_err(|error| {
                BatchClientError::Usage(format!("cannot read {}: {error}", file.display()))
            })?;
        }
        let name = file.to_string_lossy().into_owned();
        let text = allotment_types::text::decode_with_comments(&bytes, "#")
            .map_err(|error| BatchClientError::Usage(format!("{name}: {error}")))?;
        Self::new(name, &text)
    }

    /// A submit file with this text, in the current directory.
    pub(crate) fn new(name: String, text: &str) -> anyhow::Result<Self> {
        let directory =
            std::env::current_dir().context("cannot determine the current directory")?;
        Ok(Self {
            text: text.to_owned(),
            spools: false,
            retries_with_more_memory: false,
            name,
            is_factory: false,
            machine: LocalSubmitEnvironment::new(directory, jiff::Timestamp::now()),
        })
    }
}

/// Formats all errors in a file, one per line.
fn format_errors(name: &str, error: &SubmitFileError) -> String {
    if error.more.is_empty() {
        return format!("{name}, {error}");
    }
    let n = error.more.len() + 1;
    let lines = error.to_string().replace('\n', "\n  ");
    format!("{name} has {n} errors:\n  {lines}")
}

/// Builds a submit file from `text`, with `before` at the start and `appended` before the first
/// `queue`. If `queues` is set and there is no `queue`, adds one at the end.
pub(crate) fn assemble_submit_text(
    before: &[String],
    text: &str,
    appended: &[String],
    queues: bool,
) -> String {
    let begins_queue = |line: &str| {
        let word = line.split(|c: char| c.is_whitespace() || c == '(').next();
        word.is_some_and(|word| word.eq_ignore_ascii_case("queue"))
    };
    let mut lines: Vec<&str> = before.iter().map(String::as_str).collect();
    let mut waiting = Some(appended);
    for line in text.lines() {
        if begins_queue(line.trim_start()) {
            lines.extend(waiting.take().into_iter().flatten().map(String::as_str));
        }
        lines.push(line);
    }
    let has_queue = waiting.is_none();
    lines.extend(waiting.into_iter().flatten().map(String::as_str));
    if queues && !has_queue {
        lines.push("queue");
    }
    lines.join("\n") + "\n"
}
