//! HTCondor's command-line tools, for the scripts and programs that call them.
//!
//! The caller gives [`run`] the arguments, a connection factory ([`PoolConnector`]) and a
//! [`CommandOutput`].
//!
//! - `pool`: the commands' interface to the cluster.
//! - `args`: HTCondor-style option parsing; `print`: HTCondor-style ad formatting.
//! - `queue`: `condor_q`; `history`: `condor_history`; `machines`: `condor_status`; `userprio`.
//! - `job_filter`: job selection; `tables`, `batches`: human-readable job tables; `dags`: their
//!   DAGs.
//! - `event_log`: the reader behind `wait`, `watch` (`condor_watch_q`) and `userlog`; `log_state`:
//!   job status from events.
//! - `job_actions`: `condor_rm`, `_hold`, `_release`, `_vacate_job`, `_prio`, `_qedit`.
//! - `submit`, `interactive`: `condor_submit`; `dag`: `condor_submit_dag`; `wait`: `condor_wait`.
//! - `config_val`: `condor_config_val`; `classad_eval`; `chirp`: `condor_chirp`.
//!
//! Programs parse the output, so the parts that they read match HTCondor's exactly.

mod args;
mod batches;
mod chirp;
mod classad_eval;
mod config_val;
mod dag;
mod dags;
mod event_log;
mod history;
mod interactive;
mod job_actions;
mod job_filter;
mod log_state;
mod machines;
mod pool;
mod print;
mod queue;
mod submit;
mod tables;
mod userlog;
mod userprio;
mod wait;
mod watch;

use std::process::ExitCode;

use allotment_proto::internal::allot::{JobId, JobView, ReadJobLogRequest, ShowJobRequest};
use futures_util::future::LocalBoxFuture;

use crate::internal::client::QueueCalls as _;
use crate::internal::client::newer_files::NewerFiles;
use crate::internal::client::remarks::FetchRemarks;
use crate::internal::client::{BatchClientError, CommandOutput, parse_job, spool};
use crate::internal::submit::branches::VERSION;
use args::{CondorArgs, OptionArity};
use job_filter::JobFilter;

pub use chirp::set_own_attributes;
pub use pool::{Addresses, CondorPool, PoolConnector, TaskCommand};

/// An HTCondor command-line tool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    Chirp,
    ClassadEval,
    ConfigVal,
    History,
    Hold,
    Prio,
    Qedit,
    Queue,
    Release,
    Remove,
    SshToJob,
    Status,
    Submit,
    SubmitDag,
    Tail,
    TransferData,
    Userprio,
    Vacate,
    Version,
    Wait,
    Watch,
}

/// The executable name of each tool.
pub const TOOLS: &[(&str, Tool)] = &[
    ("classad_eval", Tool::ClassadEval),
    ("condor_chirp", Tool::Chirp),
    ("condor_config_val", Tool::ConfigVal),
    ("condor_history", Tool::History),
    ("condor_hold", Tool::Hold),
    ("condor_prio", Tool::Prio),
    ("condor_q", Tool::Queue),
    ("condor_qedit", Tool::Qedit),
    ("condor_release", Tool::Release),
    ("condor_rm", Tool::Remove),
    ("condor_ssh_to_job", Tool::SshToJob),
    ("condor_status", Tool::Status),
    ("condor_submit", Tool::Submit),
    ("condor_submit_dag", Tool::SubmitDag),
    ("condor_tail", Tool::Tail),
    ("condor_transfer_data", Tool::TransferData),
    ("condor_userprio", Tool::Userprio),
    ("condor_vacate_job", Tool::Vacate),
    ("condor_version", Tool::Version),
    ("condor_wait", Tool::Wait),
    ("condor_watch_q", Tool::Watch),
];

/// Options that all commands take.
const COMMON_OPTIONS: &[(&str, OptionArity)] = &[
    ("name", OptionArity::Words(1)),
    ("pool", OptionArity::Words(1)),
    ("addr", OptionArity::Words(1)),
    ("debug", OptionArity::Nothing),
    ("help", OptionArity::Nothing),
    ("version", OptionArity::Nothing),
];

/// Runs a command with the arguments that follow its name, and returns its exit code.
pub fn run<'a>(
    tool: Tool,
    arguments: Vec<String>,
    connector: &'a dyn PoolConnector,
    output: &'a dyn CommandOutput,
) -> LocalBoxFuture<'a, anyhow::Result<ExitCode>> {
    Box::pin(run_tool(tool, arguments, connector, output))
}

