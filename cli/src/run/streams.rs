//! Copies the task's output to this process's stdout and stderr as it is written.

use std::time::Duration;

use allotment_framework_sdk::sandbox::{FileChunk, Position, Sandbox, SandboxError, Sandboxes};
use allotment_proto::allot::SandboxSummary;
use allotment_types::{AgentId, FrameworkId, TaskId};
use anyhow::Context as _;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::output;

/// How long an unreachable agent is retried after the task has ended.
const GIVE_UP_AFTER: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The output timeout for tasks that ended without a summary, because their agent is gone or never
/// ran them.
const UNKNOWN_SIZE_TIMEOUT: Duration = Duration::from_secs(2);

/// The sizes of the output files, if known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OutputSizes {
    /// The task still runs.
    Growing,
    /// The task ended with these file sizes, in bytes.
    Final { stdout: u64, stderr: u64 },
    /// The task ended without reporting the sizes.
    Unknown,
}

/// Copies stdout and stderr of one task.
#[derive(Debug)]
pub(super) struct OutputCopier {
    sizes: watch::Sender<OutputSizes>,
    copying: tokio::task::JoinHandle<anyhow::Result<()>>,
    /// Whether `copying` has already been awaited to completion.
    ended: bool,
}

#[derive(Debug, Clone)]
struct TaskSandboxLocation {
    agent_url: String,
    /// Locates the agent if its URL changes, as a relayed agent's does after a failover.
    lookup: Option<(Sandboxes, AgentId)>,
    framework: FrameworkId,
    task: TaskId,
}

impl TaskSandboxLocation {
    async fn open(
        &self,
        file: TaskOutputFile,
        from: Position,
    ) -> Result<BoxStream<'static, Result<FileChunk, SandboxError>>, SandboxError> {
        let (framework, task, name) = (&self.framework, &self.task, file.name());
        let direct = async {
            let sandbox = Sandbox::connect(&self.agent_url).await?;
            sandbox.follow(framework, task, name, from).await
        };
        let error = match direct.await {
            Ok(chunks) => return Ok(chunks.boxed()),
            Err(error) => error,
        };
        let Some((sandboxes, agent)) = &self.lookup else {
            return Err(error);
        };
        let found = sandboxes.follow(agent, framework, task, name, from).await;
        let chunks = found.map_err(|_| error)?;
        Ok(chunks
            .map_err(|error| SandboxError::Unavailable(error.to_string()))
            .boxed())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TaskOutputFile {
    Stdout,
    Stderr,
}

impl OutputCopier {
    /// Starts copying from the sandbox at `agent_url`.
    pub(super) fn start(
        agent_url: String,
        lookup: Option<(Sandboxes, AgentId)>,
        framework: FrameworkId,
        task: TaskId,
    ) -> Self {
        let (sizes, _) = watch::channel(OutputSizes::Growing);
        let location = TaskSandboxLocation {
            agent_url,
            lookup,
            framework,
            task,
        };
        let (out, err) = (sizes.subscribe(), sizes.subscribe());
        let copying = tokio::spawn(async move {
            let stdout = copy(&location, TaskOutputFile::Stdout, out);
            let stderr = copy(&location, TaskOutputFile::Stderr, err);
            tokio::try_join!(stdout, stderr).map(|_| ())
        });
        Self {
            sizes,
            copying,
            ended: false,
        }
    }

    /// Waits until copying fails, which means that this process's stdout was closed.
    pub(super) async fn failed(&mut self) -> anyhow::Error {
        if !self.ended {
            let copied = (&mut self.copying)
                .await
                .context("copying the output failed");
            self.ended = true;
            if let Err(error) = copied.and_then(|copied| copied) {
                return error;
            }
        }
        std::future::pending().await
    }

    /// Waits until all output of the ended task has been copied.
    pub(super) async fn finish(self, summary: Option<&SandboxSummary>) -> anyhow::Result<()> {
        let sizes = summary.map_or(OutputSizes::Unknown, |summary| OutputSizes::Final {
            stdout: summary.stdout_bytes,
            stderr: summary.stderr_bytes,
        });
        // There is no receiver if copying failed; awaiting the copy below reports that.
        let _ = self.sizes.send(sizes);
        if self.ended {
            return Ok(());
        }
        self.copying.await.context("copying the output failed")?
    }
}

impl OutputSizes {
    /// The final size of `file` in bytes, or `None` if it is not known.
    const fn of(self, file: TaskOutputFile) -> Option<u64> {
        match (self, file) {
            (Self::Growing | Self::Unknown, _) => None,
            (Self::Final { stdout, .. }, TaskOutputFile::Stdout) => Some(stdout),
            (Self::Final { stderr, .. }, TaskOutputFile::Stderr) => Some(stderr),
        }
    }

