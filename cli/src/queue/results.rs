//! Brings the files that a task has written back into its project, directly from its agent.

use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;

use allotment_batch::internal::project::ProjectResults;
use allotment_framework_sdk::sandbox::{SandboxesError, Window};
use allotment_framework_sdk::{Sandboxes, Update};
use allotment_projects::delivery::ResultOrigin;
use allotment_projects::format_size;
use allotment_projects::internal::ResultDirectory;
use allotment_projects::task::RESULTS_FILE;
use allotment_types::{AgentId, FrameworkId, TaskId};
use anyhow::Context as _;
use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::context::CliContext;
use crate::output;
use crate::queue::pending_runs::PendingRun;

/// How long an agent may be away in the middle of a transfer.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The download waits while this many pieces are not written.
const PIECES_MAX: usize = 4;

/// Delivers the results of an `allot run` that has ended with `update`.
pub(crate) async fn of_run(
    ctx: &CliContext,
    run: PendingRun,
    update: &Update,
) -> anyhow::Result<()> {
    let is_unchanged =
        update.sandbox.as_ref().map(ProjectResults::of) == Some(ProjectResults::Unchanged);
    if update.exit.is_some()
        && !is_unchanged
        && let Err(error) = fetch(ctx, &run).await
        && (update.sandbox.is_some() || !is_not_found(&error))
    {
        return Err(error.context(format!(
            "cannot bring the files back to {}; the agent keeps them for `allot project fetch {}`",
            run.root.display(),
            run.task
        )));
    }
    run.forget();
    Ok(())
}

pub(crate) fn is_not_found(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(SandboxesError::NotFound(_)))
}

/// Delivers a task's results, and returns the number of files.
pub(crate) async fn fetch(ctx: &CliContext, run: &PendingRun) -> anyhow::Result<u64> {
    let root = File::open(&run.root).with_context(|| {
        format!(
            "cannot open {}; if you have moved it, run `allot project fetch {} DIR`",
            run.root.display(),
            run.task
        )
    })?;
    let mut directory = ResultDirectory::new(&root)?;
    directory.followed.clone_from(&run.followed);
    let number = run.task.as_str().rsplit('.').next().unwrap_or_default();
    let origin = ResultOrigin::new(format!("run{number}"), run.submitted_ns);
    let (sender, pieces) = mpsc::channel(PIECES_MAX);
    let mut archive = PieceReader(pieces, Bytes::new());
    let delivery = tokio::task::spawn_blocking(move || directory.unpack(&mut archive, &origin));
    let downloaded = download(
        &Sandboxes::new(&ctx.masters)?,
        (&run.agent, &run.framework, &run.task),
        sender,
    )
    .await;
    let delivered = delivery.await?;
    downloaded?;
    let report = delivered?;
    report
        .notes
        .iter()
        .for_each(|it| output::note(&it.to_string()));
    if report.n_files > 0 {
        output::status_line(&format!(
            "received {} file(s), {}",
            report.n_files,
            format_size(report.len)
        ));
    }
    Ok(report.n_files)
}

/// Sends the archive's pieces until it ends or their receiver stops, and resumes after an outage.
async fn download(
    sandboxes: &Sandboxes,
    (agent, framework, task): (&AgentId, &FrameworkId, &TaskId),
    sender: mpsc::Sender<Bytes>,
) -> Result<(), SandboxesError> {
    let (mut window, mut heard) = (Window::default(), Instant::now());
    loop {
        let read = async {
            let mut pieces = sandboxes
                .read(agent, framework, task, RESULTS_FILE, window)
                .await?;
            while let Some(piece) = pieces.next().await.transpose()? {
                window.offset += piece.len() as u64;
                if sender.send(piece).await.is_err() {
                    break;
                }
                heard = Instant::now();
            }
            Ok::<_, SandboxesError>(())
        };
        match read.await {
            Err(error) if error.is_temporary() && heard.elapsed() < OUTAGE_MAX => {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            result => return result,
        }
    }
}

/// The downloaded pieces, and the rest of the current one.
struct PieceReader(mpsc::Receiver<Bytes>, Bytes);

impl Read for PieceReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.1.is_empty()
            && let Some(piece) = self.0.blocking_recv()
        {
            self.1 = piece;
        }
        (&mut self.1).reader().read(buffer)
    }
}
