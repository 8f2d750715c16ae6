//! The Containers service: runs commands in tasks' containers, connected to the caller by pipes or
//! a terminal.
//!
//! Output is read only as fast as the caller consumes it: a slow caller slows the command, and a
//! disconnected caller ends it.

use std::time::Duration;

use allotment_client::guard::{AccessPermit, AuthContext};
use allotment_containerizer::supervisor::exec::{
    ExecSession, OutputStreamKind, SessionOutput, SessionOutputEvent, SessionStarter, SessionStdin,
    SessionStdio, WindowSize, code_or_signal,
};
use allotment_proto::allot::containers_server::Containers;
use allotment_proto::allot::exec_input::Input;
use allotment_proto::allot::exec_output::Output;
use allotment_proto::allot::{
    ExecExited, ExecInput, ExecOutput, ExecStart, ExecStarted, SandboxChunk, WindowSize as WireSize,
};
use allotment_security::{Right, accounts};
use allotment_types::{FrameworkId, TaskId};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::attach::{AttachedTerminal, OutputStart};
use super::files::{SandboxService, parse_task_ids};
use super::guard::{auth_context, may_run_as};
use super::nested::NestedService;
use super::query::{AgentQuery, ExecTarget};
use crate::internal::core::{ContainerLaunch, ExecCommand, ExecError};

/// How many chunks may be queued for a slow reader, which then blocks only its own command.
const CHUNK_QUEUE_LEN: usize = 4;
/// How many heartbeats may be missed.
const MISSED_HEARTBEATS_MAX: u32 = 4;
/// The shortest and longest heartbeat interval that a caller may choose, in seconds.
const HEARTBEAT_SECONDS_RANGE: (f64, f64) = (0.1, 3600.0);

/// Runs programs in the containers of one agent.
#[derive(Debug, Clone)]
pub(super) struct ExecService {
    pub(super) sessions: SessionStarter,
    pub(super) files: SandboxService,
    pub(super) nested: NestedService,
}

/// The output of a session: messages, possibly followed by an error.
type ExecOutputSender = mpsc::Sender<Result<ExecOutput, Status>>;

impl ExecService {
    /// Plans the launch of a command in a task's container.
    pub(super) async fn plan_exec(
        &self,
        target: ExecTarget,
        command: ExecCommand,
    ) -> Result<ContainerLaunch, Status> {
        let stopping = || Status::unavailable("the agent is stopping");
        let (reply, answer) = oneshot::channel();
        let query = AgentQuery::Enter {
            target,
            command,
            reply,
        };
        let sent = self.files.queries.send(query).await;
        sent.map_err(|_| stopping())?;
        answer
            .await
            .map_err(|_| stopping())?
            .map_err(rejection_status)
    }

    /// Typing at a task's terminal or using its network is equivalent to running a command in it.
    pub(super) async fn check_may_enter(
        &self,
        auth: &AuthContext,
        framework: &FrameworkId,
        task: &TaskId,
    ) -> Result<(), Status> {
        let shell = ExecStart {
            argv: vec!["sh".to_owned()],
            ..ExecStart::default()
        };
        let target = ExecTarget::Task(framework.clone(), task.clone());
        may_enter(auth, &self.plan_exec(target, parse_command(shell)?).await?).await
    }

    /// Starts a session; returns once its program runs.
    pub(super) async fn start(
        &self,
        launch: ContainerLaunch,
        stdio: SessionStdio,
    ) -> Result<ExecSession, Status> {
        let entered = self.sessions.enter(launch, stdio).await;
        let mut session =
            entered.map_err(|error| Status::failed_precondition(error.to_string()))?;
        wait_until_started(&mut session.output).await?;
        Ok(session)
    }
}

async fn wait_until_started(output: &mut SessionOutput) -> Result<(), Status> {
    match output.started().await {
        Ok(()) => Ok(()),
        Err(SessionOutputEvent::Refused(reason)) => Err(Status::failed_precondition(reason)),
        Err(_) => Err(lost_status()),
    }
}

pub(super) fn rejection_status(error: ExecError) -> Status {
    match error {
        ExecError::Unknown { .. } => Status::not_found(error.to_string()),
        ExecError::Unavailable => Status::unavailable(error.to_string()),
        ExecError::OtherUser { .. } => Status::permission_denied(error.to_string()),
        ExecError::NotRunning { .. }
        | ExecError::NoTerminal { .. }
        | ExecError::NoExecutor { .. }
        | ExecError::TooManyNested { .. }
        | ExecError::StillRunning { .. }
        | ExecError::NotLaunched { .. }
        | ExecError::Unplannable { .. } => Status::failed_precondition(error.to_string()),
    }
}

