//! A step whose tasks run: forwards signals and input, and collects output and exits.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use allotment_batch::internal::job_options::array::format_indices;
use allotment_batch::internal::job_options::slurm::KILL_WAIT;
use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use futures_util::stream::{self, BoxStream, SelectAll, StreamExt as _};
use nix::sys::signal::Signal;
use prost::Message as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::open_mpi::{self, MpiInterface};
use super::output::StepOutput;
use super::pmi::{PmiAction, PmiServer};
use super::{JobAccess, StepCommand, say};
use crate::args::Options;
use crate::node::ledger::StepPlan;
use crate::node::link::{Frame, Link};
use crate::node::protocol::{Exit, NodeMessage, SignalTarget, TaskLaunch};
use crate::payload::{Environment, Payload};
use crate::step_records::{StepOutcome, TaskUsage};
use crate::{SlurmError, times};

const CHUNK_BYTES: usize = 64 * 1024;
/// Exits within this time share a message.
const REPORT_DELAY: Duration = Duration::from_millis(100);
const TERM: i32 = Signal::SIGTERM as i32;
const KILL: i32 = Signal::SIGKILL as i32;

/// When `srun` stops the remaining tasks.
#[derive(Debug, Clone, Copy)]
pub(super) struct StepLimits {
    kills_on_bad_exit: bool,
    /// After the first exit.
    wait: Option<Duration>,
    time: Option<Duration>,
}

impl StepLimits {
    pub(super) fn read(options: &Options) -> Result<Self, SlurmError> {
        let duration = |seconds: Option<u32>| {
            seconds
                .filter(|n| *n > 0)
                .map(|n| Duration::from_secs(n.into()))
        };
        Ok(Self {
            kills_on_bad_exit: options.get("kill-on-bad-exit").is_some_and(|it| it != "0"),
            wait: duration(options.value("wait", "a number of seconds", |it| it.parse().ok())?),
            time: duration(options.value("time", "MINUTES or HOURS:MM:SS", times::parse_limit)?),
        })
    }
}

enum StepEvent {
    /// From a node, by its number within the step. `None` when it has closed the connection.
    Frame(usize, Option<Frame>),
    Signal(i32),
    /// Empty at the end.
    Input(Vec<u8>),
    /// The task with the terminal has exited.
    TerminalExit(Exit),
}

/// The signals that `srun` passes on to its tasks.
pub(super) fn forwarded_signals() -> std::io::Result<BoxStream<'static, i32>> {
    use Signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
    signal_stream(&[SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2])
}

/// Catches these signals from now on.
pub(crate) fn signal_stream(kinds: &[Signal]) -> std::io::Result<BoxStream<'static, i32>> {
    let streams = kinds.iter().copied().map(|kind| {
        let mut received = signal(SignalKind::from_raw(kind as i32))?;
        Ok(stream::poll_fn(move |cx| received.poll_recv(cx)).map(move |()| kind as i32))
    });
    Ok(stream::select_all(streams.collect::<std::io::Result<Vec<_>>>()?).boxed())
}

/// Where the tasks' input comes from, and the only rank that gets it.
type InputSource = (Box<dyn Read + Send>, Option<u32>);

fn input_source(
    job: &JobAccess,
    command: &StepCommand,
    step: u32,
) -> anyhow::Result<Option<InputSource>> {
    Ok(match command.options.get("input").unwrap_or("all") {
        _ if command.options.has("pty") => None,
        "none" => None,
        "all" => Some((Box::new(std::io::stdin()), None)),
        rank if rank.parse::<u32>().is_ok() => {
            Some((Box::new(std::io::stdin()), rank.parse().ok()))
        }
        pattern => {
            let mut values = job.launch.file_name_values();
            values.step = Some(step);
            let path = values.path(&command.directory, pattern);
            values.task = 1;
            ensure!(
                path == values.path(&command.directory, pattern),
                "--input cannot differ by task"
            );
            let file = std::fs::File::open(&path).with_context(|| format!("cannot read {path}"))?;
            Some((Box::new(file), None))
        }
    })
}

/// Reads one chunk for each credit, on a thread of its own.
fn read_input(
    mut source: Box<dyn Read + Send>,
) -> (mpsc::Sender<()>, BoxStream<'static, StepEvent>) {
    let ((credits, mut granted), (sender, mut chunks)) = (mpsc::channel(1), mpsc::channel(1));
    std::thread::spawn(move || {
        loop {
            let mut chunk = vec![0; CHUNK_BYTES];
            let len = loop {
                match source.read(&mut chunk) {
                    Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                    result => break result.unwrap_or(0),
                }
            };
            chunk.truncate(len);
            if sender.blocking_send(chunk).is_err() || len == 0 || granted.blocking_recv().is_none()
            {
                return;
            }
        }
    });
    (
        credits,
        stream::poll_fn(move |cx| chunks.poll_recv(cx))
            .map(StepEvent::Input)
            .boxed(),
    )
}

