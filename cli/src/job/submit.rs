//! Submit files and single commands: read and checked here, as `condor_submit` does.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use allotment_batch::submit::{self, Form, Machine, Submission, SubmitError};
use allotment_proto::allot::{
    ClusterSubmission, JobSpec, JobVariable, ProcRun, ReserveClustersRequest, StringList,
    SubmitJobsRequest, SubmittedCluster, WaitJobsRequest,
};
use anyhow::Context as _;
use prost::Message as _;

use super::Batch;
use crate::context::Context;
use crate::exit::Failure;
use crate::output;

/// Arguments of `allot job submit`.
#[derive(Debug, clap::Args)]
pub(super) struct Submit {
    /// Submit file; `-` reads stdin
    file: PathBuf,
    /// Wait until all submitted jobs have finished
    #[arg(long, short)]
    wait: bool,
    /// Validate the file and count its jobs without submitting them
    #[arg(long)]
    dry_run: bool,
}

/// Arguments of `allot job run`.
#[derive(Debug, clap::Args)]
pub(super) struct Run {
    /// Request this many cores for each job
    #[arg(long, default_value_t = 1.0, allow_negative_numbers = true)]
    cpus: f64,
    /// Request this much memory for each job, in MiB or with K, M, G or T [default: 128]
    #[arg(long, value_name = "MIB", value_parser = submit::values::memory_mib)]
    mem: Option<u64>,
    /// Submit this many identical jobs
    #[arg(long, default_value_t = 1, value_name = "N")]
    count: u32,
    /// Retry a failed job at most this many times [default: no retries]
    #[arg(long, value_name = "N")]
    max_retries: Option<u32>,
    /// Set the batch name shown in job lists
    #[arg(long, default_value = "")]
    name: String,
    /// Write stdout to this file [default: none]
    #[arg(long, value_name = "FILE")]
    stdout: Option<PathBuf>,
    /// Write stderr to this file [default: none]
    #[arg(long, value_name = "FILE")]
    stderr: Option<PathBuf>,
    /// Write the job event log to this file [default: none]
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// Wait until all submitted jobs have finished
    #[arg(long, short)]
    wait: bool,
    /// Program and its arguments; the program must be installed on the agent
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

pub(super) async fn submit(ctx: &Context, args: Submit) -> anyhow::Result<ExitCode> {
    let source = Source::read(&args.file)?;
    let form = if args.dry_run {
        Form::Tables
    } else {
        Form::Sample
    };
    let first_look = expand(&source, 1, form)?;
    for warning in &first_look.warnings {
        output::error_bytes(format!("warning: {}, {warning}\n", source.name).as_bytes());
    }
    if args.dry_run {
        let (jobs, clusters) = (first_look.jobs(), first_look.clusters.len());
        output::line(&format!(
            "{jobs} job(s) in {clusters} cluster(s) are well described"
        ))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut batch = Batch::connect(ctx).await?;
    let taken = submitted(&mut batch, &source, first_look).await?;
    wait_if(&mut batch, args.wait, told(&taken)?).await
}

/// Submits the jobs of a file after a first look at it: only then the number of its clusters is known,
/// and their ids matter to `$(ClusterId)`.
pub(crate) async fn submitted(
    batch: &mut Batch,
    source: &Source,
    first_look: Submission,
) -> anyhow::Result<Vec<SubmittedCluster>> {
    let count = u32::try_from(first_look.clusters.len()).unwrap_or(u32::MAX);
    drop(first_look);
    let reserved = batch
        .client
        .reserve_clusters(ReserveClustersRequest { count })
        .await
        .map_err(|s| batch.refused(&s))?;
    let reserved = reserved.into_inner();
    // Spooling needs the input files of each job.
    let form = if reserved.takes_tables() && !source.spools {
        Form::Tables
    } else {
        Form::Changes
    };
    let mut submission = expand(source, reserved.first, form)?;
    for cluster in &mut submission.clusters {
        if source.is_factory && !submit::spec::is_late(&cluster.template) {
            cluster.template.max_running = Some(i32::MAX.cast_unsigned());
        }
        super::spool::send_rows(batch, cluster).await?;
    }
    if source.grows {
        submission
            .clusters
            .iter_mut()
            .for_each(|cluster| let_grow(&mut cluster.template));
    }
    if source.spools {
        for cluster in &mut submission.clusters {
            super::spool::send(batch, cluster).await?;
        }
    }
    send(batch, submission.clusters).await
}

/// Programs such as Parsl ask for no memory, as many pools let jobs take more than that.
pub(crate) fn let_grow(spec: &mut JobSpec) {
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

/// The jobs of a submit file, in clusters that are numbered from `first`.
pub(crate) fn expand(source: &Source, first: u32, form: Form) -> anyhow::Result<Submission> {
    submit::expand_as(
        form,
        &source.text,
        &source.name,
        &owner(),
        first,
        &source.machine,
    )
    .map_err(|error| Failure::Usage(mistakes(&source.name, &error)).into())
}

pub(super) async fn run(ctx: &Context, args: Run) -> anyhow::Result<ExitCode> {
    let mut words = args.command.into_iter();
    let program = words.next().unwrap_or_default();
    if !(args.cpus >= 0.001 && args.cpus <= 1e6) {
        let text = format!(
            "--cpus {} is no number of cores; use 0.001 or more",
            args.cpus
        );
        return Err(Failure::Usage(text).into());
    }
    let folder = std::env::current_dir().context("cannot tell the current folder")?;
    let absolute = |path: Option<PathBuf>| path.map(|p| text(&folder.join(p)));
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "between 1 and 10^9"
    )]
    let cpus_milli = (args.cpus * 1000.0).round() as u64;
    let template = JobSpec {
        executable: Some(program),
        arguments: Some(StringList {
            items: words.collect(),
        }),
        transfer_executable: Some(false),
        output: absolute(args.stdout),
        error: absolute(args.stderr),
        log: absolute(args.log),
        initial_dir: Some(text(&folder)),
        cpus_milli: Some(cpus_milli),
        memory_mib: args.mem,
        max_retries: args.max_retries,
        ..Default::default()
    };
    let cluster = ClusterSubmission {
        cluster: None,
        owner: owner(),
        batch_name: args.name,
        template,
        tables: Vec::new(),
        procs: vec![ProcRun {
            count: args.count,
            changes: None,
        }],
    };
    let mut batch = Batch::connect(ctx).await?;
    let taken = send(&mut batch, vec![cluster]).await?;
    wait_if(&mut batch, args.wait, told(&taken)?).await
}

async fn send(
    batch: &mut Batch,
    clusters: Vec<ClusterSubmission>,
) -> anyhow::Result<Vec<SubmittedCluster>> {
    let request = SubmitJobsRequest { clusters };
    let (size, max) = (request.encoded_len(), allotment_proto::MESSAGE_LEN_MAX);
    if size > max {
        let text = format!(
            "the jobs take {size} bytes to describe, and at most {max} can be submitted at once; \
             split the file"
        );
        return Err(Failure::Usage(text).into());
    }
    let answer = batch.client.submit_jobs(request).await;
    Ok(answer.map_err(|s| batch.refused(&s))?.into_inner().clusters)
}

/// Prints what `condor_submit` prints, and returns the clusters.
fn told(taken: &[SubmittedCluster]) -> anyhow::Result<Vec<u32>> {
    for cluster in taken {
        output::line(&format!(
            "{} job(s) submitted to cluster {}.",
            cluster.jobs, cluster.cluster
        ))?;
    }
    Ok(taken.iter().map(|cluster| cluster.cluster).collect())
}

async fn wait_if(batch: &mut Batch, wait: bool, clusters: Vec<u32>) -> anyhow::Result<ExitCode> {
    if !wait {
        return Ok(ExitCode::SUCCESS);
    }
    let mut request = WaitJobsRequest::default();
    request.selection.clusters = clusters;
    super::follow::until_ended(batch, request).await
}

/// A submit file.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) text: String,
    pub(crate) name: String,
    /// Its files are sent to the queue.
    pub(crate) spools: bool,
    /// Jobs that say nothing of memory get a second try with more.
    pub(crate) grows: bool,
    /// Its jobs are materialized late even without a limit.
    pub(crate) is_factory: bool,
    /// Its relative paths start in the current folder, as `condor_submit` has it.
    machine: Machine,
}

impl Source {
    /// Reads a file; `-` is stdin.
    pub(crate) fn read(file: &Path) -> anyhow::Result<Self> {
        let folder = std::env::current_dir().context("cannot tell the current folder")?;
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
                Failure::Usage(format!("cannot read {}: {error}", file.display()))
            })?;
        }
        let name = text(file);
        let text = allotment_types::text::decode_with_comments(&bytes, "#")
            .map_err(|error| Failure::Usage(format!("{name}: {error}")))?;
        Ok(Self {
            text: text.into_owned(),
            spools: false,
            grows: false,
            name,
            is_factory: false,
            machine: Machine::new(folder, jiff::Timestamp::now()),
        })
    }
}

/// All that is wrong with a file, a line each.
fn mistakes(name: &str, error: &SubmitError) -> String {
    if error.more.is_empty() {
        return format!("{name}, {error}");
    }
    let n = error.more.len() + 1;
    let lines = error.to_string().replace('\n', "\n  ");
    format!("{name} has {n} mistakes:\n  {lines}")
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Who submits.
fn owner() -> String {
    crate::roles::user()
}
