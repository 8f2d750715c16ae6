//! Runs the tasks of one step on this node, and connects their streams to its `srun`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::Signal;
use prost::Message as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf, pipe};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::timeout;

use super::children::{self, TaskEnd, has_variable};
use super::link::{Frame, Link};
use super::protocol::{Exit, NodeMessage, TaskLaunch};
use super::script::exec_failure;
use super::supervisor::Node;
use crate::payload::{Environment, Payload, replace_umask};
use crate::step_records::TaskUsage;

/// Marks the processes of a step, so that its daemons can be found.
const STEP_VARIABLE: &str = "ALLOT_STEP";
const CHUNK_BYTES: usize = 64 * 1024;
/// How many chunks of input a task may lag behind the fastest one.
const INPUT_LAG_MAX: usize = 512;
const PMI_LINE_MAX: u64 = 8192;
/// How long an exit waits for the task's last output, which its children may keep open.
const OUTPUT_WAIT: Duration = Duration::from_millis(50);
/// The time between SIGTERM and SIGKILL for the tasks of an `srun` that was lost.
const ORPHAN_GRACE: Duration = Duration::from_secs(2);

/// The inputs of the running tasks, by rank.
#[derive(Default)]
struct TaskInputs {
    stdin: BTreeMap<u32, mpsc::Sender<Rc<[u8]>>>,
    pmi: BTreeMap<u32, OwnedWriteHalf>,
}

/// A step on this node.
struct RunningStep<'a> {
    node: &'a Node,
    launch: &'a TaskLaunch,
    srun: mpsc::Sender<Frame>,
    pids: RefCell<BTreeSet<i32>>,
}

/// The command of a task. Like Slurm, it looks for the program in the working directory last.
pub(crate) fn command(payload: &Payload, variables: &Environment) -> Command {
    let (arguments, directory) = (payload.arguments(), &payload.directory);
    let name = arguments.first().cloned().unwrap_or_default();
    let search = variables.get("PATH").unwrap_or_default();
    let local = Path::new(directory).join(&name);
    let is_bare = !name.as_encoded_bytes().contains(&b'/');
    let is_local =
        is_bare && local.is_file() && crate::path::find_all(&name, search).next().is_none();
    let mut command =
        crate::ulimits::command(if is_local { local.into() } else { name }, &payload.limits);
    command
        .args(arguments.iter().skip(1))
        .env_clear()
        .envs(&variables.0)
        .current_dir(directory);
    command
}

pub(super) async fn run(node: &Node, launch: &TaskLaunch, data: &[u8], link: &mut Link) {
    let Ok(payload) = Payload::decode(data) else {
        return;
    };
    let step = RunningStep {
        node,
        launch,
        srun: link.sender.clone(),
        pids: RefCell::default(),
    };
    let mut variables = Environment::from_wire(&payload.variables);
    variables.restore_job(&node.launch);
    node.describe(&mut variables);
    variables.set(STEP_VARIABLE, launch.step);
    let (mut inputs, mut tasks) = (TaskInputs::default(), Vec::new());
    for (local_id, rank) in launch.ranks.iter().enumerate() {
        let mut variables = variables.clone();
        variables.describe_task(launch.node_id, &launch.ranks, local_id);
        if let Some(own) = launch
            .task_gpus
            .get(local_id)
            .or_else(|| Some(&launch.gpus).filter(|it| !it.is_empty()))
        {
            variables.select_gpus(own, &launch.gpus);
        }
        if launch.terminal_rank == Some(*rank) {
            let mut own = payload.clone();
            own.variables = variables.to_wire();
            let (message, data) = (NodeMessage::TerminalTask, own.encode_to_vec());
            link.send(Frame { message, data }).await;
            continue;
        }
        let started = step.start(*rank, &payload, variables, &mut inputs);
        tasks.push(step.finish(*rank, &payload, started));
    }
    let tasks = join_all(tasks);
    tokio::pin!(tasks);
    let outputs = tokio::select! {
        outputs = &mut tasks => outputs,
        () = step.serve(link, inputs) => {
            step.signal(Signal::SIGTERM as i32);
            let ended = timeout(ORPHAN_GRACE, &mut tasks).await;
            step.signal(Signal::SIGKILL as i32);
            match ended {
                Ok(outputs) => outputs,
                Err(_) => tasks.await,
            }
        }
    };
    step.signal(Signal::SIGKILL as i32);
    // A daemon that has cleared its variables may still hold a pipe.
    for mut output in outputs.into_iter().flatten() {
        while timeout(ORPHAN_GRACE, &mut output).await.is_err() && step.srun.capacity() == 0 {}
        output.abort();
    }
}

