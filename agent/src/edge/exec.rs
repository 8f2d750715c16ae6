//! The Containers service: runs commands in tasks' containers, connected to the caller by pipes or
//! a terminal.
//!
//! Output is read only as fast as the caller consumes it: a slow caller slows the command, and a
//! disconnected caller ends it.

use std::time::Duration;

use allotment_client::guard::{AccessPermit, AuthContext};
use allotment_proto::allot::containers_server::Containers;
use allotment_proto::allot::exec_input::Input;
use allotment_proto::allot::exec_output::Output;
use allotment_proto::allot::{
    ExecExited, ExecInput, ExecOutput, ExecStart, ExecStarted, SandboxChunk, WindowSize as WireSize,
};
use allotment_security::{Right, accounts};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::attach::{Attached, Since};
use super::files::{Files, ids};
use super::guard::{door, may_run_as};
use super::nested::NestedService;
use super::query::{Beside, Query};
use crate::containerizer::supervisor::exec::{
    Heard, Session, SessionInput, SessionOutput, Sessions, Source, Stdio, WindowSize,
    code_or_signal,
};
use crate::core::{Command, Launch, NoEntry};

/// How many chunks may be queued for a slow reader, which then blocks only its own command.
const CHUNKS_WAITING: usize = 4;
/// How many heartbeats may be missed.
const MISSED_MAX: u32 = 4;
/// The shortest and longest heartbeat interval that a caller may choose, in seconds.
const HEARTBEAT: (f64, f64) = (0.1, 3600.0);

/// Runs programs in the containers of one agent.
#[derive(Debug, Clone)]
pub(super) struct ExecService {
    pub(super) sessions: Sessions,
    pub(super) files: Files,
    pub(super) nested: NestedService,
}

/// The output of a session: messages, possibly followed by an error.
type Chunks = mpsc::Sender<Result<ExecOutput, Status>>;

impl ExecService {
    /// Plans the launch of a command in a task's container.
    pub(super) async fn entrance(
        &self,
        beside: Beside,
        command: Command,
    ) -> Result<Launch, Status> {
        let stopping = || Status::unavailable("the agent is stopping");
        let (reply, answer) = oneshot::channel();
        let query = Query::Enter {
            beside,
            command,
            reply,
        };
        let sent = self.files.queries.send(query).await;
        sent.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())?.map_err(refused)
    }

    /// Starts a session; returns once its program runs.
    pub(super) async fn start(&self, launch: Launch, stdio: Stdio) -> Result<Session, Status> {
        let entered = self.sessions.enter(launch, stdio).await;
        let mut session =
            entered.map_err(|error| Status::failed_precondition(error.to_string()))?;
        started(&mut session.output).await?;
        Ok(session)
    }
}

async fn started(output: &mut SessionOutput) -> Result<(), Status> {
    match output.started().await {
        Ok(()) => Ok(()),
        Err(Heard::Refused(why)) => Err(Status::failed_precondition(why)),
        Err(_) => Err(lost()),
    }
}

pub(super) fn refused(error: NoEntry) -> Status {
    match error {
        NoEntry::Unknown { .. } => Status::not_found(error.to_string()),
        NoEntry::Unavailable => Status::unavailable(error.to_string()),
        NoEntry::OtherUser { .. } => Status::permission_denied(error.to_string()),
        NoEntry::NotRunning { .. }
        | NoEntry::NoTerminal { .. }
        | NoEntry::NoExecutor { .. }
        | NoEntry::Crowded { .. }
        | NoEntry::StillRuns { .. }
        | NoEntry::NotLaunched { .. }
        | NoEntry::Unplannable { .. } => Status::failed_precondition(error.to_string()),
    }
}

pub(super) fn lost() -> Status {
    Status::unavailable(
        "the agent lost track of the command, which was killed; the task is still running, and \
         you can run the command again",
    )
}

#[tonic::async_trait]
impl Containers for ExecService {
    type ExecStream = ReceiverStream<Result<ExecOutput, Status>>;

