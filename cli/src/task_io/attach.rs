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

use super::exec::{HEARTBEAT, INPUTS_WAITING, Signals, closed, say};
use super::terminal::{self, RawMode};
use super::writer::{self, To, Writer};
use crate::context::Context;
use crate::exit::Failure;
use crate::output;
use crate::rpc::{self, Peer};

/// What to attach to.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Streams the task's new output until it exits; `allot task logs` prints earlier output.
Ctrl-C stops this command, not the task.

If the task has a terminal (`allot run --tty`, or `tty_info` in its TaskInfo), it receives every
key, including Ctrl-C, and its window size follows yours. Press Ctrl-P Ctrl-Q to detach.

Exit codes: as for `allot run`, with the task as the command; 128 + N when signal N stopped this
command.")]
pub(crate) struct Args {
    /// Task id or id prefix
    pub(crate) task: String,
}

/// The detach key sequence: Ctrl-P, Ctrl-Q.
const DETACH: [u8; 2] = [0x10, 0x11];

/// Copies the task's output and forwards input to its terminal until it ends. Returns the exit
/// code.
pub(crate) async fn run(ctx: &Context, task: &TaskView) -> anyhow::Result<u8> {
    let start = AttachStart {
        framework_id: task.framework_id.clone(),
        task_id: task.id.clone(),
        ..Default::default()
    };
    match at_terminal(&task.agent_url, start).await? {
        None => copy_files(ctx, task).await,
        Some(Left::Signal(code)) => Ok(code),
        Some(Left::Alone) => {
            output::note(&format!("detached; task {} is still running", task.id));
            Ok(0)
        }
        Some(Left::Ended) => {
            let mut signals = Signals::listen()?;
            tokio::select! {
                code = how_it_ended(ctx, task) => code,
                code = signals.ended() => Ok(code),
            }
        }
    }
}

/// The reason why an attachment to a task's terminal ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Left {
    /// The task ended, and all of its output was shown.
    Ended,
    /// The user typed the detach keys.
    Alone,
    /// A signal stopped this process. Holds the corresponding exit code.
    Signal(u8),
}

