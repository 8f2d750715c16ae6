//! Submit files and single commands, which are parsed and validated on the client, as in
//! `condor_submit`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use allotment_batch::client::submit::{SubmitFileSource, expand, submit_cluster, submit_file};
use allotment_batch::command_job::{self, CommandJob};
use allotment_batch::job_options::array::ArrayRequest;
use allotment_batch::job_options::dependency::Dependencies;
use allotment_batch::job_options::{self, DEPENDENCIES, REMOVE_IF_UNSATISFIABLE};
use allotment_batch::submit::spec::PROC_PLACEHOLDER;
use allotment_batch::submit::{self, SubmissionForm};
use allotment_proto::allot::{SubmittedCluster, WaitJobsRequest};
use allotment_types::Role;
use anyhow::Context as _;

use super::StdioOutput;
use super::schedule::{self, ScheduleFlags};
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, OutputFormat};
use crate::workload::{self, WorkloadFlags};

/// Arguments of `allot job submit`.
#[derive(Debug, clap::Args)]
pub(super) struct JobSubmitArgs {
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
pub(super) struct JobRunArgs {
    /// Request this many cores for each job
    #[arg(long, default_value_t = 1.0, allow_negative_numbers = true)]
    cpus: f64,
    /// Request this much memory for each job, in MiB or with K, M, G or T [default: 128]
    #[arg(long, value_name = "MIB", value_parser = submit::values::memory_mib)]
    mem: Option<u64>,
    #[command(flatten)]
    workload: WorkloadFlags,
    /// Run in this image, named in Docker's syntax; without a command, run the image's default one
    #[arg(long, value_name = "NAME", value_parser = workload::image)]
    image: Option<String>,
    /// Start in this directory of the image, or else of the agent, and transfer no files back from
    /// the latter [default: the sandbox, whose new files are copied here]
    #[arg(long, value_name = "DIR")]
    workdir: Option<String>,
    /// Submit one job for each index, such as 1-100, 0-90:10 or 1-100%8 for eight at a time. The index
    /// is in ALLOT_ARRAY_INDEX, and replaces %a in the command and in file names
    #[arg(long, value_name = "INDICES", conflicts_with_all = ["count", "schedule"])]
    array: Option<ArrayRequest>,
    /// Wait for other jobs, such as afterok:12:13 or afterany:12.3; the job is removed if that can no
    /// longer happen
    #[arg(long, value_name = "CONDITIONS", conflicts_with = "schedule")]
    dependency: Option<Dependencies>,
    /// Submit this many identical jobs
    #[arg(long, default_value_t = 1, value_name = "N")]
    count: u32,
    /// Retry a failed job at most this many times [default: no retries]
    #[arg(long, value_name = "N")]
    max_retries: Option<u32>,
    /// Set the batch name shown in job lists, which also names a schedule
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
    #[command(flatten)]
    schedule: ScheduleFlags,
    /// Program and its arguments; the program must be installed on the agent or in the image
    #[arg(required_unless_present = "image", trailing_var_arg = true)]
    command: Vec<String>,
}

pub(super) async fn submit(ctx: &CliContext, args: JobSubmitArgs) -> anyhow::Result<ExitCode> {
    let source = SubmitFileSource::read(&args.file)?;
    let form = if args.dry_run {
        SubmissionForm::Tables
    } else {
        SubmissionForm::Sample
    };
    let preview = expand(&source, 1, form)?;
    for warning in &preview.warnings {
        output::error_bytes(format!("warning: {}, {warning}\n", source.name).as_bytes());
    }
    if args.dry_run {
        let (jobs, clusters) = (preview.jobs(), preview.clusters.len());
        output::line(&format!("{jobs} job(s) in {clusters} cluster(s) are valid"))?;
        return Ok(ExitCode::SUCCESS);
    }
    let accepted = submit_file(ctx, &StdioOutput, &source, preview).await?;
    wait_if(ctx, args.wait, print_submitted(ctx, &accepted)?).await
}

pub(super) async fn run(ctx: &CliContext, args: JobRunArgs) -> anyhow::Result<ExitCode> {
    let directory = std::env::current_dir().context("cannot determine the current directory")?;
    let absolute = |path: Option<PathBuf>| path.map(|p| text(&directory.join(p)));
    let (owner, flags) = (allotment_operator::host::user(), &args.workload);
    let workdir = args.workdir.as_deref();
    let workdir = workdir.map(|it| workload::directory(it, args.image.is_some()));
    let seconds = |time: Duration| u32::try_from(time.as_secs().max(1)).unwrap_or(u32::MAX);
    let role = flags.role.as_ref().filter(|it| **it != Role::star());
    let mut job = CommandJob {
        command: args.command,
        image: args.image,
        cpus: Some(args.cpus),
        mem: args.mem,
        gpus: Some(flags.gpus.unwrap_or_default().as_f64()),
        env: flags.variables()?,
        retries: args.max_retries,
        count: Some(args.count),
        directory: Some(text(&directory)),
        stdout: absolute(args.stdout),
        stderr: absolute(args.stderr),
        log: absolute(args.log),
        accounting_group: role.map(|it| command_job::accounting_group(it.as_str(), &owner)),
        time_limit: flags.time.map(seconds),
        run_time: flags.run_time().map(seconds),
        workdir: workdir.transpose()?,
        requirements: command_job::requirements(&flags.constraint),
        ..CommandJob::default()
    };
    if args.array.is_some() {
        let files = job
            .stdout
            .iter_mut()
            .chain(&mut job.stderr)
            .chain(&mut job.log);
        for text in files.chain(&mut job.command) {
            *text = text.replace("%a", PROC_PLACEHOLDER);
        }
        (job.env).insert("ALLOT_ARRAY_INDEX".to_owned(), PROC_PLACEHOLDER.to_owned());
    }
    let cluster = job.clone().into_submission(owner);
    let mut cluster = cluster.map_err(|error| CliError::Usage(format!("--{error}")))?;
    if let Some(array) = args.array {
        array.apply(&mut cluster);
        cluster.template.numbered = Some(true);
    }
    if let Some(all) = args.dependency {
        job_options::set(&mut cluster.template, DEPENDENCIES, all.to_string());
        job_options::set(&mut cluster.template, REMOVE_IF_UNSATISFIABLE, true);
    }
    if role.is_some() || job_options::has_any(&cluster.template) {
        check_queue(ctx, role).await?;
    }
    if args.schedule.schedule.is_some() {
        return schedule::create(ctx, args.name, args.schedule, job).await;
    }
    cluster.batch_name = args.name;
    let accepted = submit_cluster(ctx, &StdioOutput, &cluster).await?;
    wait_if(ctx, args.wait, print_submitted(ctx, &accepted)?).await
}

/// Fails if the queue is too old for a job's options, or would not run it in `role`.
async fn check_queue(ctx: &CliContext, role: Option<&Role>) -> anyhow::Result<()> {
    let site = super::connect(ctx).await?.site().await?;
    match role.filter(|role| !site.roles.iter().any(|it| it == role.as_str())) {
        Some(role) => Err(CliError::Usage(format!(
            "--role {role}: the role is not configured; use one of {}, or create it with `allot role set`",
            site.roles.join(", ")
        ))
        .into()),
        None => Ok(()),
    }
}

/// Prints what `condor_submit` prints, and returns the clusters.
fn print_submitted(ctx: &CliContext, accepted: &[SubmittedCluster]) -> anyhow::Result<Vec<u32>> {
    for cluster in accepted {
        if ctx.output != OutputFormat::Table {
            let view = serde_json::json!({ "cluster": cluster.cluster, "jobs": cluster.jobs });
            output::one(ctx.output, &view, &[])?;
            continue;
        }
        output::line(&format!(
            "{} job(s) submitted to cluster {}.",
            cluster.jobs, cluster.cluster
        ))?;
    }
    Ok(accepted.iter().map(|cluster| cluster.cluster).collect())
}

async fn wait_if(ctx: &CliContext, wait: bool, clusters: Vec<u32>) -> anyhow::Result<ExitCode> {
    if !wait {
        return Ok(ExitCode::SUCCESS);
    }
    let mut request = WaitJobsRequest::default();
    request.selection.clusters = clusters;
    super::follow::until_ended(ctx, request).await
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