struct RunningStep<'a> {
    job: &'a JobAccess,
    plan: &'a StepPlan,
    limits: StepLimits,
    nodes: Vec<mpsc::Sender<Frame>>,
    /// The step's node of each task that has not exited, by rank.
    running: BTreeMap<u32, usize>,
    n_connected: usize,
    output: StepOutput,
    pmi: PmiServer,
    /// The credits for input, and the number of chunks that were sent.
    input: Option<(mpsc::Sender<()>, u64)>,
    /// The pid of the task that has this process's terminal.
    terminal_task: Option<i32>,
    /// The exit with the highest code.
    worst: Exit,
    /// On the job's first node, and on the others.
    usage: [TaskUsage; 2],
    /// The ranks that have failed, by node and exit, and when to report them.
    failures: BTreeMap<(usize, Exit), Vec<u32>>,
    report_at: Option<Instant>,
    /// When to send SIGTERM, or SIGKILL once that is sent.
    stop_at: Option<Instant>,
    is_stopping: bool,
}

pub(super) async fn run(
    job: &JobAccess,
    command: &StepCommand,
    (plan, gpus): (&StepPlan, &[Vec<Vec<u32>>]),
    first_node: &mut Link,
) -> anyhow::Result<StepOutcome> {
    let limits = StepLimits::read(&command.options)?;
    let ranks = plan.nodes.iter().enumerate();
    let mut step = RunningStep {
        job,
        plan,
        limits,
        nodes: Vec::new(),
        running: ranks
            .flat_map(|(n, it)| it.ranks.iter().map(move |rank| (*rank, n)))
            .collect(),
        n_connected: plan.nodes.len(),
        output: StepOutput::open(&job.launch, command, plan)?,
        pmi: PmiServer::new(plan),
        input: None,
        terminal_task: None,
        worst: Exit::Code(0),
        usage: Default::default(),
        failures: BTreeMap::new(),
        report_at: None,
        stop_at: limits.time.map(|limit| Instant::now() + limit),
        is_stopping: false,
    };
    let mut events = step.launch(command, gpus).await?;
    while step.n_connected > 0 || step.terminal_task.is_some() {
        let due = step.stop_at.into_iter().chain(step.report_at).min();
        tokio::select! {
            Some(event) = events.next() => events.extend(step.on_event(event).await?),
            Some(frame) = first_node.receive() => {
                if let NodeMessage::Signal(signal, _) = frame.message {
                    step.signal(signal).await;
                }
            }
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => step.on_time().await,
        }
    }
    step.output.finish_all()?;
    step.report_failures();
    Ok(StepOutcome {
        exit: step.worst,
        usage: Some(step.usage).filter(|_| !command.options.has("pty")),
    })
}