/// Forwards local input to the terminal of the task that `start` names, and shows its output.
/// Returns `None` if the task has no terminal or has already ended.
pub(crate) async fn at_terminal(
    agent_url: &str,
    start: AttachStart,
) -> anyhow::Result<Option<Left>> {
    let channel = rpc::connect(Peer::Agent, agent_url).await?;
    let refused = |status: tonic::Status| rpc::refused(Peer::Agent, agent_url, &status);
    let (inputs, stream) = mpsc::channel(INPUTS_WAITING);
    let start = AttachStart {
        terminal: std::io::stdin().is_terminal().then(terminal::window),
        heartbeat_seconds: Some(HEARTBEAT.as_secs_f64()),
        ..start
    };
    say(&inputs, Input::Attach(start)).await;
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
    let (mut signals, mut resized) = (Signals::listen()?, signal(SignalKind::window_change())?);
    let _raw = RawMode::begin().context("cannot put the terminal in raw mode")?;
    let (detach, mut detached) = oneshot::channel();
    pass_keys_on(inputs.clone(), detach);
    let (writer, mut written) = writer::start();
    let told = show(outputs, writer);
    tokio::pin!(told);
    let ended = loop {
        tokio::select! {
            ended = &mut told => break ended.map_err(refused),
            Ok(()) = &mut detached => return Ok(Some(Left::Alone)),
            code = signals.ended() => return Ok(Some(Left::Signal(code))),
            Some(()) = resized.recv() => say(&inputs, Input::Window(terminal::window())).await,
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
        code = signals.ended() => return Ok(Some(Left::Signal(code))),
    }
    Ok(Some(Left::Ended))
}

/// Writes the task's output until the task ends.
async fn show(mut outputs: Streaming<ExecOutput>, writer: Writer) -> Result<(), tonic::Status> {
    while let Some(message) = outputs.message().await? {
        if let Some(Output::Stdout(bytes)) = message.output
            && !writer.write(To::Stdout, bytes).await
        {
            // The writer reports the error.
            std::future::pending().await
        }
    }
    Ok(())
}

/// Forwards standard input from a dedicated thread, which ends with this process at the latest.
fn pass_keys_on(inputs: mpsc::Sender<ExecInput>, detach: oneshot::Sender<()>) {
    std::thread::spawn(move || {
        let mut stdin = std::io::stdin().lock();
        let mut buffer = vec![0; 16 * 1024];
        let mut keys = Keys::default();
        loop {
            let typed = match stdin.read(&mut buffer) {
                Ok(n) if n > 0 => keys.of(buffer.get(..n).unwrap_or_default()),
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
struct Keys {
    /// Whether the first detach key is pending. It is forwarded unless the second follows.
    first: bool,
}

impl Keys {
    /// Returns the bytes to forward, or `None` to detach.
    fn of(&mut self, typed: &[u8]) -> Option<Vec<u8>> {
        let [first, second] = DETACH;
        let mut passed = Vec::with_capacity(typed.len() + 1);
        for key in typed {
            if std::mem::take(&mut self.first) {
                if *key == second {
                    return None;
                }
                passed.push(first);
            }
            if *key == first {
                self.first = true;
            } else {
                passed.push(*key);
            }
        }
        Some(passed)
    }
}

/// Copies the files that a task without a terminal writes to.
async fn copy_files(ctx: &Context, task: &TaskView) -> anyhow::Result<u8> {
    let place = Place::of(task)?;
    let sandbox = Sandbox::connect(&task.agent_url)
        .await
        .map_err(|e| place.failed(e))?;
    let (writer, mut written) = writer::start();
    let mut signals = Signals::listen()?;
    let ends = place.ends(&sandbox).await?;
    let copied = async {
        let stdout = place.copy(&sandbox, "stdout", ends.0, To::Stdout, writer.clone());
        let stderr = place.copy(&sandbox, "stderr", ends.1, To::Stderr, writer);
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
        code = how_it_ended(ctx, task) => code,
        code = signals.ended() => Ok(code),
    }
}

#[derive(Debug)]
struct Place {
    url: String,
    framework: FrameworkId,
    task: TaskId,
}

impl Place {
    fn of(task: &TaskView) -> Result<Self, Failure> {
        let odd = |error: &dyn std::error::Error| {
            Failure::NotFound(format!("the master returned an invalid task: {error}"))
        };
        Ok(Self {
            url: task.agent_url.clone(),
            framework: FrameworkId::parse(&task.framework_id).map_err(|e| odd(&e))?,
            task: TaskId::parse(&task.id).map_err(|e| odd(&e))?,
        })
    }

    fn failed(&self, error: SandboxError) -> anyhow::Error {
        match error {
            SandboxError::Unavailable(why) => Peer::Agent.unreachable(&self.url, &why).into(),
            SandboxError::NotFound(why) => Failure::NotFound(why).into(),
            SandboxError::Refused(why) => anyhow::anyhow!(why),
        }
    }

    /// The current end positions of stdout and stderr.
    async fn ends(&self, sandbox: &Sandbox) -> anyhow::Result<(Position, Position)> {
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
        to: To,
        writer: Writer,
    ) -> anyhow::Result<()> {
        let pieces = sandbox
            .follow(&self.framework, &self.task, name, from)
            .await;
        let mut pieces = pieces.map_err(|error| self.failed(error))?;
        while let Some(piece) = pieces.next().await {
            let piece = piece.map_err(|error| self.failed(error))?;
            if !writer.write(to, piece.bytes).await {
                std::future::pending::<()>().await;
            }
        }
        Ok(())
    }
}

/// Polls the master until it reports that the task has ended, and returns the exit code.
async fn how_it_ended(ctx: &Context, task: &TaskView) -> anyhow::Result<u8> {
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
            (None, None) if is_over(&run.state) => anyhow::bail!(
                "task {} terminated with {} and no exit code: {}",
                task.id,
                run.state,
                run.message.as_deref().unwrap_or("no reason was given")
            ),
            (None, None) => tokio::time::sleep(PAUSE).await,
        }
    }
}

fn is_over(state: &str) -> bool {
    use allotment_proto::{convert::is_terminal, mesos::TaskState};
    TaskState::from_str_name(state).is_some_and(is_terminal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_two_keys_detach_together_and_are_passed_on_alone() {
        let mut keys = Keys::default();
        assert_eq!(keys.of(b"ab\x11").unwrap(), b"ab\x11");
        assert_eq!(keys.of(b"c\x10").unwrap(), b"c");
        assert_eq!(keys.of(b"d\x10\x10").unwrap(), b"\x10d\x10");
        assert_eq!(keys.of(b"\x11"), None);
    }
}
