//! The commands of HTCondor that people's scripts and other programs call: this program, under their
//! names.
//!
//! - `words`: options as HTCondor takes them; `print`: ads as it prints them.
//! - `queue`: `condor_q`; `history`: `condor_history`; `machines`: `condor_status`; `userprio`.
//! - `chosen`: which jobs a command means; `tables`, `batches`: jobs for people; `dags`: their DAGs.
//! - `event_log`: the reader behind `wait`, `watch` (`condor_watch_q`) and `userlog`; `log_state`: job
//!   status from events.
//! - `act`: `condor_rm`, `_hold`, `_release`, `_vacate_job`, `_prio`, `_qedit`.
//! - `submit`: `condor_submit`; `dag`: `condor_submit_dag`; `wait`: `condor_wait`.
//! - `config_val`: `condor_config_val`; `classad_eval`; `chirp`: `condor_chirp`.
//!
//! What is printed is for programs that read it, so it is HTCondor's to the letter where they look.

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
mod print;
mod queue;
pub(crate) mod submit;
mod tables;
mod userlog;
mod userprio;
mod wait;
mod watch;
mod words;

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use allotment_batch::submit::branches::VERSION;
use allotment_proto::allot::{JobId, JobView, ReadJobLogRequest, ShowJobRequest};
use anyhow::Context as _;

use crate::context::{Connection, Context};
use crate::exit::Failure;
use crate::job::{Batch, one, spool};
use crate::output;
use chosen::Chosen;
use words::{Takes, Words};

pub(crate) use dag::graph_submission;

/// A command of HTCondor's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tool {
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

