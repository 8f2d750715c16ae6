//! `allot task attach`: streams a task's new output, connects to its terminal if it has one, and
//! reports its exit status.

use std::io::{IsTerminal as _, Read as _};

use allotment_framework_sdk::sandbox::{Position, Sandbox, SandboxError};
use allotment_proto::allot::containers_client::ContainersClient;
use allotment_proto::allot::exec_input::Input;
use allotment_proto::allot::exec_output::Output;
use allotment_proto::allot::{AttachStart, ExecInput, ExecOutput, Heartbeat, TaskView};
use allotment_types::{FrameworkId, TaskId};
use anyhow::Context as _;
use futures_util::StreamExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use super::exec::{HEARTBEAT, INPUT_QUEUE_LEN, TerminationSignals, closed, send_input};
use super::terminal::{self, RawMode};
use super::writer::{self, OutputWriter, TargetStream};
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output;
use crate::rpc::{self, PeerComponent};

/// The arguments of `allot task attach`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Streams the task's new output until it exits; `allot task logs` prints earlier output.
Ctrl-C stops this command, not the task.

If the task has a terminal (`allot run --tty`, or `tty_info` in its TaskInfo), it receives every
key, including Ctrl-C, and its window size follows yours. Press Ctrl-P Ctrl-Q to detach.

Exit codes: as for `allot run`, with the task as the command; 128 + N when signal N stopped this
command.")]
pub(crate) struct TaskAttachArgs {
    /// Task id or id prefix, or an app, which selects one of its running instances
    pub(crate) task: String,
}

/// The detach key sequence: Ctrl-P, Ctrl-Q.
const DETACH: [u8; 2] = [0x10, 0x11];

/// Copies the task's output and forwards input to its terminal until it ends. Returns the exit
/// code.
pub(crate) async fn run(ctx: &CliContext, task: &TaskView) -> anyhow::Result<u8> {
    let start = AttachStart {
        framework_id: task.framework_id.clone(),
        task_id: task.id.clone(),
        ..Default::default()
    };
    match attach_terminal(&task.agent_url, start).await? {
        None => copy_files(ctx, task).await,
        Some(AttachEndReason::Signal(code)) => Ok(code),
        Some(AttachEndReason::Detached) => {
            output::note(&format!("detached; task {} is still running", task.id));
            Ok(0)
        }
        Some(AttachEndReason::Ended) => {
            let mut signals = TerminationSignals::listen()?;
            tokio::select! {
                code = wait_for_exit_code(ctx, task) => code,
                code = signals.ended() => Ok(code),
            }
        }
    }
}

/// The reason why an attachment to a task's terminal ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttachEndReason {
    /// The task ended, and all of its output was shown.
    Ended,
    /// The user typed the detach keys.
    Detached,
    /// A signal stopped this process. Holds the corresponding exit code.
    Signal(u8),
}

/// Forwards local input to the terminal of the task that `start` names, and shows its output.
/// Returns `None` if the task has no terminal or has already ended.
pub(crate) async fn attach_terminal(
    agent_url: &str,
    start: AttachStart,
) -> anyhow::Result<Option<AttachEndReason>> {
    let channel = rpc::connect(PeerComponent::Agent, agent_url).await?;
    let refused = |status: tonic::Status| rpc::call_error(PeerComponent::Agent, agent_url, &status);
    let (inputs, stream) = mpsc::channel(INPUT_QUEUE_LEN);
    let start = AttachStart {
        terminal: std::io::stdin().is_terminal().then(terminal::window),
        heartbeat_seconds: Some(HEARTBEAT.as_secs_f64()),
        ..start
    };
    send_input(&inputs, Input::Attach(start)).await;
    let answer = ContainersClient::new(channel)
        .max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX)
        .attach(ReceiverStream::new(stream))
        .await;
    let outputs = match answer {
        Ok(answer) => answer.into_inner(),
        // The task has no terminal or is not running, or the agent does not support terminals.
        Err(status)
            if matches!(
                status.code(),
                Code::FailedPrecondition | Code::Unimplemented
            ) =>
        {
            return Ok(None);
        }
        Err(status) => return Err(refused(status)),
    };
    let (mut signals, mut resized) = (
        TerminationSignals::listen()?,
        signal(SignalKind::window_change())?,
    );
    let _raw = RawMode::enable().context("cannot put the terminal in raw mode")?;
    let (detach, mut detached) = oneshot::channel();
    forward_keys(inputs.clone(), detach);
    let (writer, mut written) = writer::start();
    let copying = show(outputs, writer);
    tokio::pin!(copying);
    let ended = loop {
        tokio::select! {
            ended = &mut copying => break ended.map_err(refused),
            Ok(()) = &mut detached => return Ok(Some(AttachEndReason::Detached)),
            code = signals.ended() => return Ok(Some(AttachEndReason::Signal(code))),
            Some(()) = resized.recv() => send_input(&inputs, Input::Window(terminal::window())).await,
            () = tokio::time::sleep(HEARTBEAT) => {
                // If the queue is full, the pending input already shows the agent that this client
                // is alive.
                let input = Some(Input::Heartbeat(Heartbeat {}));
                let _ = inputs.try_send(ExecInput { input });
            }
            result = &mut written => break Err(closed(result)),
        }
    };
    ended?;
    tokio::select! {
        result = &mut written => result.unwrap_or(Ok(()))?,
        code = signals.ended() => return Ok(Some(AttachEndReason::Signal(code))),
    }
    Ok(Some(AttachEndReason::Ended))
}