pub(super) fn lost_status() -> Status {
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
        let auth = auth_context(&request)?;
        let mut inputs = request.into_inner();
        let first = inputs.message().await?.and_then(|message| message.input);
        let Some(Input::Start(start)) = first else {
            return Err(Status::invalid_argument(
                "the first message must specify what to start: set `start`",
            ));
        };
        let (framework, task) = parse_task_ids(&start.framework_id, &start.task_id)?;
        let permit = auth
            .may(Right::Run, framework.as_str(), task.as_str())
            .await?;
        let stdio = stdio(&start)?;
        let idle_timeout = heartbeat_timeout(start.heartbeat_seconds)?;
        let target = ExecTarget::Task(framework, task);
        let launch = self.plan_exec(target, parse_command(start)?).await?;
        may_enter(&auth, &launch).await?;
        let session = self.start(launch, stdio).await?;
        let (chunks, stream) = mpsc::channel(CHUNK_QUEUE_LEN);
        let served = serve(session, inputs, idle_timeout, chunks.clone());
        tokio::spawn(serve_while_permitted(permit, chunks, served));
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type AttachStream = ReceiverStream<Result<ExecOutput, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<ExecInput>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let auth = auth_context(&request)?;
        let wants_input = !request
            .metadata()
            .contains_key(allotment_proto::groups::OUTPUT_ONLY);
        let mut inputs = request.into_inner();
        let first = inputs.message().await?.and_then(|message| message.input);
        let Some(Input::Attach(start)) = first else {
            return Err(Status::invalid_argument(
                "the first message must specify what to attach to: set `attach`",
            ));
        };
        let (framework, task) = parse_task_ids(&start.framework_id, &start.task_id)?;
        let permit = auth
            .may(Right::Run, framework.as_str(), task.as_str())
            .await?;
        let idle_timeout = heartbeat_timeout(start.heartbeat_seconds)?;
        let size = start.terminal.as_ref().map(parse_window_size).transpose()?;
        let since = if start.from_start() {
            OutputStart::Start
        } else {
            OutputStart::Now
        };
        self.check_may_enter(&auth, &framework, &task).await?;
        let target = ExecTarget::Task(framework, task);
        let attached = self.attach_to(target, since, wants_input).await?;
        if let Some(size) = size {
            attached.input.resize(size);
        }
        let (chunks, stream) = mpsc::channel(CHUNK_QUEUE_LEN);
        let served = serve_attached(attached, inputs, idle_timeout, chunks.clone());
        tokio::spawn(serve_while_permitted(permit, chunks, served));
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// A command in a task has the task's access to the host, so the caller must be allowed its user.
async fn may_enter(auth: &AuthContext, launch: &ContainerLaunch) -> Result<(), Status> {
    let user = launch.user.clone().unwrap_or_else(accounts::current_user);
    may_run_as(auth, &user).await
}

/// Serves a caller until its permission ends.
async fn serve_while_permitted(
    permit: AccessPermit,
    chunks: ExecOutputSender,
    served: impl Future<Output = ()>,
) {
    tokio::select! {
        () = served => {}
        status = permit.is_over() => drop(chunks.send(Err(status)).await),
    }
}

fn parse_command(start: ExecStart) -> Result<ExecCommand, Status> {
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
    ExecCommand::from_wire(&info)
        .map_err(|problem| Status::invalid_argument(format!("the command {problem}")))
}

fn stdio(start: &ExecStart) -> Result<SessionStdio, Status> {
    Ok(match &start.terminal {
        Some(size) => SessionStdio::Terminal(parse_window_size(size)?),
        None => SessionStdio::Pipes {
            stdin: start.stdin(),
        },
    })
}

fn parse_window_size(size: &WireSize) -> Result<WindowSize, Status> {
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
fn heartbeat_timeout(heartbeat_seconds: Option<f64>) -> Result<Option<Duration>, Status> {
    let (min, max) = HEARTBEAT_SECONDS_RANGE;
    match heartbeat_seconds {
        None => Ok(None),
        Some(seconds) if (min..=max).contains(&seconds) => Ok(Some(
            Duration::from_secs_f64(seconds) * MISSED_HEARTBEATS_MAX,
        )),
        Some(seconds) => Err(Status::invalid_argument(format!(
            "heartbeat_seconds is {seconds}; it must be between {min} and {max}"
        ))),
    }
}

/// Forwards bytes in both directions until the program has exited or the caller has disconnected.
async fn serve(
    session: ExecSession,
    inputs: Streaming<ExecInput>,
    idle_timeout: Option<Duration>,
    chunks: ExecOutputSender,
) {
    let ExecSession { input, output } = session;
    let input_done = forward_input(inputs, input, idle_timeout, InputEndAction::Close);
    // However the session ends, the program ends too, because nothing reads its output any more.
    run_duplex(input_done, forward_output(output, &chunks), &chunks).await;
}

/// Forwards bytes to and from the task's own terminal. The task keeps running afterwards.
async fn serve_attached(
    attached: AttachedTerminal,
    inputs: Streaming<ExecInput>,
    idle_timeout: Option<Duration>,
    chunks: ExecOutputSender,
) {
    let AttachedTerminal { input, output } = attached;
    let at_end = match input {
        // The task's init decides whether this is the last writer.
        SessionStdin::Pipe(_) => InputEndAction::Close,
        SessionStdin::Terminal(_) | SessionStdin::None => InputEndAction::Leave,
    };
    let input_done = forward_input(inputs, input, idle_timeout, at_end);
    run_duplex(input_done, forward_task_output(output, &chunks), &chunks).await;
}

/// Sends the `Started` message, then runs until either direction has ended or the caller has
/// disconnected.
async fn run_duplex(
    input_done: impl Future<Output = Status>,
    output_done: impl Future<Output = Option<Status>>,
    chunks: &ExecOutputSender,
) {
    let started = Output::Started(ExecStarted {});
    if send_output(chunks, started).await.is_err() {
        return;
    }
    let error = tokio::select! {
        status = input_done => Some(status),
        status = output_done => status,
        () = chunks.closed() => None,
    };
    if let Some(status) = error {
        let _ = chunks.send(Err(status)).await;
    }
}

/// Forwards the task's output until the task has ended.
async fn forward_task_output(
    mut output: mpsc::Receiver<Result<SandboxChunk, Status>>,
    chunks: &ExecOutputSender,
) -> Option<Status> {
    while let Some(chunk) = output.recv().await {
        match chunk {
            Ok(chunk) => send_output(chunks, Output::Stdout(chunk.data)).await.ok()?,
            Err(status) => return Some(status),
        }
    }
    None
}

async fn send_output(chunks: &ExecOutputSender, output: Output) -> Result<(), ()> {
    let output = Some(output);
    chunks.send(Ok(ExecOutput { output })).await.map_err(|_| ())
}

/// The action to take when the caller's input ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InputEndAction {
    /// Close the program's input.
    Close,
    /// Leave the input open, because another client may continue.
    Leave,
}

impl InputEndAction {
    async fn apply(self, input: &mut SessionStdin) {
        match self {
            Self::Close => input.close().await,
            Self::Leave => {}
        }
    }
}

/// Forwards the caller's input. Returns only on an invalid message, a stream error or a timeout.
async fn forward_input(
    mut inputs: Streaming<ExecInput>,
    mut input: SessionStdin,
    idle_timeout: Option<Duration>,
    at_end: InputEndAction,
) -> Status {
    loop {
        let message = match idle_timeout {
            None => inputs.message().await,
            Some(idle_timeout) => {
                match tokio::time::timeout(idle_timeout, inputs.message()).await {
                    Ok(message) => message,
                    Err(_) => {
                        return Status::cancelled(format!(
                            "no message from the client for {idle_timeout:?}"
                        ));
                    }
                }
            }
        };
        match message {
            Ok(Some(message)) => match message.input {
                // Input that the program no longer reads is discarded, as in a shell pipe.
                Some(Input::Stdin(bytes)) => drop(input.write_all(&bytes).await),
                Some(Input::CloseStdin(_)) => at_end.apply(&mut input).await,
                Some(Input::Window(size)) => match parse_window_size(&size) {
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
                at_end.apply(&mut input).await;
                return std::future::pending().await;
            }
            Err(status) => return status,
        }
    }
}

/// Forwards the program's output until it exits. Returns an error if the program was lost.
async fn forward_output(mut output: SessionOutput, chunks: &ExecOutputSender) -> Option<Status> {
    loop {
        match output.next().await {
            SessionOutputEvent::Output(OutputStreamKind::Stdout, bytes) => {
                send_output(chunks, Output::Stdout(bytes)).await.ok()?
            }
            SessionOutputEvent::Output(OutputStreamKind::Stderr, bytes) => {
                send_output(chunks, Output::Stderr(bytes)).await.ok()?
            }
            SessionOutputEvent::Exited(status) => {
                let (code, signal) = code_or_signal(status);
                let exited = Output::Exited(ExecExited { code, signal });
                send_output(chunks, exited).await.ok()?;
                return None;
            }
            SessionOutputEvent::Refused(_) | SessionOutputEvent::Lost => return Some(lost_status()),
        }
    }
}
