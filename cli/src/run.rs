//! `allot run`: runs one task, streams its output and returns its exit code.
//!
//! - `task`: builds the task from the command line; `container`: its container.
//! - `unsent`: what a run without a project has missed.
//! - [`streams`]: streams the task's output; `terminal`: interactive input.
//! - [`allotment_run`]: the framework that places the task.

mod container;
mod streams;
mod task;
mod terminal;
mod unsent;

use std::process::ExitCode;
use std::time::Duration;

use allotment_framework_sdk::api::{Reason, TaskState};
use allotment_framework_sdk::scheduling::{RunTime, Workload as _};
use allotment_framework_sdk::tasks::AgentFilter;
use allotment_framework_sdk::{Capability, Config, Event, Sandboxes, Scheduler, Update, runtime};
use allotment_operator::message::split_detail;
use allotment_projects::task::GRANT_VARIABLE;
use allotment_proto::allot::AttachStart;
use allotment_proto::limits::MaxRunTime;
use allotment_proto::usage::OWNER_LABEL;
use allotment_run::defaults;
use allotment_run::once::{RunStage, SingleTaskScheduler};
use allotment_run::queries::{locate, reasons};
use allotment_types::Fixed;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use crate::amount;
use crate::context::CliContext;
use crate::exit::{self, CliError};
use crate::output::{self, LaunchProgress, status_line as note};
use crate::queue::pending_runs::PendingRun;
use crate::queue::project::{self, SentProject};
use crate::signals::{HUNG_UP, Hangups};
use crate::workload::WorkloadFlags;
use streams::OutputCopier;
use terminal::TerminalAttachment;

/// The exit codes that a shell reports after Ctrl-C and SIGTERM.
const INTERRUPTED: u8 = 128 + 2;
const TERMINATED: u8 = 128 + 15;

/// The delay before the first explanation of a wait. A wait of half a second needs none.
const FIRST_NOTICE_DELAY: Duration = Duration::from_secs(1);
const NOTICE_INTERVAL: Duration = Duration::from_secs(5);
/// The grace period between SIGTERM and SIGKILL after Ctrl-C. A second Ctrl-C ends it.
const KILL_GRACE: Duration = Duration::from_secs(5);
/// Long enough for a master to restart under a running task, and short so that a killed `allot run`
/// does not leave its task behind.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the terminal output that a command writes just before it exits.
const FINAL_OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `allot run`.
///
/// Exits with the command's exit code, or 128 + N when signal N killed it. When `allot run` itself
/// fails it exits with 200 + N, where N is what any other command would have exited with: 201 the
/// task ended without an exit code (never started, lost), 202 wrong usage, 204 the master cannot
/// be reached. Ctrl-C kills the task and exits with 130.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Exit codes:
  N        the command's own exit code
  128 + N  signal N killed the command (130 after Ctrl-C)
  201      the task terminated without an exit code: it never started, or was lost
  202      invalid usage (2 when a flag is unknown or malformed)
  204      the master cannot be reached

The command gets no input unless you pass --interactive, or pass --tty and attach later. Its output is streamed as it is written.

Examples:
  allot run --cpus 0.5 -- /bin/echo hello
  allot run --mem 4g -- python3 train.py
  allot run --image nginx:1.27 -p 8080:80
  allot run -it --image debian -- bash")]
pub(crate) struct RunArgs {
    /// Request this many CPU cores
    #[arg(long, default_value = "1", value_name = "CORES", value_parser = amount::cores, allow_negative_numbers = true)]
    cpus: Fixed,

    /// Request this much memory, in MiB or with a unit: 512m, 16g
    #[arg(long, default_value = "128", value_name = "SIZE", value_parser = amount::mib, allow_negative_numbers = true)]
    mem: Fixed,

    #[command(flatten)]
    workload: WorkloadFlags,

    #[command(flatten)]
    foreground: crate::conventions::ForegroundArgs,

    /// Allocate a terminal, which `allot task attach` can connect to
    #[arg(long, short)]
    tty: bool,

    /// Connect your input to the task's terminal; use as `-it`
    #[arg(long, short, requires = "tty")]
    interactive: bool,

    /// Run the command as this user [default: you, or the image's user with --image]
    #[arg(long, short, value_name = "USER[:GROUP]")]
    user: Option<String>,

    /// Access the agent's host as this account [default: you, or --user without --image]
    #[arg(long, value_name = "ACCOUNT")]
    host_user: Option<String>,

