//! `allot job`: the batch queue.
//!
//! - [`submit`]: submit files and single commands, parsed on the client.
//! - [`account`]: fair-share accounts. [`dag`]: DAG workflows.
//! - [`schedule`]: jobs at recurring times. [`limit`]: the limits of users.
//! - [`fetch`]: output that waits in the cluster.
//! - [`list`]: clusters, jobs and the history.
//! - [`follow`]: waiting for jobs. [`mod@logs`]: their output.

mod account;
mod dag;
mod fetch;
mod follow;
mod limit;
mod list;
mod logs;
mod schedule;
mod submit;

use std::process::ExitCode;

use allotment_batch::internal::client::QueueCalls as _;
use allotment_batch::internal::client::parse;
use allotment_batch::internal::protocol::Relocation;
use allotment_proto::internal::allot::{EditJobsRequest, JobActionRequest, JobId, JobSelection};
use serde_json::json;

use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, WatchArgs};
use crate::queue::{StdioOutput, connect};
use crate::task_io::logs::LogArgs;

pub(crate) use self::list::work;
pub(crate) use self::logs::logs;
pub(crate) use self::schedule::{logs as schedule_logs, work as schedule_work};

/// Arguments of `allot job`.
#[derive(Debug, clap::Args)]
pub(crate) struct JobArgs {
    #[command(subcommand)]
    command: JobCommand,
}

#[derive(Debug, clap::Subcommand)]
enum JobCommand {
    /// Submit jobs from an HTCondor submit file
    ///
    /// Example: `allot job add wordcount.sub --wait`
    #[command(name = "add", alias = "submit", mut_arg("wait", |arg| arg.short_alias('w')))]
    Submit(submit::JobSubmitArgs),
    /// Submit a command as a job or job array, now or on a schedule
    ///
    /// Example: `allot job run --mem 256 --stdout date.txt --wait -- /bin/date`
    #[command(mut_arg("wait", |arg| arg.short_alias('w')))]
    Run(Box<submit::JobRunArgs>),
    /// Manage the schedules that `allot job run --schedule` creates
    ///
    /// Example: `allot job schedule list`
    Schedule(schedule::JobScheduleArgs),
    /// Run a DAG workflow in the foreground; use `condor_submit_dag` to run it in the background
    ///
    /// Example: `allot job dag pipeline.dag --max-jobs 50`
    Dag(dag::JobDagArgs),
    /// List job clusters, or the jobs in them
    ///
    /// Example: `allot job list 12 --state held`
    List(list::JobListArgs),
    /// Show a job
    ///
    /// Example: `allot job show 12.3`
    Show {
        /// Job id, as CLUSTER.PROC
        job: String,
    },
    /// Remove jobs permanently
    ///
    /// Example: `allot job rm 12.3 13`
    Rm {
        #[command(flatten)]
        act: JobActionArgs,
        /// Also delete the output that waits for `allot job fetch`, and what running jobs have written
        #[arg(long)]
        discard_output: bool,
    },
    /// Hold jobs: stop them and keep them in the queue until they are released
    ///
    /// Example: `allot job hold 12 --reason "wrong input"`
    Hold(JobActionArgs),
    /// Release held jobs so that they can run again
    ///
    /// Example: `allot job release 12`
    Release(JobActionArgs),
    /// Change the resource requests or priority of jobs, starting with their next run
    ///
    /// Example: `allot job edit 12.3 request_memory=2G`
    Edit {
        /// Job ids (CLUSTER or CLUSTER.PROC) and new values for `request_cpus`, `request_memory`,
        /// `request_disk`, `requirements` or `priority`
        #[arg(required = true, value_name = "JOB|NAME=VALUE")]
        words: Vec<String>,
    },
    /// Declare that the files of job clusters are now on another machine, after theirs was lost
    ///
    /// Copy or recreate the files first, under the same paths.
    ///
    /// Example: `allot job relocate --from one --to two`
    Relocate {
        /// Cluster ids [default: all that you may change, if --from is given]
        #[arg(required_unless_present = "from")]
        clusters: Vec<u32>,
        /// Select only the clusters whose files are on this host [default: any host]
        #[arg(long, value_name = "HOST")]
        from: Option<String>,
        /// Use the files on this host, which must have a replica of the queue
        #[arg(long, value_name = "HOST")]
        to: String,
    },
    /// Wait for jobs to finish, and exit with an error if any of them did not succeed
    ///
    /// Example: `allot job wait 12 13.0`
    Wait {
        /// Job ids, as CLUSTER or CLUSTER.PROC
        #[arg(required = true)]
        jobs: Vec<String>,
    },
    /// Download the output of finished jobs that waits in the cluster, and delete it there
    ///
    /// Output waits if the queue cannot reach the files of the machine on which you have submitted.
    ///
    /// Example: `allot job fetch 12`
    Fetch(fetch::JobFetchArgs),
    /// Print the output of a job
    ///
    /// Example: `allot job logs 12.3 --follow`
    Logs {
        /// Job id, as CLUSTER.PROC; CLUSTER selects the cluster's first job
        job: String,
        /// Stream new output until the job finishes
        #[arg(long, short)]
        follow: bool,
        /// Print only stderr, on stdout
        #[arg(long)]
        stderr: bool,
        /// Print only stdout [default: stdout on stdout, and stderr on stderr]
        #[arg(long, conflicts_with = "stderr")]
        stdout: bool,
    },
    /// List fair-share accounts, or change an account's priority factor or quota
    ///
    /// Example: `allot job account physics --quota 100 --surplus true`
    Account(account::JobAccountArgs),
    /// Manage the limits on each user's cores and GPUs
    Limit {
        #[command(subcommand)]
        command: limit::UserLimitCommand,
    },
    /// List finished jobs, newest first
    ///
    /// Example: `allot job history 12 --limit 50`
    History {
        /// Job ids, as CLUSTER or CLUSTER.PROC [default: all jobs]
        jobs: Vec<String>,
        /// List at most this many jobs
        #[arg(long, short = 'n', default_value_t = 20, value_name = "N")]
        limit: u32,
        #[command(flatten)]
        watch: WatchArgs,
    },
}

