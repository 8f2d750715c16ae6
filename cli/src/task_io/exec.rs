//! `allot task exec`: runs an additional program in a task's container, as if it ran locally.

use std::io::Read as _;
use std::time::Duration;

use allotment_batch::condor::TaskCommand;
use allotment_batch::internal::client::interactive::InterruptSignals;
use allotment_proto::allot::containers_client::ContainersClient;
use allotment_proto::allot::exec_input::Input;
use allotment_proto::allot::exec_output::Output;
use allotment_proto::allot::{
    CloseStdin, EnvironmentVariable, ExecExited, ExecInput, ExecOutput, ExecStart, Heartbeat,
    TaskView,
};
use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::terminal::{self, RawMode};
use super::writer::{self, OutputWriter, TargetStream};
use crate::exit::CliError;
use crate::rpc::{self, PeerComponent};

/// The interval between heartbeats to the agent.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(10);
/// The number of input messages that may be queued for the connection.
pub(super) const INPUT_QUEUE_LEN: usize = 8;

/// The arguments of `allot task exec`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
The command runs in the task's container, with the task's user, isolation, limits, environment
and sandbox. It is killed when `allot task exec` or the task exits.

Exit codes:
  N        the command's own exit code
  128 + N  signal N killed the command or `allot task exec`
  201      it could not be started, or its agent lost it
  202      invalid usage (2 when a flag is unknown or malformed)
  203      the task was not found or is not running
  204      master or agent cannot be reached")]
pub(crate) struct TaskExecArgs {
    /// Task id or id prefix, or an app, which selects one of its running instances
    pub(crate) task: String,
    /// Forward stdin to the command
    #[arg(long, short)]
    interactive: bool,
    /// Allocate a terminal for the command, connected to your terminal if you have one
    #[arg(long, short)]
    tty: bool,
    /// Set an environment variable; K without a value copies it from your environment (repeatable)
    #[arg(long, short, value_name = "K=V")]
    env: Vec<String>,
    /// Command and its arguments, after `--`
    #[arg(last = true, required = true, value_name = "CMD")]
    command: Vec<String>,
}

impl From<TaskCommand> for TaskExecArgs {
    fn from(command: TaskCommand) -> Self {
        let variables = command.variables.into_iter();
        Self {
            task: command.task,
            interactive: command.reads_stdin,
            tty: command.has_terminal,
            env: variables
                .map(|(name, value)| format!("{name}={value}"))
                .collect(),
            command: command.arguments,
        }
    }
}

/// Runs the program and returns its exit code.
pub(crate) async fn run(task: &TaskView, args: TaskExecArgs) -> anyhow::Result<u8> {
    let (interactive, tty) = (args.interactive, args.tty);
    let start = ExecStart {
        framework_id: task.framework_id.clone(),
        task_id: task.id.clone(),
        argv: args.command,
        environment: environment(args.env, tty)?,
        stdin: Some(interactive),
        terminal: tty.then(terminal::window),
        heartbeat_seconds: Some(HEARTBEAT.as_secs_f64()),
        user: None,
    };
    let channel = rpc::connect(PeerComponent::Agent, &task.agent_url).await?;
    let refused =
        |status: tonic::Status| rpc::call_error(PeerComponent::Agent, &task.agent_url, &status);
    let (inputs, stream) = mpsc::channel(INPUT_QUEUE_LEN);
    send_input(&inputs, Input::Start(start)).await;
    let answer = ContainersClient::new(channel)
        .max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX)
        .exec(ReceiverStream::new(stream))
        .await
        .map_err(refused)?;
    let (mut signals, mut resized) = (
        TerminationSignals::listen()?,
        signal(SignalKind::window_change())?,
    );
    let raw = if tty && interactive {
        RawMode::enable().context("cannot put the terminal in raw mode")?
    } else {
        None
    };
    if interactive {
        forward_stdin(inputs.clone());
    }
    let (writer, mut written) = writer::start();
    let ended = {
        let copying = copy(answer.into_inner(), writer);
        tokio::pin!(copying);
        loop {
            tokio::select! {
                exited = &mut copying => break exited.map_err(refused).map(code),
                code = signals.ended() => break Ok(code),
                Some(()) = resized.recv(), if tty => {
                    send_input(&inputs, Input::Window(terminal::window())).await;
                }
                () = tokio::time::sleep(HEARTBEAT) => {
                    // If the queue is full, the pending input already shows the agent that this
                    // client is alive.
                    let heartbeat = ExecInput { input: Some(Input::Heartbeat(Heartbeat {})) };
                    let _ = inputs.try_send(heartbeat);
                }
                result = &mut written => break Err(closed(result)),
            }
        }
    };
    // Flush all received output before returning the exit code. A signal does not wait for slow
    // readers.
    let ended = match ended {
        Ok(code) => tokio::select! {
            result = &mut written => result.unwrap_or(Ok(())).map(|()| code),
            code = signals.ended() => Ok(code),
        },
        failed => failed,
    };
    drop(raw);
    ended
}