/// Writes the task's output until the task ends.
async fn show(
    mut outputs: Streaming<ExecOutput>,
    writer: OutputWriter,
) -> Result<(), tonic::Status> {
    while let Some(message) = outputs.message().await? {
        if let Some(Output::Stdout(bytes)) = message.output
            && !writer.write(TargetStream::Stdout, bytes).await
        {
            // The writer reports the error.
            std::future::pending().await
        }
    }
    Ok(())
}

/// Forwards standard input from a dedicated thread, which ends with this process at the latest.
fn forward_keys(inputs: mpsc::Sender<ExecInput>, detach: oneshot::Sender<()>) {
    std::thread::spawn(move || {
        let mut stdin = std::io::stdin().lock();
        let mut buffer = vec![0; 16 * 1024];
        let mut keys = DetachKeyFilter::default();
        loop {
            let typed = match stdin.read(&mut buffer) {
                Ok(n) if n > 0 => keys.filter(buffer.get(..n).unwrap_or_default()),
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
                // Input has ended, but output is still shown.
                Ok(_) | Err(_) => return,
            };
            let Some(typed) = typed else {
                let _ = detach.send(());
                return;
            };
            let input = Some(Input::Stdin(typed.into()));
            if inputs.blocking_send(ExecInput { input }).is_err() {
                return;
            }
        }
    });
}

/// Detects the detach sequence in the input.
#[derive(Debug, Default)]
struct DetachKeyFilter {
    /// Whether the first detach key is pending. It is forwarded unless the second follows.
    is_first_pending: bool,
}

impl DetachKeyFilter {
    /// Returns the bytes to forward, or `None` to detach.
    fn filter(&mut self, typed: &[u8]) -> Option<Vec<u8>> {
        let [first, second] = DETACH;
        let mut passed = Vec::with_capacity(typed.len() + 1);
        for key in typed {
            if std::mem::take(&mut self.is_first_pending) {
                if *key == second {
                    return None;
                }
                passed.push(first);
            }
            if *key == first {
                self.is_first_pending = true;
            } else {
                passed.push(*key);
            }
        }
        Some(passed)
    }
}

/// Copies the files that a task without a terminal writes to.
async fn copy_files(ctx: &CliContext, task: &TaskView) -> anyhow::Result<u8> {
    let location = AttachedSandbox::of(task)?;
    let sandbox = Sandbox::connect(&task.agent_url)
        .await
        .map_err(|e| location.failed(e))?;
    let (writer, mut written) = writer::start();
    let mut signals = TerminationSignals::listen()?;
    let ends = location.end_positions(&sandbox).await?;
    let copied = async {
        let stdout = location.copy(
            &sandbox,
            "stdout",
            ends.0,
            TargetStream::Stdout,
            writer.clone(),
        );
        let stderr = location.copy(&sandbox, "stderr", ends.1, TargetStream::Stderr, writer);
        tokio::try_join!(stdout, stderr).map(|_| ())
    };
    tokio::select! {
        done = copied => done?,
        code = signals.ended() => return Ok(code),
        result = &mut written => return result.unwrap_or(Ok(())).map(|()| 1),
    }
    tokio::select! {
        result = &mut written => result.unwrap_or(Ok(()))?,
        code = signals.ended() => return Ok(code),
        // The task has ended, but the master may not have received the update yet.
    }
    tokio::select! {
        code = wait_for_exit_code(ctx, task) => code,
        code = signals.ended() => Ok(code),
    }
}

