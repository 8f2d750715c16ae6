//! HTCondor's command-line tools, for the scripts and programs that call them.
//!
//! The caller gives [`run`] the arguments, a connection factory ([`Connector`]) and an [`Output`].
//!
//! - `pool`: the commands' interface to the cluster.
//! - `words`: HTCondor-style option parsing; `print`: HTCondor-style ad formatting.
//! - `queue`: `condor_q`; `history`: `condor_history`; `machines`: `condor_status`; `userprio`.
//! - `chosen`: job selection; `tables`, `batches`: human-readable job tables; `dags`: their DAGs.
//! - `event_log`: the reader behind `wait`, `watch` (`condor_watch_q`) and `userlog`; `log_state`:
//!   job status from events.
//! - `act`: `condor_rm`, `_hold`, `_release`, `_vacate_job`, `_prio`, `_qedit`.
//! - `submit`: `condor_submit`; `dag`: `condor_submit_dag`; `wait`: `condor_wait`.
//! - `config_val`: `condor_config_val`; `classad_eval`; `chirp`: `condor_chirp`.
//!
//! Programs parse the output, so the parts that they read match HTCondor's exactly.

mod act;
mod batches;
mod chirp;
mod chosen;
mod classad_eval;
mod config_val;
mod dag;
mod dags;
mod event_log;
mod history;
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
mod words;

use std::process::ExitCode;

use allotment_proto::allot::{JobId, JobView, ReadJobLogRequest, ShowJobRequest};
use futures_util::future::LocalBoxFuture;

use crate::client::{Failure, Output, one, spool};
use crate::submit::branches::VERSION;
use chosen::Chosen;
use words::{Takes, Words};

pub use pool::{Addresses, Connector, Pool};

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
const COMMON: &[(&str, Takes)] = &[
    ("name", Takes::Words(1)),
    ("pool", Takes::Words(1)),
    ("addr", Takes::Words(1)),
    ("debug", Takes::Nothing),
    ("help", Takes::Nothing),
    ("version", Takes::Nothing),
];

/// Runs a command with the arguments that follow its name, and returns its exit code.
pub fn run<'a>(
    tool: Tool,
    arguments: Vec<String>,
    connector: &'a dyn Connector,
    output: &'a dyn Output,
) -> LocalBoxFuture<'a, anyhow::Result<ExitCode>> {
    Box::pin(run_tool(tool, arguments, connector, output))
}