/// The error to report when the writer stopped before the command ended.
pub(super) fn closed(
    result: Result<anyhow::Result<()>, tokio::sync::oneshot::error::RecvError>,
) -> anyhow::Error {
    match result {
        Ok(Err(error)) => error,
        Ok(Ok(())) | Err(_) => anyhow::anyhow!("the output could not be written"),
    }
}

pub(super) async fn send_input(inputs: &mpsc::Sender<ExecInput>, input: Input) {
    let input = Some(input);
    // A finished call accepts no more input; its response stream reports how it ended.
    let _ = inputs.send(ExecInput { input }).await;
}

/// Writes the program's output until it exits, and returns its exit status.
async fn copy(
    mut outputs: Streaming<ExecOutput>,
    writer: OutputWriter,
) -> Result<ExecExited, tonic::Status> {
    while let Some(message) = outputs.message().await? {
        let (to, bytes) = match message.output {
            Some(Output::Stdout(bytes)) => (TargetStream::Stdout, bytes),
            Some(Output::Stderr(bytes)) => (TargetStream::Stderr, bytes),
            Some(Output::Exited(exited)) => return Ok(exited),
            Some(Output::Started(_)) | None => continue,
        };
        if !writer.write(to, bytes).await {
            // The writer reports the error.
            std::future::pending().await
        }
    }
    Err(tonic::Status::unavailable(
        "the agent closed the stream without reporting the command's exit status",
    ))
}

/// The exit code as a shell would report it.
fn code(exited: ExecExited) -> u8 {
    let code = match (exited.code, exited.signal) {
        (Some(code), _) => code,
        (None, signal) => 128 + signal.unwrap_or_default(),
    };
    u8::try_from(code).unwrap_or(1)
}

/// Forwards standard input from a dedicated thread, which ends with this process at the latest.
fn forward_stdin(inputs: mpsc::Sender<ExecInput>) {
    std::thread::spawn(move || {
        let mut stdin = std::io::stdin().lock();
        let mut buffer = vec![0; 16 * 1024];
        loop {
            let input = match stdin.read(&mut buffer) {
                Ok(n) if n > 0 => {
                    let bytes = buffer.get(..n).unwrap_or_default();
                    Input::Stdin(bytes::Bytes::copy_from_slice(bytes))
                }
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
                Ok(_) | Err(_) => Input::CloseStdin(CloseStdin {}),
            };
            let last = matches!(input, Input::CloseStdin(_));
            let input = Some(input);
            if inputs.blocking_send(ExecInput { input }).is_err() || last {
                return;
            }
        }
    });
}

/// The requested variables, plus `TERM` if a terminal is allocated.
fn environment(requested: Vec<String>, tty: bool) -> Result<Vec<EnvironmentVariable>, CliError> {
    let mut set = Vec::new();
    if tty && let Ok(kind) = std::env::var("TERM") {
        set.push(("TERM".to_owned(), kind));
    }
    for variable in requested {
        set.push(match variable.split_once('=') {
            Some((name, value)) => (name.to_owned(), value.to_owned()),
            None => {
                let value = std::env::var(&variable).map_err(|error| {
                    CliError::Usage(format!(
                        "cannot read the local variable {variable:?}: {error}"
                    ))
                })?;
                (variable, value)
            }
        });
    }
    let variables = set.into_iter();
    Ok(variables
        .map(|(name, value)| EnvironmentVariable { name, value })
        .collect())
}

/// The signals that terminate this command.
#[derive(Debug)]
pub(super) struct TerminationSignals(InterruptSignals);

impl TerminationSignals {
    pub(super) fn listen() -> anyhow::Result<Self> {
        Ok(Self(InterruptSignals::listen()?))
    }

    /// Waits for a terminating signal and returns the corresponding exit code.
    pub(super) async fn ended(&mut self) -> u8 {
        128 + self.0.next().await
    }
}