impl RunningStep<'_> {
    async fn launch(
        &mut self,
        command: &StepCommand,
        gpus: &[Vec<Vec<u32>>],
    ) -> anyhow::Result<SelectAll<BoxStream<'static, StepEvent>>> {
        let (job, plan, options) = (self.job, self.plan, &command.options);
        let mut events = SelectAll::new();
        events.push(forwarded_signals()?.map(StepEvent::Signal).boxed());
        let mut variables = command.variables.clone();
        if !options.has("preserve-env") {
            variables.describe_step(&job.launch, plan);
        }
        let source = input_source(job, command, plan.id)?;
        let reads = |rank: &u32| {
            source
                .as_ref()
                .is_some_and(|it| it.1.is_none_or(|only| only == *rank))
        };
        let mut payload = Payload::new(&options.operands, &variables);
        payload.directory.clone_from(&command.directory);
        payload.limits.clone_from(&command.limits);
        let is_here = plan
            .nodes
            .first()
            .is_some_and(|it| it.node == job.launch.node as usize);
        ensure!(
            is_here || !options.has("pty"),
            "--pty starts on this node; for another, add --jobid"
        );
        let has_pmi = open_mpi::interface(options)? != MpiInterface::None && !options.has("pty");
        let links = try_join_all(plan.nodes.iter().map(|part| job.connect(part.node))).await?;
        for ((node_id, part), link) in plan.nodes.iter().enumerate().zip(links) {
            let launch = TaskLaunch {
                step: plan.id,
                node_id,
                ranks: part.ranks.clone(),
                terminal_rank: options.has("pty").then_some(0),
                gpus: part.gpus.clone(),
                gpus_per_task: plan.gpus_per_task,
                task_gpus: gpus[node_id].clone(),
                readers: part.ranks.iter().copied().filter(reads).collect(),
                pmi_size: has_pmi.then(|| plan.n_tasks()),
            };
            let (message, data) = (NodeMessage::Launch(launch), payload.encode_to_vec());
            link.send(Frame { message, data }).await;
            self.nodes.push(link.sender);
            let mut frames = link.receiver;
            let frames = stream::poll_fn(move |cx| frames.poll_recv(cx)).map(Some);
            let frames = frames.chain(stream::iter([None]));
            events.push(
                frames
                    .map(move |frame| StepEvent::Frame(node_id, frame))
                    .boxed(),
            );
        }
        if let Some((source, _)) = source {
            let (credits, chunks) = read_input(source);
            self.input = Some((credits, 0));
            events.push(chunks);
        }
        Ok(events)
    }

    /// Starts the first task as a child of this process, so that it has the terminal.
    fn start_terminal_task(
        &mut self,
        data: &[u8],
    ) -> anyhow::Result<BoxStream<'static, StepEvent>> {
        let payload = Payload::decode(data)?;
        let (arguments, variables) = (
            payload.arguments(),
            Environment::from_wire(&payload.variables),
        );
        let mut child = crate::node::tasks::command(&payload, &variables)
            .spawn()
            .with_context(|| format!("cannot run {arguments:?} in {}", payload.directory))?;
        self.terminal_task = Some(child.id().cast_signed());
        let exit =
            tokio::task::spawn_blocking(move || child.wait().map_or(Exit::Code(1), Exit::from));
        Ok(stream::once(exit)
            .map(|exit| StepEvent::TerminalExit(exit.unwrap_or(Exit::Code(1))))
            .boxed())
    }

    async fn broadcast(&self, message: NodeMessage, data: &[u8]) {
        for node in &self.nodes {
            let (message, data) = (message.clone(), data.to_vec());
            let _finished = node.send(Frame { message, data }).await;
        }
    }

    async fn signal(&mut self, signal: i32) {
        // The job's SIGTERM arrives both directly and from the first node.
        if signal == TERM && std::mem::replace(&mut self.is_stopping, true) {
            return;
        }
        if signal == TERM {
            self.stop_at = Some(Instant::now() + KILL_WAIT);
        }
        if let Some(pid) = self.terminal_task {
            // An interactive shell ignores SIGTERM.
            let signal = if signal == TERM {
                Signal::SIGHUP as i32
            } else {
                signal
            };
            crate::node::children::send(pid, signal);
        }
        self.broadcast(NodeMessage::Signal(signal, SignalTarget::Steps), &[])
            .await;
    }

    async fn stop(&mut self) {
        if !self.is_stopping && !self.running.is_empty() {
            self.report_failures();
            say(&format!(
                "Terminating StepId={}.{}",
                self.job.launch.job_id, self.plan.id
            ));
            self.signal(TERM).await;
        }
    }

    async fn on_time(&mut self) {
        if self.report_at.is_some_and(|at| at <= Instant::now()) {
            self.report_failures();
        } else if self.stop_at.take().is_some() && self.is_stopping {
            self.signal(KILL).await;
        } else {
            self.stop().await;
        }
    }

    async fn on_event(
        &mut self,
        event: StepEvent,
    ) -> anyhow::Result<Option<BoxStream<'static, StepEvent>>> {
        match event {
            // The terminal has sent it to the task too.
            StepEvent::Signal(signal) if self.terminal_task.is_some() && signal != TERM => {}
            StepEvent::Signal(signal) => self.signal(signal).await,
            StepEvent::Input(chunk) => {
                self.input.iter_mut().for_each(|(_, n_sent)| *n_sent += 1);
                self.broadcast(NodeMessage::Input, &chunk).await;
            }
            StepEvent::TerminalExit(exit) => {
                self.terminal_task = None;
                self.on_exit(0, exit).await;
            }
            StepEvent::Frame(node, None) => {
                self.n_connected -= 1;
                let is_lost = |(rank, of): (&u32, &usize)| {
                    *of == node && (*rank > 0 || self.terminal_task.is_none())
                };
                if self.running.iter().any(is_lost) {
                    say(&format!("error: Node failure on {}", self.host(node)));
                    self.note_exit(Exit::Code(1));
                    self.stop().await;
                }
            }
            StepEvent::Frame(
                _,
                Some(Frame {
                    message: NodeMessage::TerminalTask,
                    data,
                }),
            ) => {
                return self.start_terminal_task(&data).map(Some);
            }
            StepEvent::Frame(_, Some(frame)) => self.on_frame(frame).await?,
        }
        Ok(None)
    }

    async fn on_frame(&mut self, Frame { message, data }: Frame) -> anyhow::Result<()> {
        match message {
            NodeMessage::Output { rank, is_error } => self.output.write(rank, is_error, &data)?,
            NodeMessage::Exited(rank, exit) => {
                let node = self.running.get(&rank).map(|it| self.plan.nodes[*it].node);
                let usage = serde_json::from_slice(&data).unwrap_or_default();
                self.usage[usize::from(node != Some(0))].add(usage);
                self.output.finish(rank)?;
                self.on_exit(rank, exit).await;
            }
            NodeMessage::InputTaken(n_taken) => {
                if let Some((credits, _)) = self.input.as_ref().filter(|it| it.1 == n_taken) {
                    let _granted_already = credits.try_send(());
                }
            }
            NodeMessage::Pmi(rank) => {
                match self.pmi.handle(rank, &String::from_utf8_lossy(&data)) {
                    PmiAction::Reply(ranks, line) => {
                        for (rank, node) in
                            ranks.iter().filter_map(|it| self.running.get_key_value(it))
                        {
                            let (message, data) =
                                (NodeMessage::Pmi(*rank), line.clone().into_bytes());
                            let _finished = self.nodes[*node].send(Frame { message, data }).await;
                        }
                    }
                    PmiAction::Abort(reason) => {
                        say(&format!("error: task {rank}: {reason}"));
                        self.note_exit(Exit::Code(1));
                        self.stop().await;
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn note_exit(&mut self, exit: Exit) {
        if exit.shell_code() > self.worst.shell_code() {
            self.worst = exit;
        }
    }

    async fn on_exit(&mut self, rank: u32, exit: Exit) {
        let Some(node) = self.running.remove(&rank) else {
            return;
        };
        self.note_exit(exit);
        let has_failed = exit != Exit::Code(0);
        if has_failed {
            self.failures.entry((node, exit)).or_default().push(rank);
            self.report_at
                .get_or_insert_with(|| Instant::now() + REPORT_DELAY);
        }
        if (has_failed && self.limits.kills_on_bad_exit)
            || self.pmi.strands_others(rank, has_failed)
        {
            self.stop().await;
        } else if let Some(wait) = self.limits.wait.take().filter(|_| !self.is_stopping) {
            self.stop_at = self
                .stop_at
                .into_iter()
                .chain([Instant::now() + wait])
                .min();
        }
    }

    fn host(&self, node: usize) -> &str {
        &self.job.launch.nodes[self.plan.nodes[node].node].name
    }

    fn report_failures(&mut self) {
        self.report_at = None;
        for ((node, exit), mut ranks) in std::mem::take(&mut self.failures) {
            ranks.sort_unstable();
            let tasks = if ranks.len() == 1 { "task" } else { "tasks" };
            say(&format!(
                "error: {}: {tasks} {}: {}",
                self.host(node),
                format_indices(&ranks),
                describe(exit)
            ));
        }
    }
}

/// As `strsignal` does.
fn describe(exit: Exit) -> String {
    let signal = match exit {
        Exit::Code(code) => return format!("Exited with exit code {code}"),
        Exit::Signal(signal) => signal,
    };
    let text = match Signal::try_from(signal) {
        Ok(Signal::SIGHUP) => "Hangup",
        Ok(Signal::SIGINT) => "Interrupt",
        Ok(Signal::SIGILL) => "Illegal instruction",
        Ok(Signal::SIGABRT) => "Aborted",
        Ok(Signal::SIGBUS) => "Bus error",
        Ok(Signal::SIGFPE) => "Floating point exception",
        Ok(Signal::SIGKILL) => "Killed",
        Ok(Signal::SIGUSR1) => "User defined signal 1",
        Ok(Signal::SIGSEGV) => "Segmentation fault",
        Ok(Signal::SIGUSR2) => "User defined signal 2",
        Ok(Signal::SIGTERM) => "Terminated",
        _ => return format!("Signal {signal}"),
    };
    text.to_owned()
}