    /// Accepted for Docker compatibility; containers are always removed
    #[arg(long, hide = true)]
    rm: bool,

    /// Set the task's name [default: the command]
    #[arg(long)]
    name: Option<String>,

    /// Command and its arguments, after `--`
    #[arg(last = true, required_unless_present = "image", value_name = "CMD")]
    command: Vec<String>,

    #[command(flatten)]
    container: container::ContainerFlags,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: RunArgs) -> anyhow::Result<ExitCode> {
    Ok(exit::of_command(try_run(ctx, args).await))
}

async fn try_run(ctx: &CliContext, args: RunArgs) -> anyhow::Result<u8> {
    (args.foreground).check("use `allot job run` or `allot app run`")?;
    let (role, interactive) = (args.workload.role.clone(), args.interactive);
    let (host_user, has_image) = (args.host_user.clone(), args.container.image.is_some());
    let run_time = (args.workload.run_time()).map_or(RunTime::Unknown, RunTime::AtMost);
    let filter = AgentFilter::new(&args.workload.constraint)?;
    let volumes = args.container.named_volumes();
    if !volumes.is_empty() && args.workload.constraint.is_empty() {
        crate::inventory::note_volumes_of_apps(ctx, &volumes).await;
    }
    let time_limit = args.workload.time;
    let (image, workdir) = (
        args.container.image.as_deref(),
        args.container.workdir.as_deref(),
    );
    let request = args.workload.project(&args.command, image, workdir)?;
    let (project_flags, image) = (args.workload.project.clone(), image.map(str::to_owned));
    let words = request.is_some().then(|| args.command.clone());
    let (mut task, ports) = task::read(args)?;
    let mut project = project::send(ctx, request).await?;
    if !interactive {
        project::note_unread_input();
    }
    task.env
        .extend(project_flags.python_variable(project.as_ref(), image.as_deref())?);
    project.iter().for_each(|it| it.note_variables(&task.env));
    if let Some(SentProject { grant, .. }) = &mut project {
        grant.has_results = true;
        task.env.insert(GRANT_VARIABLE.to_owned(), grant.encode());
    }
    let (own_role, account, user) = allotment_run::internal::role_account_and_user(ctx).await;
    (task.labels).extend(user.map(|it| (OWNER_LABEL.to_owned(), it)));
    let role = role.unwrap_or(own_role);
    // With an image, `--user` names a user of the image, which the host need not have.
    let host_user = host_user.or_else(|| has_image.then(|| account.clone()));
    let config = Config {
        user: account,
        roles: vec![role.clone()],
        capabilities: [Capability::Gpus].into(),
        failover_timeout: FAILOVER_TIMEOUT,
        masters: ctx.masters.clone(),
        ..Config::new(&ctx.master, format!("run {}", task.name))
    };
    let mut signals = RunSignals::listen()?;
    let scheduler =
        Scheduler::connect(config).map_err(|error| CliError::Usage(error.to_string()))?;
    let mut job = RunSession {
        ctx,
        scheduler,
        once: SingleTaskScheduler::new((task, host_user), ports, run_time, role)
            .with_limits(filter, time_limit),
        typing: TerminalAttachment::new(interactive),
        progress: LaunchProgress::default(),
        streams: None,
        signalled: None,
        n_signals: 0,
        n_failed_masters: 0,
        last_notice: String::new(),
        project: project.as_ref(),
        pending: None,
    };
    let ended = tokio::select! {
        ended = job.run_until_ended(&mut signals) => ended,
        never = project::keep_stored(ctx, project.as_ref()) => match never {},
    };
    let code = match ended {
        Ok(()) => job.finish(&mut signals).await,
        Err(error) => Err(error),
    };
    if let (None, Some(words), RunStage::Ended { update, .. }) = (&project, words, job.once.stage())
    {
        unsent::notes(&words, update)
            .iter()
            .for_each(|it| output::note(it));
    }
    if job.pending.is_some() {
        output::note("when the command has stopped, `allot project fetch` brings back its files");
    }
    // Whatever the outcome, remove everything of this run from the cluster.
    if job.scheduler.framework().is_some() {
        let teardown = tokio::time::timeout(TEARDOWN_TIMEOUT, job.scheduler.teardown());
        if teardown.await.is_err() {
            output::print_error(&format!(
                "the master did not confirm the teardown of this framework; it will remove the \
                 framework and its task within {} s",
                FAILOVER_TIMEOUT.as_secs()
            ));
        }
    }
    code
}