async fn run_tool(
    tool: Tool,
    arguments: Vec<String>,
    connector: &dyn Connector,
    output: &dyn Output,
) -> anyhow::Result<ExitCode> {
    let own: &[(&str, Takes)] = match tool {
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
            ("maxbytes", Takes::Words(1)),
            ("follow", Takes::Nothing),
            ("stderr", Takes::Nothing),
            ("no-stdout", Takes::Nothing),
        ],
        Tool::TransferData => &[("all", Takes::Nothing), ("constraint", Takes::Words(1))],
        Tool::Version | Tool::SshToJob => &[],
        _ => act::OPTIONS,
    };
    let printed: &[(&str, Takes)] = match tool {
        Tool::Queue | Tool::History | Tool::Status => &print::OPTIONS,
        _ => &[],
    };
    let known = printed.iter().chain(own).chain(COMMON);
    let known: Vec<_> = known.copied().collect();
    // For `condor_ssh_to_job`, the arguments after the job id are the command to run.
    let words = if tool == Tool::SshToJob {
        Words::until_first(arguments, &known)
    } else {
        Words::read(arguments, &known)
    };
    let words = words.map_err(|error| Failure::Usage(error.to_string()))?;
    if words.has("version") || tool == Tool::Version {
        output.text(&version())?;
        return Ok(ExitCode::SUCCESS);
    }
    if words.has("help") {
        let options: Vec<String> = known.iter().map(|(name, _)| format!("-{name}")).collect();
        let name = TOOLS.iter().find(|(_, known)| *known == tool);
        let name = name.map_or("", |(name, _)| name);
        output.line(&format!("usage: {name} [{}] ...", options.join("] [")))?;
        return Ok(ExitCode::SUCCESS);
    }
    if tool == Tool::Wait {
        return wait::run(output, &words).await;
    }
    if !printed.is_empty() {
        print::check_qualifiers(&words)?;
    }
    let pool = connector.pool(Addresses::of(&words))?;
    let ctx = &*pool;
    match tool {
        Tool::ConfigVal => config_val::run(ctx, output, &words).await,
        Tool::Queue => queue::run(ctx, output, &words).await,
        Tool::History => history::run(ctx, output, &words).await,
        Tool::Watch => watch::run(ctx, output, &words).await,
        Tool::Status => machines::list(ctx, output, &words).await,
        Tool::Submit => submit::run(ctx, output, &words).await,
        Tool::SubmitDag => dag::run(ctx, output, &words).await,
        Tool::Tail => tail(ctx, output, &words).await,
        Tool::Userprio => userprio::run(ctx, output, &words).await,
        Tool::SshToJob => enter(ctx, &words).await,
        Tool::TransferData => transfer_data(ctx, output, &words).await,
        _ => act::run(ctx, output, tool, &words).await,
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

fn only_job(words: &Words) -> Result<JobId, Failure> {
    let named = words.rest.first().map(String::as_str).unwrap_or_default();
    one(named)
}

/// `condor_transfer_data`: downloads the output of spooled jobs. The output of other jobs is
/// already at its destination.
async fn transfer_data(
    ctx: &dyn Pool,
    output: &dyn Output,
    words: &Words,
) -> anyhow::Result<ExitCode> {
    if words.rest.is_empty() && !words.has("all") && !words.has("constraint") {
        return Err(Failure::Usage(
            "specify jobs, such as 12 or 12.3, or use -constraint or -all".to_owned(),
        )
        .into());
    }
    let (chosen, mut batch) = (Chosen::of(words, false)?, ctx.connect().await?);
    output.line("Fetching data files...")?;
    let is_spooled = |job: &JobView| job.spec.as_ref().is_some_and(|spec| spec.spool.is_some());
    let mut left = chosen::left(&mut batch, &chosen).await?;
    left.retain(|(job, _)| is_spooled(job));
    if let Some(selection) = chosen.selection.clone().filter(|_| left.is_empty())
        && chosen::last_end(&mut batch, selection)
            .await?
            .is_none_or(|job| is_spooled(&job))
    {
        let text = format!(
            "the queue has no stored output for {}: no such job has completed, or it was removed",
            words.rest.join(" ")
        );
        return Err(Failure::NotFound(text).into());
    }
    for (JobView { cluster, proc, .. }, _) in left {
        let refused = spool::fetch(&mut batch, JobId { cluster, proc }).await?;
        if let Some(status) = refused.filter(|_| !words.rest.is_empty()) {
            return Err(batch.refused(&status));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// `condor_tail`: prints the end of a job's output.
async fn tail(ctx: &dyn Pool, output: &dyn Output, words: &Words) -> anyhow::Result<ExitCode> {
    if let Some(file) = words.rest.get(1) {
        let text = format!(
            "cannot show {file}: only stdout and stderr are supported; use condor_ssh_to_job"
        );
        return Err(Failure::Usage(text).into());
    }
    if words.has("no-stdout") && !words.has("stderr") {
        return Err(Failure::Usage("-no-stdout needs -stderr".to_owned()).into());
    }
    let most = words.number("maxbytes")?.unwrap_or(1024);
    let request = ReadJobLogRequest {
        job: only_job(words)?,
        stderr: words.has("stderr"),
        follow: words.has("follow"),
    };
    let mut batch = ctx.connect().await?;
    let follow = request.follow;
    let answer = batch.client.read_job_log(request).await;
    let mut chunks = answer.map_err(|s| batch.refused(&s))?.into_inner();
    let mut kept: Vec<u8> = Vec::new();
    while let Some(chunk) = chunks.message().await.map_err(|s| batch.refused(&s))? {
        if follow {
            output.bytes(&chunk.data)?;
            continue;
        }
        kept.extend_from_slice(&chunk.data);
        let cut = kept.len().saturating_sub(most);
        kept.drain(..cut);
    }
    output.bytes(&kept)?;
    Ok(ExitCode::SUCCESS)
}

/// `condor_ssh_to_job`: runs a shell or a command in a job's container.
async fn enter(ctx: &dyn Pool, words: &Words) -> anyhow::Result<ExitCode> {
    let request = ShowJobRequest {
        job: only_job(words)?,
    };
    let mut batch = ctx.connect().await?;
    let answer = batch.client.show_job(request).await;
    let job = answer.map_err(|s| batch.refused(&s))?.into_inner();
    let task = job.task_id.filter(|_| job.state == "running");
    let task = task.ok_or_else(|| {
        Failure::Usage(format!(
            "job {}.{} is {} and has no container to enter",
            job.cluster, job.proc, job.state
        ))
    })?;
    // Entering a job requires permission to read its output.
    let request = ReadJobLogRequest {
        job: only_job(words)?,
        stderr: true,
        follow: false,
    };
    if let Err(status) = batch.client.read_job_log(request).await
        && status.code() == tonic::Code::PermissionDenied
    {
        return Err(batch.refused(&status));
    }
    Err(ctx.enter(&task, words.rest.get(1..).unwrap_or_default()))
}