async fn run_tool(
    tool: Tool,
    arguments: Vec<String>,
    connector: &dyn PoolConnector,
    output: &dyn CommandOutput,
) -> anyhow::Result<ExitCode> {
    let tool_options: &[(&str, OptionArity)] = match tool {
        Tool::Chirp => return chirp::run(connector, output, &arguments).await,
        Tool::ClassadEval => return classad_eval::run(output, arguments),
        Tool::ConfigVal => config_val::OPTIONS,
        Tool::Queue => queue::OPTIONS,
        Tool::History => history::OPTIONS,
        Tool::Watch => watch::OPTIONS,
        Tool::Status => machines::OPTIONS,
        Tool::Submit => submit::OPTIONS,
        Tool::SubmitDag => dag::OPTIONS,
        Tool::Userprio => userprio::OPTIONS,
        Tool::Wait => wait::OPTIONS,
        Tool::Tail => &[
            ("maxbytes", OptionArity::Words(1)),
            ("follow", OptionArity::Nothing),
            ("stderr", OptionArity::Nothing),
            ("no-stdout", OptionArity::Nothing),
        ],
        Tool::TransferData => &[
            ("all", OptionArity::Nothing),
            ("constraint", OptionArity::Words(1)),
        ],
        Tool::Version | Tool::SshToJob => &[],
        _ => job_actions::OPTIONS,
    };
    let printed: &[(&str, OptionArity)] = match tool {
        Tool::Queue | Tool::History | Tool::Status => &print::OPTIONS,
        _ => &[],
    };
    let known = printed.iter().chain(tool_options).chain(COMMON_OPTIONS);
    let known: Vec<_> = known.copied().collect();
    // For `condor_ssh_to_job`, the arguments after the job id are the command to run.
    let args = if tool == Tool::SshToJob {
        CondorArgs::read_until_positional(arguments, &known)
    } else {
        CondorArgs::parse(arguments, &known)
    };
    let args = args.map_err(|error| BatchClientError::Usage(error.to_string()))?;
    if args.has_option("version") || tool == Tool::Version {
        output.text(&version())?;
        return Ok(ExitCode::SUCCESS);
    }
    if args.has_option("help") {
        let options: Vec<String> = known.iter().map(|(name, _)| format!("-{name}")).collect();
        let name = TOOLS.iter().find(|(_, known)| *known == tool);
        let name = name.map_or("", |(name, _)| name);
        output.line(&format!("usage: {name} [{}] ...", options.join("] [")))?;
        return Ok(ExitCode::SUCCESS);
    }
    if tool == Tool::Wait {
        return wait::run(output, &args).await;
    }
    if !printed.is_empty() {
        print::check_qualifiers(&args)?;
    }
    let pool = connector.pool(Addresses::from_args(&args))?;
    let ctx = &*pool;
    match tool {
        Tool::ConfigVal => config_val::run(ctx, output, &args).await,
        Tool::Queue => queue::run(ctx, output, &args).await,
        Tool::History => history::run(ctx, output, &args).await,
        Tool::Watch => watch::run(ctx, output, &args).await,
        Tool::Status => machines::list(ctx, output, &args).await,
        Tool::Submit => submit::run(ctx, output, &args).await,
        Tool::SubmitDag => dag::run(ctx, output, &args).await,
        Tool::Tail => tail(ctx, output, &args).await,
        Tool::Userprio => userprio::run(ctx, output, &args).await,
        Tool::SshToJob => ssh_to_job(ctx, &args).await,
        Tool::TransferData => transfer_data(ctx, output, &args).await,
        _ => job_actions::run(ctx, output, tool, &args).await,
    }
}

fn version() -> String {
    let [major, minor, patch] = VERSION;
    format!(
        "$CondorVersion: {major}.{minor}.{patch} 2026-09-24 BuildID: Allotment-{} $\n\
         $CondorPlatform: {}-Linux $\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::ARCH.to_uppercase()
    )
}

/// The name of this machine.
fn hostname() -> String {
    let name = nix::unistd::gethostname().ok();
    name.and_then(|name| name.into_string().ok())
        .unwrap_or_else(|| "localhost".to_owned())
}

fn only_job(args: &CondorArgs) -> Result<JobId, BatchClientError> {
    let named = args
        .positional
        .first()
        .map(String::as_str)
        .unwrap_or_default();
    parse_job(named)
}