struct RunSignals {
    interrupt: Signal,
    terminate: Signal,
    hangups: Hangups,
}

impl RunSignals {
    fn listen() -> anyhow::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangups: Hangups::listen()?,
        })
    }

    /// Waits for the next signal and returns its exit code.
    async fn next(&mut self) -> u8 {
        tokio::select! {
            _ = self.interrupt.recv() => INTERRUPTED,
            _ = self.terminate.recv() => TERMINATED,
            () = self.hangups.next() => HUNG_UP,
        }
    }
}

struct RunSession<'a> {
    ctx: &'a CliContext,
    scheduler: Scheduler,
    once: SingleTaskScheduler,
    typing: TerminalAttachment,
    progress: LaunchProgress,
    streams: Option<OutputCopier>,
    /// The exit code for the last signal that was received.
    signalled: Option<u8>,
    n_signals: u32,
    /// The number of masters at which the subscription failed.
    n_failed_masters: usize,
    /// The last notice, so that it is not printed twice.
    last_notice: String,
    project: Option<&'a SentProject>,
    pending: Option<PendingRun>,
}

impl RunSession<'_> {
    /// Runs until the task has ended, or was cancelled before it started.
    async fn run_until_ended(&mut self, signals: &mut RunSignals) -> anyhow::Result<()> {
        let mut notice = Instant::now() + FIRST_NOTICE_DELAY;
        let mut events = Vec::new();
        loop {
            match self.once.stage() {
                RunStage::Ended { .. } => return Ok(()),
                RunStage::Waiting if self.signalled.is_some() => return Ok(()),
                // Neither the graceful nor the forced kill worked. The teardown reaches the agent
                // when it reconnects.
                _ if self.n_signals > 2 => return Ok(()),
                RunStage::Running { agent_url } if self.typing.shows_output() => {
                    if let Some(framework) = self.scheduler.framework() {
                        let start = AttachStart {
                            framework_id: framework.to_string(),
                            task_id: self.once.task().id.to_string(),
                            ..Default::default()
                        };
                        let moved = match self.typing.is_retrying() {
                            true => locate(self.ctx, self.once.agent()).await,
                            false => None,
                        };
                        self.typing
                            .attach(moved.as_ref().unwrap_or(agent_url), start);
                    }
                }
                RunStage::Running { agent_url } if self.streams.is_none() => {
                    let agent_url = agent_url.clone();
                    self.start_streams(agent_url);
                }
                RunStage::Waiting | RunStage::Launched { .. } | RunStage::Running { .. } => {}
            }
            let waiting = *self.once.stage() == RunStage::Waiting;
            let deadline = self.once.scheduler().next_deadline();
            let pause = deadline.map(|at| at.since(runtime::now()));
            tokio::select! {
                n = self.scheduler.next_batch(&mut events) => {
                    if n == 0 {
                        anyhow::bail!("the master closed the subscription");
                    }
                    for event in events.drain(..) {
                        self.on_event(event).await?;
                    }
                    self.send_calls().await?;
                }
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {
                    self.send_calls().await?;
                }
                code = signals.next() => self.on_signal(code).await?,
                left = self.typing.wait_detached() => match left {
                    Ok(None) => {}
                    Ok(Some(code)) => self.on_signal(code).await?,
                    Err(error) => return self.abort_on_output_error(error).await,
                },
                () = tokio::time::sleep_until(notice), if waiting => {
                    self.explain().await;
                    notice = Instant::now() + NOTICE_INTERVAL;
                }
                // After a hangup the output has no reader, but the files can still come back.
                error = failed(self.streams.as_mut()), if self.signalled != Some(HUNG_UP) => {
                    self.streams = None;
                    return self.abort_on_output_error(error).await;
                }
            }
        }
    }

    /// Kills the task after its output could not be delivered, since there is no reason to
    /// continue.
    async fn abort_on_output_error(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        self.once.kill(Duration::ZERO);
        self.send_calls().await?;
        Err(error)
    }

    async fn on_event(&mut self, event: Event) -> anyhow::Result<()> {
        match &event {
            Event::Disconnected { reason } if self.scheduler.framework().is_none() => {
                // The scheduler's error covers only one master. This call reports on all of them,
                // as other commands do.
                self.ctx.operator().await?;
                self.n_failed_masters += 1;
                if self.n_failed_masters < self.ctx.masters.len() {
                    // The scheduler tries the next master.
                    return Ok(());
                }
                let advice = "or select another with --master or ALLOT_MASTER";
                return Err(CliError::Unreachable(format!("{reason}, {advice}")).into());
            }
            Event::Disconnected { reason } => {
                // A framework waits for new credentials, but a command gets none.
                if self.scheduler.is_denied() {
                    defaults::check_admitted(self.ctx).await?;
                }
                note(&format!("{reason}; retrying"));
            }
            Event::Error(message) => anyhow::bail!("the master aborted this run: {message}"),
            Event::Rejected { call, message } if call == "ACCEPT" => {
                anyhow::bail!("the master rejected the launch: {message}");
            }
            Event::Update(update) if update.state == TaskState::TaskUnreachable => {
                note("the task's agent is unreachable; waiting for it to reconnect");
            }
            Event::Update(update) if update.state == TaskState::TaskStarting => {
                // For example, its image is being pulled.
                if let Some(message) = &update.message {
                    self.progress.show(message);
                }
            }
            Event::Update(_) => self.progress.finish(),
            Event::Subscribed { .. } | Event::Offers(_) => {
                self.once.receive_plan(self.scheduler.plan());
                self.once
                    .check_run_time()
                    .map_err(|error| CliError::Usage(error.to_string()))?;
            }
            Event::Rescinded(_)
            | Event::InverseOffers(_)
            | Event::InverseRescinded(_)
            | Event::AgentLost(_)
            | Event::Executor { .. }
            | Event::Rejected { .. } => {}
        }
        self.once.receive(runtime::now(), event);
        for address in self.once.port_messages() {
            note(&address);
        }
        Ok(())
    }

    async fn send_calls(&mut self) -> anyhow::Result<()> {
        let calls = self.once.finish_turn(runtime::now());
        if let (Some(project), Some(agent), Some(framework)) =
            (self.project, self.once.agent(), self.scheduler.framework())
            && self.pending.as_ref().is_none_or(|it| it.agent != *agent)
        {
            self.pending.take().into_iter().for_each(PendingRun::forget);
            let ids = (
                agent.clone(),
                framework.clone(),
                self.once.task().id.clone(),
            );
            self.pending = Some(PendingRun::remember(ids, project));
        }
        for call in calls {
            let (call, extras) = call.into_parts();
            self.scheduler.handle().call_with(call, extras).await?;
        }
        Ok(())
    }

    async fn on_signal(&mut self, code: u8) -> anyhow::Result<()> {
        // A closed terminal and its shell each send one.
        if code == HUNG_UP && self.signalled.is_some() {
            return Ok(());
        }
        if code == HUNG_UP {
            output::note("SIGHUP stops the command; `nohup` or `allot job run` would let it go on");
        }
        let grace = match self.signalled {
            None => KILL_GRACE,
            Some(_) => Duration::ZERO,
        };
        if (self.signalled, code) == (None, INTERRUPTED) && self.pending.is_some() {
            output::note(
                "the command gets SIGTERM instead of SIGINT; to save its work, it must handle that signal",
            );
        }
        self.signalled = Some(code);
        self.n_signals += 1;
        self.once.kill(grace);
        self.send_calls().await
    }

    fn start_streams(&mut self, agent_url: String) {
        if let Some(framework) = self.scheduler.framework() {
            let task = self.once.task().id.clone();
            let sandboxes = Sandboxes::new(&self.ctx.masters).ok();
            let lookup = sandboxes.zip(self.once.agent().cloned());
            self.streams = Some(OutputCopier::start(
                agent_url,
                lookup,
                framework.clone(),
                task,
            ));
        }
    }

    /// Prints what the task is waiting for, once for each reason.
    async fn explain(&mut self) {
        let text = match reasons(self.ctx, &self.scheduler, &self.once).await {
            Ok(text) => text,
            // Not fatal: the task keeps waiting, only without an explanation.
            Err(error) => format!("waiting for an offer; cannot determine why: {error:#}"),
        };
        if text != self.last_notice {
            note(&text);
            self.last_notice = text;
        }
    }

    /// Copies the remaining output and the results, and returns the exit code.
    async fn finish(&mut self, signals: &mut RunSignals) -> anyhow::Result<u8> {
        let RunStage::Ended { agent_url, update } = self.once.stage() else {
            return Ok(self.signalled.unwrap_or(INTERRUPTED));
        };
        let (agent_url, update) = (agent_url.clone(), update.clone());
        self.typing.finish(FINAL_OUTPUT_TIMEOUT).await?;
        let summary = update.sandbox.as_ref();
        let silent = summary.is_some_and(|s| s.stdout_bytes == 0 && s.stderr_bytes == 0);
        let ran = update.exit.is_some() || summary.is_some();
        if let Some(agent_url) = agent_url
            && self.streams.is_none()
            && !self.typing.shows_output()
            && ran
            && !silent
        {
            self.start_streams(agent_url);
        }
        let copied = match self.streams.take().filter(|_| !silent) {
            Some(streams) => streams.finish(summary).await,
            None => Ok(()),
        };
        if let Some(run) = self.pending.take() {
            tokio::select! {
                fetched = crate::queue::results::of_run(self.ctx, run, &update) => fetched?,
                code = signals.next() => return Ok(code),
            }
        }
        copied?;
        // If this is lost, the teardown ends the task's updates too.
        let acknowledgement = Vec::from_iter(update.acknowledgement());
        let _unsent = self.scheduler.call_all(acknowledgement).await;
        exit_code(&update, self.signalled, self.once.binding_max_run_time())
    }
}