type StartedTask = (i32, TaskEnd, JoinHandle<()>);

impl RunningStep<'_> {
    fn start(
        &self,
        rank: u32,
        payload: &Payload,
        mut variables: Environment,
        inputs: &mut TaskInputs,
    ) -> std::io::Result<StartedTask> {
        let launch = self.launch;
        let pmi = launch
            .pmi_size
            .map(|_| std::os::unix::net::UnixStream::pair())
            .transpose()?;
        if let Some(((_, theirs), size)) = pmi.as_ref().zip(launch.pmi_size) {
            // This process has one thread, so only this task inherits it.
            fcntl(theirs, FcntlArg::F_SETFD(FdFlag::empty()))?;
            variables.set("PMI_FD", theirs.as_raw_fd());
            variables.set("PMI_RANK", rank);
            variables.set("PMI_SIZE", size);
        }
        let mut command = command(payload, &variables);
        let reads = launch.readers.contains(&rank);
        command.stdin(if reads { Stdio::piped() } else { Stdio::null() });
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let own_umask = replace_umask(variables.umask());
        let spawned = self.node.children.spawn(&mut command);
        replace_umask(own_umask);
        let (mut child, exit) = spawned?;
        let pid = child.id().cast_signed();
        self.pids.borrow_mut().insert(pid);
        self.node.task_pids.borrow_mut().insert(pid);
        if let Some(stdin) = child.stdin.take() {
            let (sender, chunks) = mpsc::channel(INPUT_LAG_MAX);
            inputs.stdin.insert(rank, sender);
            spawn_local(feed(
                pipe::Sender::from_owned_fd(stdin.into())?,
                chunks,
                self.srun.downgrade(),
            ));
        }
        if let Some((ours, _)) = pmi {
            ours.set_nonblocking(true)?;
            let (reader, writer) = UnixStream::from_std(ours)?.into_split();
            inputs.pmi.insert(rank, writer);
            spawn_local(relay_pmi(reader, rank, self.srun.downgrade()));
        }
        let copy = |pipe: Option<OwnedFd>, is_error| copy(pipe, rank, is_error, self.srun.clone());
        let both = join(
            copy(child.stdout.map(Into::into), false),
            copy(child.stderr.map(Into::into), true),
        );
        Ok((pid, exit, spawn_local(async { both.await.0 })))
    }

    /// Reports a task's exit, and returns the copying of its output if that goes on.
    async fn finish(
        &self,
        rank: u32,
        payload: &Payload,
        started: std::io::Result<StartedTask>,
    ) -> Option<JoinHandle<()>> {
        let mut data = Vec::new();
        let (exit, output) = match started {
            Ok((pid, exit, mut output)) => {
                let (exit, usage) =
                    (exit.await).unwrap_or_else(|_| (Exit::Code(1), TaskUsage::default()));
                data = serde_json::to_vec(&usage).unwrap_or_default();
                self.pids.borrow_mut().remove(&pid);
                self.node.task_pids.borrow_mut().remove(&pid);
                (
                    exit,
                    timeout(OUTPUT_WAIT, &mut output)
                        .await
                        .is_err()
                        .then_some(output),
                )
            }
            Err(error) => {
                let subject = match Path::new(&payload.directory).join(".").exists() {
                    true => payload
                        .arguments()
                        .first()
                        .map(|it| it.display().to_string()),
                    false => Some(format!(
                        "cannot enter {} on {}",
                        payload.directory,
                        self.node.name()
                    )),
                };
                let (line, exit) = exec_failure(&subject.unwrap_or_default(), &error);
                self.report_error(rank, line).await;
                (exit, None)
            }
        };
        let message = NodeMessage::Exited(rank, exit);
        let _lost = self.srun.send(Frame { message, data }).await;
        output
    }

    async fn report_error(&self, rank: u32, line: String) {
        let message = NodeMessage::Output {
            rank,
            is_error: true,
        };
        let _lost = self
            .srun
            .send(Frame {
                message,
                data: line.into(),
            })
            .await;
    }

    /// Signals the tasks, their descendants and the orphans that they have left.
    fn signal(&self, signal: i32) {
        let mark = format!("{STEP_VARIABLE}={}", self.launch.step);
        children::signal_trees(
            |pid| self.pids.borrow().contains(&pid) || has_variable(pid, &mark),
            signal,
        );
    }

    /// Handles the messages of `srun` until it disconnects.
    async fn serve(&self, link: &mut Link, mut inputs: TaskInputs) {
        while let Some(Frame { message, data }) = link.receive().await {
            match message {
                NodeMessage::Signal(signal, _) => self.signal(signal),
                NodeMessage::Input if data.is_empty() => inputs.stdin.clear(),
                NodeMessage::Input => {
                    let chunk: Rc<[u8]> = data.into();
                    for (rank, task) in std::mem::take(&mut inputs.stdin) {
                        match task.try_send(chunk.clone()) {
                            Ok(()) => drop(inputs.stdin.insert(rank, task)),
                            Err(mpsc::error::TrySendError::Closed(_)) => {}
                            Err(mpsc::error::TrySendError::Full(_)) => {
                                let line = format!(
                                    "srun: warning: task {rank} does not read its input and gets no \
                                     more; choose the task that does with --input\n"
                                );
                                self.report_error(rank, line).await;
                            }
                        }
                    }
                }
                NodeMessage::Pmi(rank) => {
                    if let Some(task) = inputs.pmi.get_mut(&rank) {
                        let _exited = task.write_all(&data).await;
                    }
                }
                _ => {}
            }
        }
    }
}