#[derive(Debug)]
struct AttachedSandbox {
    url: String,
    framework: FrameworkId,
    task: TaskId,
}

impl AttachedSandbox {
    fn of(task: &TaskView) -> Result<Self, CliError> {
        let odd = |error: &dyn std::error::Error| {
            CliError::NotFound(format!("the master returned an invalid task: {error}"))
        };
        Ok(Self {
            url: task.agent_url.clone(),
            framework: FrameworkId::parse(&task.framework_id).map_err(|e| odd(&e))?,
            task: TaskId::parse(&task.id).map_err(|e| odd(&e))?,
        })
    }

    fn failed(&self, error: SandboxError) -> anyhow::Error {
        match error {
            SandboxError::Unavailable(reason) => {
                PeerComponent::Agent.unreachable(&self.url, &reason).into()
            }
            SandboxError::NotFound(reason) => CliError::NotFound(reason).into(),
            SandboxError::Refused(reason) => anyhow::anyhow!(reason),
        }
    }

    /// The current end positions of stdout and stderr.
    async fn end_positions(&self, sandbox: &Sandbox) -> anyhow::Result<(Position, Position)> {
        let listed = sandbox.list(&self.framework, &self.task, "").await;
        let files = listed.map_err(|error| self.failed(error))?;
        let end = |name: &str| {
            let file = files.iter().find(|file| file.name == name);
            file.map_or_else(Position::default, |file| Position {
                file: file.file,
                offset: file.size_bytes,
            })
        };
        Ok((end("stdout"), end("stderr")))
    }

    /// Copies a file, starting at `from`, until the task ends.
    async fn copy(
        &self,
        sandbox: &Sandbox,
        name: &str,
        from: Position,
        to: TargetStream,
        writer: OutputWriter,
    ) -> anyhow::Result<()> {
        let chunks = sandbox
            .follow(&self.framework, &self.task, name, from)
            .await;
        let mut chunks = chunks.map_err(|error| self.failed(error))?;
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(|error| self.failed(error))?;
            if !writer.write(to, chunk.bytes).await {
                std::future::pending::<()>().await;
            }
        }
        Ok(())
    }
}

/// Polls the master until it reports that the task has ended, and returns the exit code.
async fn wait_for_exit_code(ctx: &CliContext, task: &TaskView) -> anyhow::Result<u8> {
    const PAUSE: std::time::Duration = std::time::Duration::from_millis(50);
    loop {
        let runs = allotment_operator::task::list(ctx, Some(&task.id), true).await?;
        let run = runs.into_iter().find(|run| {
            run.id == task.id
                && run.framework_id == task.framework_id
                && run.launched_at == task.launched_at
        });
        let Some(run) = run else {
            anyhow::bail!(
                "task {} has terminated, and the master no longer has its exit status",
                task.id
            );
        };
        match (run.exit_code, run.exit_signal) {
            (Some(code), _) => return Ok(u8::try_from(code).unwrap_or(1)),
            (None, Some(signal)) => return Ok(u8::try_from(128 + signal).unwrap_or(1)),
            (None, None) if is_terminal_state(&run.state) => anyhow::bail!(
                "task {} terminated with {} and no exit code: {}",
                task.id,
                run.state,
                run.message.as_deref().unwrap_or("no reason was given")
            ),
            (None, None) => tokio::time::sleep(PAUSE).await,
        }
    }
}

fn is_terminal_state(state: &str) -> bool {
    use allotment_proto::{convert::is_terminal, mesos::TaskState};
    TaskState::from_str_name(state).is_some_and(is_terminal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detach_keys_detach_in_sequence_and_are_otherwise_forwarded() {
        let mut keys = DetachKeyFilter::default();
        assert_eq!(keys.filter(b"ab\x11").unwrap(), b"ab\x11");
        assert_eq!(keys.filter(b"c\x10").unwrap(), b"c");
        assert_eq!(keys.filter(b"d\x10\x10").unwrap(), b"\x10d\x10");
        assert_eq!(keys.filter(b"\x11"), None);
    }
}