/// Waits until copying the output fails. Never returns if nothing is being copied.
async fn failed(streams: Option<&mut OutputCopier>) -> anyhow::Error {
    match streams {
        Some(streams) => streams.failed().await,
        None => std::future::pending().await,
    }
}

/// The exit code of this process for a task that has ended.
fn exit_code(
    update: &Update,
    signalled: Option<u8>,
    role_limit: Option<MaxRunTime>,
) -> anyhow::Result<u8> {
    let exit = update.exit.as_ref();
    let code = exit.and_then(|exit| exit.code);
    let signal = exit.and_then(|exit| exit.signal);
    if let Some(signalled) = signalled {
        return Ok(signalled);
    }
    let state = update.state.as_str_name();
    let timeout = match role_limit {
        Some(limit) => format!("the command was killed at {limit}; see `allot role max-time show`"),
        None => "the command was killed at its time limit; raise --time".to_owned(),
    };
    let message = match update.reason {
        Some(Reason::MaxCompletionTimeReached) => timeout.as_str(),
        _ => update.message.as_deref().unwrap_or(state),
    };
    if update.state == TaskState::TaskKilled && update.reason.is_none() {
        output::note(
            "the task was stopped by `allot task kill` or a drain of its agent; after a drain, `allot job run` would go on elsewhere",
        );
    }
    match (code, signal) {
        (Some(code), _) => {
            // The exit code needs no message, unless the agent adds a remark such as a full disk.
            if split_detail(message).is_some()
                || update.reason == Some(Reason::MaxCompletionTimeReached)
            {
                output::print_error(message);
            }
            Ok(u8::try_from(code).unwrap_or(1))
        }
        (None, Some(signal)) => {
            output::print_error(message);
            Ok(u8::try_from(signal).map_or(255, |signal| signal.saturating_add(128)))
        }
        (None, None) => anyhow::bail!("the task did not complete: {message} ({state})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use allotment_framework_sdk::api::Source;
    use allotment_proto::allot::TaskExit;

    fn ended(state: TaskState, code: Option<i32>, signal: Option<i32>) -> Update {
        Update {
            task: "t".parse().unwrap(),
            agent: None,
            state,
            message: None,
            reason: None,
            source: Source::Agent,
            exit: (code.is_some() || signal.is_some()).then(|| TaskExit {
                code,
                signal,
                ..TaskExit::default()
            }),
            sandbox: None,
            healthy: None,
            timestamp: 0.0,
            uuid: None,
        }
    }

    #[test]
    fn the_exit_code_is_the_commands_or_an_error_if_it_has_none() {
        let code = |update| exit_code(&update, None, None).ok();
        assert_eq!(code(ended(TaskState::TaskFinished, Some(0), None)), Some(0));
        assert_eq!(code(ended(TaskState::TaskFailed, Some(3), None)), Some(3));
        assert_eq!(code(ended(TaskState::TaskFailed, None, Some(9))), Some(137));
        assert_eq!(code(ended(TaskState::TaskGone, None, None)), None);
        let killed = ended(TaskState::TaskKilled, None, Some(15));
        assert_eq!(exit_code(&killed, Some(INTERRUPTED), None).ok(), Some(130));
    }
}