    /// How long to wait for more data before abandoning the rest.
    const fn idle_timeout(self) -> Duration {
        match self {
            Self::Growing => Duration::MAX,
            Self::Final { .. } => GIVE_UP_AFTER,
            Self::Unknown => UNKNOWN_SIZE_TIMEOUT,
        }
    }
}

/// The progress of copying one file.
#[derive(Debug, Default)]
struct CopyProgress {
    /// The position at which to resume reading.
    next: Position,
    /// The bytes copied, summed across rotations.
    n_bytes: u64,
    /// Whether the file was rotated, in which case its final size is not the total written.
    rotated: bool,
}

impl CopyProgress {
    fn add(&mut self, chunk: &FileChunk) {
        let before = self.next.file;
        self.rotated |= before.is_some() && before != chunk.next.file;
        self.next = chunk.next;
        self.n_bytes += chunk.bytes.len() as u64;
    }

    /// Whether the final size shows that everything has been copied.
    fn is_complete(&self, file: TaskOutputFile, known: OutputSizes) -> bool {
        !self.rotated && known.of(file) == Some(self.n_bytes)
    }
}

async fn copy(
    location: &TaskSandboxLocation,
    file: TaskOutputFile,
    mut sizes: watch::Receiver<OutputSizes>,
) -> anyhow::Result<()> {
    let mut copied = CopyProgress::default();
    let mut last_piece = Instant::now();
    loop {
        let before = copied.n_bytes;
        let ended = follow(location, file, &mut copied, &mut sizes).await?;
        if copied.n_bytes > before {
            last_piece = Instant::now();
        }
        let known = *sizes.borrow_and_update();
        if copied.is_complete(file, known) {
            return Ok(());
        }
        let reason = match (ended, known) {
            // The agent knows that the task has ended before the framework does.
            (OutputReadResult::Complete, OutputSizes::Growing) => {
                if sizes.changed().await.is_err() {
                    return Ok(());
                }
                continue;
            }
            (OutputReadResult::Complete, OutputSizes::Unknown) => return Ok(()),
            (OutputReadResult::Complete, OutputSizes::Final { .. }) if copied.rotated => {
                return Ok(());
            }
            (OutputReadResult::Complete, OutputSizes::Final { .. }) => {
                "its agent closed the stream early".to_owned()
            }
            (OutputReadResult::Broken(error), _) => error.to_string(),
        };
        if last_piece.elapsed() > known.idle_timeout() {
            let name = file.name();
            output::print_error(&format!(
                "{name} may be truncated (received {} bytes): {reason}",
                copied.n_bytes
            ));
            return Ok(());
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// The result of one attempt to read a file.
enum OutputReadResult {
    /// Everything was copied, as far as the agent or `sizes` know.
    Complete,
    /// The read failed and can be resumed from where it stopped.
    Broken(SandboxError),
}

/// Copies from the position in `copied` until the file or the connection ends.
async fn follow(
    location: &TaskSandboxLocation,
    file: TaskOutputFile,
    copied: &mut CopyProgress,
    sizes: &mut watch::Receiver<OutputSizes>,
) -> anyhow::Result<OutputReadResult> {
    let mut chunks = match location.open(file, copied.next).await {
        Ok(chunks) => chunks,
        Err(error) => return Ok(OutputReadResult::Broken(error)),
    };
    loop {
        let known = *sizes.borrow_and_update();
        tokio::select! {
            biased;
            chunk = chunks.next() => match chunk {
                Some(Ok(chunk)) => {
                    copied.add(&chunk);
                    file.write(chunk.bytes).await?;
                }
                Some(Err(error)) => return Ok(OutputReadResult::Broken(error)),
                None => return Ok(OutputReadResult::Complete),
            },
            Ok(()) = sizes.changed() => {}
            () = tokio::time::sleep(known.idle_timeout()), if known != OutputSizes::Growing => {
                let silence = known.idle_timeout().as_secs();
                let text = format!("agent {} sent nothing for {silence} s", location.agent_url);
                return Ok(OutputReadResult::Broken(SandboxError::Unavailable(text)));
            }
        }
    }
}

impl TaskOutputFile {
    const fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }

    /// Writes to this process's stream of the same name. A slow reader applies backpressure to the
    /// copy and thus the agent, but delays neither signals nor the master's heartbeats.
    async fn write(self, chunk: Bytes) -> anyhow::Result<()> {
        let (done, written) = oneshot::channel();
        // Use a detached thread: with a runtime thread, a reader that never reads would prevent the
        // process from exiting.
        std::thread::spawn(move || {
            let result = match self {
                Self::Stdout => output::bytes(&chunk),
                Self::Stderr => {
                    output::error_bytes(&chunk);
                    Ok(())
                }
            };
            // There is no receiver if the copy was cancelled.
            let _ = done.send(result);
        });
        written.await.context("the writing thread failed")?
    }
}