#[derive(Debug, clap::Args)]
struct JobActionArgs {
    /// Job ids, as CLUSTER or CLUSTER.PROC
    #[arg(required_unless_present = "all")]
    jobs: Vec<String>,
    /// Select all jobs
    #[arg(long, conflicts_with = "jobs")]
    all: bool,
    /// Record this reason in the event log
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: JobArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        JobCommand::Submit(args) => submit::submit(ctx, args).await,
        JobCommand::Run(args) => submit::run(ctx, *args).await,
        JobCommand::Schedule(args) => schedule::run(ctx, args).await,
        JobCommand::Dag(args) => dag::run(ctx, args).await,
        JobCommand::List(args) => list::list(ctx, args).await,
        JobCommand::Show { job } => list::show(ctx, &job).await,
        JobCommand::Rm {
            act,
            discard_output,
        } => change(ctx, JobStateChange::Remove { discard_output }, act).await,
        JobCommand::Hold(act) => change(ctx, JobStateChange::Hold, act).await,
        JobCommand::Release(act) => change(ctx, JobStateChange::Release, act).await,
        JobCommand::Edit { words } => edit(ctx, words).await,
        JobCommand::Relocate { clusters, from, to } => {
            relocate(ctx, clusters, &Relocation { from, to }).await
        }
        JobCommand::Fetch(args) => fetch::run(ctx, args).await,
        JobCommand::Wait { jobs } => follow::wait(ctx, &jobs).await,
        JobCommand::Logs {
            job,
            follow,
            stderr,
            stdout,
        } => logs(ctx, &job, LogArgs::new(follow, stderr).with_stdout(stdout)).await,
        JobCommand::Account(args) => account::run(ctx, args).await,
        JobCommand::Limit { command } => {
            limit::run(ctx, command).await?;
            Ok(ExitCode::SUCCESS)
        }
        JobCommand::History { jobs, limit, watch } => list::history(ctx, &jobs, limit, watch).await,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobStateChange {
    Remove { discard_output: bool },
    Hold,
    Release,
}

async fn change(
    ctx: &CliContext,
    change: JobStateChange,
    act: JobActionArgs,
) -> anyhow::Result<ExitCode> {
    let mut selection = selection(&act.jobs)?;
    if act.all {
        selection.all = Some(true);
    }
    let mut request = JobActionRequest {
        selection,
        reason: act.reason,
        ..JobActionRequest::default()
    };
    let batch = connect(ctx).await?;
    let (answer, done, otherwise) = match change {
        JobStateChange::Remove { discard_output } => {
            request.discard_output = Some(discard_output);
            (batch.queue().remove_jobs(request).await, "removed", "")
        }
        JobStateChange::Hold => (
            batch.queue().hold_jobs(request).await,
            "held",
            "were already held",
        ),
        JobStateChange::Release => (
            batch.queue().release_jobs(request).await,
            "released",
            "were not held",
        ),
    };
    let answer = answer.map_err(|s| batch.call_error(&s))?.into_inner();
    answer.notes.iter().for_each(|note| output::note(note));
    let mut line = format!("{} job(s) {done}", answer.changed);
    if answer.unchanged > 0 {
        line += &format!(", {} {otherwise}", answer.unchanged);
    }
    let result = json!({ "changed": answer.changed, "unchanged": answer.unchanged });
    output::done(ctx.output, result, &line)?;
    Ok(ExitCode::SUCCESS)
}

async fn edit(ctx: &CliContext, words: Vec<String>) -> anyhow::Result<ExitCode> {
    let (settings, jobs): (Vec<String>, Vec<String>) =
        words.into_iter().partition(|word| word.contains('='));
    if settings.is_empty() || jobs.is_empty() {
        let text =
            "specify the jobs and the settings to change: allot job edit 12.3 request_memory=2G";
        return Err(CliError::Usage(text.to_owned()).into());
    }
    let changes =
        allotment_batch::internal::submit::edit::changes(settings.iter().map(String::as_str));
    let request = EditJobsRequest {
        selection: selection(&jobs)?,
        changes: changes.map_err(|error| CliError::Usage(error.to_string()))?,
    };
    let batch = connect(ctx).await?;
    let answer = batch.queue().edit_jobs(request).await;
    let answer = answer.map_err(|s| batch.call_error(&s))?.into_inner();
    let mut line = format!("{} job(s) changed", answer.changed);
    if answer.unchanged > 0 {
        line += &format!(", {} already had these settings", answer.unchanged);
    }
    let result = json!({ "changed": answer.changed, "unchanged": answer.unchanged });
    output::done(ctx.output, result, &line)?;
    Ok(ExitCode::SUCCESS)
}

async fn relocate(
    ctx: &CliContext,
    clusters: Vec<u32>,
    relocation: &Relocation,
) -> anyhow::Result<ExitCode> {
    let request = EditJobsRequest {
        selection: JobSelection {
            all: Some(clusters.is_empty()),
            clusters,
            jobs: Vec::new(),
        },
        changes: allotment_batch::internal::protocol::relocation_changes(relocation),
    };
    let batch = connect(ctx).await?;
    let answer = batch.queue().edit_jobs(request).await;
    let changed = answer.map_err(|s| batch.call_error(&s))?.get_ref().changed;
    let result = json!({ "relocated": changed });
    output::one(
        ctx.output,
        &result,
        &[(
            "relocated",
            format!("{changed} cluster(s) and schedule(s) to {}", relocation.to).into(),
        )],
    )?;
    Ok(ExitCode::SUCCESS)
}

/// `12` is a cluster, `12.3` a job.
fn selection(arguments: &[String]) -> anyhow::Result<JobSelection> {
    let mut selection = JobSelection::default();
    for text in arguments {
        match parse(text)? {
            (cluster, None) => selection.clusters.push(cluster),
            (cluster, Some(proc)) => selection.jobs.push(JobId { cluster, proc }),
        }
    }
    Ok(selection)
}