/// `condor_transfer_data`: downloads the output of spooled jobs. The output of other jobs is
/// already at its destination.
async fn transfer_data(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    args: &CondorArgs,
) -> anyhow::Result<ExitCode> {
    if args.positional.is_empty() && !args.has_option("all") && !args.has_option("constraint") {
        return Err(BatchClientError::Usage(
            "specify jobs, such as 12 or 12.3, or use -constraint or -all".to_owned(),
        )
        .into());
    }
    let (filter, mut batch) = (JobFilter::from_args(args, false)?, ctx.connect().await?);
    output.line("Fetching data files...")?;
    let is_spooled = |job: &JobView| job.spec.as_ref().is_some_and(|spec| spec.spool.is_some());
    // In this order a job that ends meanwhile is seen at least once.
    let mut unfinished = None;
    if !args.has_option("all") {
        let find = job_filter::for_each_page(&mut batch, &filter, |jobs| {
            unfinished = (jobs.first()).map(|(job, _)| format!("{}.{}", job.cluster, job.proc));
            Ok(unfinished.is_none())
        });
        find.await?;
    }
    let mut completed = job_filter::left_in_queue(&mut batch, &filter).await?;
    completed.retain(|(job, _)| is_spooled(job));
    if let Some(selection) = filter.selection.clone().filter(|_| completed.is_empty())
        && job_filter::last_finished(&mut batch, selection)
            .await?
            .is_none_or(|job| is_spooled(&job))
    {
        let text = format!(
            "the queue has no stored output for {}: no such job has completed, or it was removed",
            args.positional.join(" ")
        );
        return Err(BatchClientError::NotFound(text).into());
    }
    completed.sort_by(|(a, _), (b, _)| a.ended_at().total_cmp(&b.ended_at()));
    let (mut newer, mut remarks) = (NewerFiles::default(), FetchRemarks::default());
    let download = async {
        for (job, _) in &completed {
            let refused = spool::fetch(&mut batch, &job.into(), &mut newer).await?;
            if let Some(status) = refused.filter(|_| !args.positional.is_empty()) {
                return Err(batch.call_error(&status));
            }
            remarks.add(&job.into());
        }
        newer.sync()
    };
    let downloaded = download.await;
    let mut notes = newer.into_notes();
    notes.extend(remarks.into_notes());
    notes.iter().for_each(|note| output.note(note));
    downloaded?;
    if let Some(job) = unfinished {
        output.note(&format!(
            "job {job} has not completed, so its output is missing; transfer again later"
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// `condor_tail`: prints the end of a job's output.
async fn tail(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    args: &CondorArgs,
) -> anyhow::Result<ExitCode> {
    if let Some(file) = args.positional.get(1) {
        let text = format!(
            "cannot show {file}: only stdout and stderr are supported; use condor_ssh_to_job"
        );
        return Err(BatchClientError::Usage(text).into());
    }
    if args.has_option("no-stdout") && !args.has_option("stderr") {
        return Err(BatchClientError::Usage("-no-stdout needs -stderr".to_owned()).into());
    }
    let max_bytes = args.number("maxbytes")?.unwrap_or(1024);
    let request = ReadJobLogRequest {
        job: only_job(args)?,
        stderr: args.has_option("stderr"),
        follow: args.has_option("follow"),
    };
    let batch = ctx.connect().await?;
    let follow = request.follow;
    let answer = batch.queue().read_job_log(request).await;
    let mut chunks = answer.map_err(|s| batch.call_error(&s))?.into_inner();
    let mut tail_bytes: Vec<u8> = Vec::new();
    while let Some(chunk) = chunks.message().await.map_err(|s| batch.call_error(&s))? {
        if follow {
            output.bytes(&chunk.data)?;
            continue;
        }
        tail_bytes.extend_from_slice(&chunk.data);
        let cut = tail_bytes.len().saturating_sub(max_bytes);
        tail_bytes.drain(..cut);
    }
    output.bytes(&tail_bytes)?;
    Ok(ExitCode::SUCCESS)
}

/// `condor_ssh_to_job`: runs a shell or a command in a job's container.
async fn ssh_to_job(ctx: &dyn CondorPool, args: &CondorArgs) -> anyhow::Result<ExitCode> {
    let request = ShowJobRequest {
        job: only_job(args)?,
    };
    let batch = ctx.connect().await?;
    let answer = batch.queue().show_job(request).await;
    let job = answer.map_err(|s| batch.call_error(&s))?.into_inner();
    let task = job.task_id.filter(|_| job.state == "running");
    let task = task.ok_or_else(|| {
        BatchClientError::Usage(format!(
            "job {}.{} is {} and has no container to enter",
            job.cluster, job.proc, job.state
        ))
    })?;
    // Entering a job requires permission to read its output.
    let request = ReadJobLogRequest {
        job: only_job(args)?,
        stderr: true,
        follow: false,
    };
    if let Err(status) = batch.queue().read_job_log(request).await
        && status.code() == tonic::Code::PermissionDenied
    {
        return Err(batch.call_error(&status));
    }
    let arguments = args.positional.get(1..).filter(|rest| !rest.is_empty());
    let command = TaskCommand {
        task,
        arguments: arguments.map_or_else(|| vec!["/bin/sh".to_owned()], <[_]>::to_vec),
        variables: Vec::new(),
        reads_stdin: true,
        has_terminal: std::io::IsTerminal::is_terminal(&std::io::stdin()),
    };
    ctx.exec(command).await.map(ExitCode::from)
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{CondorPool as Pool, PoolConnector as Connector};