/// What each is called.
const TOOLS: &[(&str, Tool)] = &[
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

/// The command that this process was started as.
pub(crate) fn called(program: Option<OsString>) -> Option<Tool> {
    let program = PathBuf::from(program?);
    let name = program.file_name()?.to_str()?;
    let found = TOOLS.iter().find(|(known, _)| *known == name);
    found.map(|(_, tool)| *tool)
}

/// Arguments of `allot install-condor`.
#[derive(Debug, clap::Args)]
pub(crate) struct Install {
    /// Install the commands in this directory, which should be in your PATH
    dir: PathBuf,
}

/// Runs `allot install-condor`.
pub(crate) fn install(args: &Install) -> anyhow::Result<ExitCode> {
    let program = std::env::current_exe().context("cannot tell where this program is")?;
    crate::roles::make_folder(&args.dir)?;
    let dir = std::fs::canonicalize(&args.dir)?;
    for (name, _) in TOOLS {
        let link = dir.join(name);
        let is_ours = std::fs::read_link(&link).is_ok();
        if link.exists() && !is_ours {
            let text = format!(
                "{} is there already and no link; name another folder, or remove it",
                link.display()
            );
            return Err(Failure::Usage(text).into());
        }
        if is_ours {
            std::fs::remove_file(&link)?;
        }
        std::os::unix::fs::symlink(&program, &link)
            .with_context(|| format!("cannot make {}", link.display()))?;
    }
    output::line(&format!(
        "{} commands are in {}; `export PATH={}:$PATH` makes them yours",
        TOOLS.len(),
        dir.display(),
        dir.display()
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// Options that all commands take.
const COMMON: &[(&str, Takes)] = &[
    ("name", Takes::Words(1)),
    ("pool", Takes::Words(1)),
    ("addr", Takes::Words(1)),
    ("debug", Takes::Nothing),
    ("help", Takes::Nothing),
    ("version", Takes::Nothing),
];

/// Runs the command that this process was started as.
pub(crate) async fn run(tool: Tool) -> ExitCode {
    let arguments = std::env::args().skip(1).collect();
    match dispatch(tool, arguments).await {
        Ok(code) => code,
        Err(error) if crate::exit::is_closed_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            output::error_bytes(
                format!("ERROR: {}\n", output::lines(&format!("{error:#}"))).as_bytes(),
            );
            ExitCode::FAILURE
        }
    }
}

async fn dispatch(tool: Tool, arguments: Vec<String>) -> anyhow::Result<ExitCode> {
    let own: &[(&str, Takes)] = match tool {
        Tool::Chirp => return chirp::run(&arguments).await,
        Tool::ClassadEval => return classad_eval::run(arguments),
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
    // What follows a job's number there is a command of its own.
    let words = if tool == Tool::SshToJob {
        Words::until_first(arguments, &known)
    } else {
        Words::read(arguments, &known)
    };
    let words = words.map_err(Failure::Usage)?;
    if words.has("version") || tool == Tool::Version {
        output::text(&version())?;
        return Ok(ExitCode::SUCCESS);
    }
    if words.has("help") {
        let options: Vec<String> = known.iter().map(|(name, _)| format!("-{name}")).collect();
        let name = TOOLS.iter().find(|(_, known)| *known == tool);
        let name = name.map_or("", |(name, _)| name);
        output::line(&format!("usage: {name} [{}] ...", options.join("] [")))?;
        return Ok(ExitCode::SUCCESS);
    }
    if tool == Tool::Wait {
        return wait::run(&words).await;
    }
    if !printed.is_empty() {
        print::check_qualifiers(&words)?;
    }
    let ctx = context(&words)?;
    match tool {
        Tool::ConfigVal => config_val::run(&ctx, &words).await,
        Tool::Queue => queue::run(&ctx, &words).await,
        Tool::History => history::run(&ctx, &words).await,
        Tool::Watch => watch::run(&ctx, &words).await,
        Tool::Status => machines::list(&ctx, &words).await,
        Tool::Submit => submit::run(&ctx, &words).await,
        Tool::SubmitDag => dag::run(&ctx, &words).await,
        Tool::Tail => tail(&ctx, &words).await,
        Tool::Userprio => userprio::run(&ctx, &words).await,
        Tool::SshToJob => enter(&ctx, &words).await,
        Tool::TransferData => transfer_data(&ctx, &words).await,
        _ => act::run(&ctx, tool, &words).await,
    }
}

/// Which queue is meant: what the environment names, or an address behind `-name` or `-pool`. A name
/// that is none is that of the one queue there is.
fn context(words: &Words) -> Result<Context, Failure> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let address = |option: &str| {
        // HTCondor writes addresses as `<host:port>`.
        let said = words
            .value(option)
            .map(|said| said.trim_matches(['<', '>']).to_owned());
        said.filter(|said| said.contains(':'))
    };
    Context::of_person(Connection {
        master: address("pool")
            .or_else(|| address("collector"))
            .or_else(|| variable("ALLOT_MASTER")),
        services: None,
        batch: address("name")
            .or_else(|| address("addr"))
            .or_else(|| address("remote"))
            .or_else(|| address("schedd"))
            .or_else(|| variable("ALLOT_BATCH")),
        credentials: std::env::var_os("ALLOT_CREDENTIALS"),
        output: output::Format::Table,
    })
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

fn only_job(words: &Words) -> Result<JobId, Failure> {
    let named = words.rest.first().map(String::as_str).unwrap_or_default();
    one(named)
}

/// `condor_transfer_data`: the output of spooled jobs. That of others is at its place already.
async fn transfer_data(ctx: &Context, words: &Words) -> anyhow::Result<ExitCode> {
    if words.rest.is_empty() && !words.has("all") && !words.has("constraint") {
        return Err(Failure::Usage(
            "name jobs, as 12 or 12.3, or give -constraint or -all".to_owned(),
        )
        .into());
    }
    let (chosen, mut batch) = (Chosen::of(words, false)?, Batch::connect(ctx).await?);
    output::line("Fetching data files...")?;
    let is_spooled = |job: &JobView| job.spec.as_ref().is_some_and(|spec| spec.spool.is_some());
    let mut left = chosen::left(&mut batch, &chosen).await?;
    left.retain(|(job, _)| is_spooled(job));
    if let Some(selection) = chosen.selection.clone().filter(|_| left.is_empty())
        && chosen::last_end(&mut batch, selection)
            .await?
            .is_none_or(|job| is_spooled(&job))
    {
        let text = format!(
            "the queue keeps no output of {}: no such job has completed, or it was removed",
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

/// `condor_tail`: the end of what a job wrote.
async fn tail(ctx: &Context, words: &Words) -> anyhow::Result<ExitCode> {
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
    let mut batch = Batch::connect(ctx).await?;
    let follow = request.follow;
    let answer = batch.client.read_job_log(request).await;
    let mut chunks = answer.map_err(|s| batch.refused(&s))?.into_inner();
    let mut kept: Vec<u8> = Vec::new();
    while let Some(chunk) = chunks.message().await.map_err(|s| batch.refused(&s))? {
        if follow {
            output::bytes(&chunk.data)?;
            continue;
        }
        kept.extend_from_slice(&chunk.data);
        let cut = kept.len().saturating_sub(most);
        kept.drain(..cut);
    }
    output::bytes(&kept)?;
    Ok(ExitCode::SUCCESS)
}

/// `condor_ssh_to_job`: a shell, or a command, beside a job.
async fn enter(ctx: &Context, words: &Words) -> anyhow::Result<ExitCode> {
    let request = ShowJobRequest {
        job: only_job(words)?,
    };
    let mut batch = Batch::connect(ctx).await?;
    let answer = batch.client.show_job(request).await;
    let job = answer.map_err(|s| batch.refused(&s))?.into_inner();
    let task = job.task_id.filter(|_| job.state == "running");
    let task = task.ok_or_else(|| {
        Failure::Usage(format!(
            "job {}.{} is {} and has no container to enter",
            job.cluster, job.proc, job.state
        ))
    })?;
    // Who may not read what it writes may not enter it either.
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
    let mut command = std::process::Command::new(std::env::current_exe()?);
    command.arg0("allot");
    command.args(["task", "exec", "--interactive"]);
    if std::io::IsTerminal::is_terminal(&std::io::stdin()) {
        command.arg("--tty");
    }
    command.args([&task, "--"]);
    let rest: &[String] = words.rest.get(1..).unwrap_or_default();
    if rest.is_empty() {
        command.arg("/bin/sh");
    } else {
        command.args(rest);
    }
    if !ctx.master.is_empty() {
        command.env("ALLOT_MASTER", &ctx.master);
    }
    Err(command.exec().into())
}

/// The folder and last part of a program's path, as tables show it.
fn base_name(path: &str) -> &str {
    Path::new(path)
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or(path)
}