async fn copy(pipe: Option<OwnedFd>, rank: u32, is_error: bool, srun: mpsc::Sender<Frame>) {
    let Some(Ok(mut pipe)) = pipe.map(pipe::Receiver::from_owned_fd) else {
        return;
    };
    while pipe.readable().await.is_ok() {
        let mut data = Vec::with_capacity(CHUNK_BYTES);
        if !pipe.read_buf(&mut data).await.is_ok_and(|len| len > 0) {
            return;
        }
        let message = NodeMessage::Output { rank, is_error };
        let _lost = srun.send(Frame { message, data }).await;
    }
}

async fn feed(
    mut stdin: pipe::Sender,
    mut chunks: mpsc::Receiver<Rc<[u8]>>,
    srun: mpsc::WeakSender<Frame>,
) -> Option<()> {
    for n_taken in 1.. {
        stdin.write_all(&chunks.recv().await?).await.ok()?;
        srun.upgrade()?
            .send(NodeMessage::InputTaken(n_taken).into())
            .await
            .ok()?;
    }
    Some(())
}

async fn relay_pmi(task: OwnedReadHalf, rank: u32, srun: mpsc::WeakSender<Frame>) -> Option<()> {
    let mut task = BufReader::new(task);
    loop {
        let mut data = Vec::new();
        let read = (&mut task)
            .take(PMI_LINE_MAX)
            .read_until(b'\n', &mut data)
            .await;
        read.ok().filter(|len| *len > 0)?;
        let message = NodeMessage::Pmi(rank);
        srun.upgrade()?.send(Frame { message, data }).await.ok()?;
    }
}
