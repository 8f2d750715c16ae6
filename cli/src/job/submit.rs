//! Submit files and single commands, which are parsed and validated on the client, as in
//! `condor_submit`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use allotment_batch::client::submit::{SubmitFileSource, expand, submit_cluster, submit_file};
use allotment_batch::command_job::CommandJob;
use allotment_batch::submit::{self, SubmissionForm};
use allotment_proto::allot::{SubmittedCluster, WaitJobsRequest};
use anyhow::Context as _;

use super::StdioOutput;
use super::schedule::{self, ScheduleFlags};
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output;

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
    /// Request this many GPUs for each job, or a fraction of one such as 0.25 [default: none]
    #[arg(long, value_name = "N", value_parser = submit::values::gpus, allow_negative_numbers = true)]
    gpus: Option<allotment_types::Fixed>,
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
    /// Program and its arguments; the program must be installed on the agent
    #[arg(required = true, trailing_var_arg = true)]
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
    wait_if(ctx, args.wait, print_submitted(&accepted)?).await
}

pub(super) async fn run(ctx: &CliContext, args: JobRunArgs) -> anyhow::Result<ExitCode> {
    let directory = std::env::current_dir().context("cannot determine the current directory")?;
    let absolute = |path: Option<PathBuf>| path.map(|p| text(&directory.join(p)));
    let job = CommandJob {
        command: args.command,
        cpus: Some(args.cpus),
        mem: args.mem,
        gpus: Some(args.gpus.unwrap_or_default().as_f64()),
        retries: args.max_retries,
        count: Some(args.count),
        directory: Some(text(&directory)),
        stdout: absolute(args.stdout),
        stderr: absolute(args.stderr),
        log: absolute(args.log),
        ..CommandJob::default()
    };
    let cluster = job
        .clone()
        .into_submission(allotment_operator::host::user());
    let mut cluster = cluster.map_err(|error| CliError::Usage(format!("--{error}")))?;
    if args.schedule.schedule.is_some() {
        return schedule::create(ctx, args.name, args.schedule, job).await;
    }
    cluster.batch_name = args.name;
    let accepted = submit_cluster(ctx, &StdioOutput, &cluster).await?;
    wait_if(ctx, args.wait, print_submitted(&accepted)?).await
}

/// Prints what `condor_submit` prints, and returns the clusters.
fn print_submitted(accepted: &[SubmittedCluster]) -> anyhow::Result<Vec<u32>> {
    for cluster in accepted {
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