    async fn exec(
        &self,
        request: Request<Streaming<ExecInput>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let door = door(&request)?;
        let mut inputs = request.into_inner();
        let first = inputs.message().await?.and_then(|message| message.input);
        let Some(Input::Start(start)) = first else {
            return Err(Status::invalid_argument(
                "the first message must specify what to start: set `start`",
            ));
        };
        let (framework, task) = ids(&start.framework_id, &start.task_id)?;
        let pass = door
            .may(Right::Run, framework.as_str(), task.as_str())
            .await?;
        let stdio = stdio(&start)?;
        let patience = patience(start.heartbeat_seconds)?;
        let beside = Beside::Task(framework, task);
        let launch = self.entrance(beside, command(start)?).await?;
        may_enter(&door, &launch).await?;
        let session = self.start(launch, stdio).await?;
        let (chunks, stream) = mpsc::channel(CHUNKS_WAITING);
        let served = serve(session, inputs, patience, chunks.clone());
        tokio::spawn(until(pass, chunks, served));
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type AttachStream = ReceiverStream<Result<ExecOutput, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<ExecInput>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let door = door(&request)?;
        let mut inputs = request.into_inner();
        let first = inputs.message().await?.and_then(|message| message.input);
        let Some(Input::Attach(start)) = first else {
            return Err(Status::invalid_argument(
                "the first message must specify what to attach to: set `attach`",
            ));
        };
        let (framework, task) = ids(&start.framework_id, &start.task_id)?;
        let pass = door
            .may(Right::Run, framework.as_str(), task.as_str())
            .await?;
        let patience = patience(start.heartbeat_seconds)?;
        let size = start.terminal.as_ref().map(window).transpose()?;
        let since = if start.from_start() {
            Since::Start
        } else {
            Since::Now
        };
        // Typing at a task's terminal is equivalent to running a command in it.
        let shell = ExecStart {
            argv: vec!["sh".to_owned()],
            ..ExecStart::default()
        };
        let beside = Beside::Task(framework.clone(), task.clone());
        may_enter(&door, &self.entrance(beside, command(shell)?).await?).await?;
        let beside = Beside::Task(framework, task);
        let attached = self.attach_to(beside, since).await?;
        if let Some(size) = size {
            attached.input.resize(size);
        }
        let (chunks, stream) = mpsc::channel(CHUNKS_WAITING);
        let served = serve_attached(attached, inputs, patience, chunks.clone());
        tokio::spawn(until(pass, chunks, served));
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// A command in a task has the task's access to the host, so the caller must be allowed its user.
async fn may_enter(door: &AuthContext, launch: &Launch) -> Result<(), Status> {
    let user = launch.user.clone().unwrap_or_else(accounts::current_user);
    may_run_as(door, &user).await
}

/// Serves a caller until its permission ends.
async fn until(pass: AccessPermit, chunks: Chunks, served: impl Future<Output = ()>) {
    tokio::select! {
        () = served => {}
        status = pass.is_over() => drop(chunks.send(Err(status)).await),
    }
}

fn command(start: ExecStart) -> Result<Command, Status> {
    let program = start.argv.first().cloned().unwrap_or_default();
    let variables = start.environment.into_iter();
    let info = allotment_proto::mesos::CommandInfo {
        shell: Some(false),
        value: Some(program),
        arguments: start.argv,
        user: start.user,
        environment: Some(allotment_proto::mesos::Environment {
            variables: variables
                .map(|variable| allotment_proto::mesos::environment::Variable {
                    name: variable.name,
                    value: Some(variable.value),
                    ..Default::default()
                })
                .collect(),
        }),
        ..Default::default()
    };
    Command::of(&info).map_err(|what| Status::invalid_argument(format!("the command {what}")))
}

fn stdio(start: &ExecStart) -> Result<Stdio, Status> {
    Ok(match &start.terminal {
        Some(size) => Stdio::Terminal(window(size)?),
        None => Stdio::Pipes {
            stdin: start.stdin(),
        },
    })
}

fn window(size: &WireSize) -> Result<WindowSize, Status> {
    let side = |n: u32| {
        u16::try_from(n).map_err(|_| {
            Status::invalid_argument(format!(
                "a window size of {n} characters is too large; the limit is 65535"
            ))
        })
    };
    Ok(WindowSize {
        rows: side(size.rows)?,
        columns: side(size.columns)?,
    })
}

/// How long the caller may send nothing before the session times out.
fn patience(heartbeat_seconds: Option<f64>) -> Result<Option<Duration>, Status> {
    let (min, max) = HEARTBEAT;
    match heartbeat_seconds {
        None => Ok(None),
        Some(seconds) if (min..=max).contains(&seconds) => {
            Ok(Some(Duration::from_secs_f64(seconds) * MISSED_MAX))
        }
        Some(seconds) => Err(Status::invalid_argument(format!(
            "heartbeat_seconds is {seconds}; it must be between {min} and {max}"
        ))),
    }
}

/// Forwards bytes in both directions until the program has exited or the caller has disconnected.
async fn serve(
    session: Session,
    inputs: Streaming<ExecInput>,
    patience: Option<Duration>,
    chunks: Chunks,
) {
    let Session { input, output } = session;
    let fed = feed(inputs, input, patience, AtEnd::Close);
    // However the session ends, the program ends too, because nothing reads its output any more.
    both_ways(fed, carry(output, &chunks), &chunks).await;
}

/// Forwards bytes to and from the task's own terminal. The task keeps running afterwards.
async fn serve_attached(
    attached: Attached,
    inputs: Streaming<ExecInput>,
    patience: Option<Duration>,
    chunks: Chunks,
) {
    let Attached { input, output } = attached;
    let fed = feed(inputs, input, patience, AtEnd::Leave);
    both_ways(fed, show(output, &chunks), &chunks).await;
}

/// Sends the `Started` message, then runs until either direction has ended or the caller has
/// disconnected.
async fn both_ways(
    fed: impl Future<Output = Status>,
    shown: impl Future<Output = Option<Status>>,
    chunks: &Chunks,
) {
    let started = Output::Started(ExecStarted {});
    if say(chunks, started).await.is_err() {
        return;
    }
    let over = tokio::select! {
        status = fed => Some(status),
        status = shown => status,
        () = chunks.closed() => None,
    };
    if let Some(status) = over {
        let _ = chunks.send(Err(status)).await;
    }
}

/// Forwards the task's output until the task has ended.
async fn show(
    mut output: mpsc::Receiver<Result<SandboxChunk, Status>>,
    chunks: &Chunks,
) -> Option<Status> {
    while let Some(chunk) = output.recv().await {
        match chunk {
            Ok(chunk) => say(chunks, Output::Stdout(chunk.data)).await.ok()?,
            Err(status) => return Some(status),
        }
    }
    None
}

async fn say(chunks: &Chunks, output: Output) -> Result<(), ()> {
    let output = Some(output);
    chunks.send(Ok(ExecOutput { output })).await.map_err(|_| ())
}

/// The action to take when the caller's input ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AtEnd {
    /// Close the program's input.
    Close,
    /// Leave the input open, because another client may continue.
    Leave,
}

impl AtEnd {
    async fn reached(self, input: &mut SessionInput) {
        match self {
            Self::Close => input.close().await,
            Self::Leave => {}
        }
    }
}

/// Forwards the caller's input. Returns only on an invalid message, a stream error or a timeout.
async fn feed(
    mut inputs: Streaming<ExecInput>,
    mut input: SessionInput,
    patience: Option<Duration>,
    at_end: AtEnd,
) -> Status {
    loop {
        let message = match patience {
            None => inputs.message().await,
            Some(patience) => match tokio::time::timeout(patience, inputs.message()).await {
                Ok(message) => message,
                Err(_) => {
                    return Status::cancelled(format!(
                        "no message from the client for {patience:?}"
                    ));
                }
            },
        };
        match message {
            Ok(Some(message)) => match message.input {
                // Input that the program no longer reads is discarded, as in a shell pipe.
                Some(Input::Stdin(bytes)) => drop(input.write_all(&bytes).await),
                Some(Input::CloseStdin(_)) => at_end.reached(&mut input).await,
                Some(Input::Window(size)) => match window(&size) {
                    Ok(size) => input.resize(size),
                    Err(status) => return status,
                },
                Some(Input::Start(_) | Input::Attach(_)) => {
                    return Status::invalid_argument(
                        "`start` or `attach` is allowed only in the first message",
                    );
                }
                Some(Input::Heartbeat(_)) | None => {}
            },
            Ok(None) => {
                at_end.reached(&mut input).await;
                return std::future::pending().await;
            }
            Err(status) => return status,
        }
    }
}

/// Forwards the program's output until it exits. Returns an error if the program was lost.
async fn carry(mut output: SessionOutput, chunks: &Chunks) -> Option<Status> {
    loop {
        match output.next().await {
            Heard::Wrote(Source::Stdout, bytes) => say(chunks, Output::Stdout(bytes)).await.ok()?,
            Heard::Wrote(Source::Stderr, bytes) => say(chunks, Output::Stderr(bytes)).await.ok()?,
            Heard::Left(status) => {
                let (code, signal) = code_or_signal(status);
                let exited = Output::Exited(ExecExited { code, signal });
                say(chunks, exited).await.ok()?;
                return None;
            }
            Heard::Refused(_) | Heard::Lost => return Some(lost()),
        }
    }
}
