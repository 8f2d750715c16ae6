//! `condor_submit -interactive`: a job that waits while a shell runs in its container.

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use allotment_proto::internal::allot::{
    FileTransfer, JobId, JobSpec, JobView, ProcRun, ShowJobRequest, StringList,
};
use anyhow::bail;

use super::{CondorPool, TaskCommand};
use crate::internal::client::QueueCalls as _;
use crate::internal::client::interactive::{InterruptSignals, remove_cluster, user_shell};
use crate::internal::client::submit::submit_cluster;
use crate::internal::client::{BatchClientError, CommandOutput};
use crate::internal::core::sharing::expects_transfer;
use crate::internal::submit::{Submission, spec};

/// Goes before the submit file, which need not name a program.
pub(super) const DEFAULT_PROGRAM: &str = "executable = /bin/sh\n";
const POLL: Duration = Duration::from_millis(100);

/// Waits three minutes for the shell, and then for its exit. The marker is not an output file.
const JOB_SCRIPT: &str = "f=$_CONDOR_SCRATCH_DIR/.allot_shell; n=0; \
    until [ -s \"$f\" ] || [ $((n += 1)) -gt 180 ]; do sleep 1; done; \
    read -r pid < \"$f\" && while kill -0 \"$pid\" 2> /dev/null; do sleep 1; done; rm -f \"$f\"";
/// Its arguments are the directory and the shell.
const SHELL_SCRIPT: &str = "echo $$ > \"$_CONDOR_SCRATCH_DIR/.allot_shell\"; cd \"$1\" || exit; \
    [ -x \"$2\" ] && exec \"$2\"; exec /bin/sh";

/// Replaces a job's program with one that waits. It runs in place unless it transfers files.
fn wait_instead(job: &mut JobSpec) {
    if job.container.is_none() && job.file_transfer() != FileTransfer::Yes && !expects_transfer(job)
    {
        job.set_file_transfer(FileTransfer::No);
    }
    if let Some(container) = &mut job.container {
        container.override_entrypoint = Some(true);
    }
    (job.executable, job.transfer_executable) = (Some("/bin/sh".to_owned()), Some(false));
    let items = vec!["-c".to_owned(), JOB_SCRIPT.to_owned()];
    job.arguments = Some(StringList { items });
    (job.input, job.output, job.error, job.max_retries) = (None, None, None, None);
    crate::internal::job_options::set_policy(job, "OnExitRemove", true);
}

pub(super) async fn run(
    pool: &dyn CondorPool,
    output: &dyn CommandOutput,
    mut submission: Submission,
) -> anyhow::Result<ExitCode> {
    let Some(mut cluster) = submission.clusters.drain(..).next() else {
        return Err(BatchClientError::Usage("the file has no `queue`; add one".to_owned()).into());
    };
    let first = cluster.procs.first().and_then(|it| it.changes.as_ref());
    let mut job = spec::of_proc(&cluster.template, first, 0);
    wait_instead(&mut job);
    let is_in_place = job.file_transfer() == FileTransfer::No;
    let directory = if is_in_place { job.initial_dir() } else { "." }.to_owned();
    // An image has its own paths.
    let is_passed = |name: &str| {
        !crate::internal::core::is_run_variable(name) && (job.container.is_none() || name == "TERM")
    };
    let own = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let mut variables = Vec::from_iter(own.filter(|(name, _)| is_passed(name)));
    variables.retain(|(name, _)| {
        !job.environment
            .iter()
            .flat_map(|it| &it.items)
            .any(|it| it.name == *name)
    });
    (cluster.cluster, cluster.template, cluster.tables) = (None, job, Vec::new());
    cluster.procs = vec![ProcRun {
        count: 1,
        changes: None,
    }];
    let mut signals = InterruptSignals::listen()?;
    let id = submit_cluster(pool, output, &cluster)
        .await?
        .first()
        .map_or(0, |it| it.cluster);
    output.line(&format!(
        "Submitting job(s).\n1 job(s) submitted to cluster {id}.\nWaiting for job to start..."
    ))?;
    let arguments = [
        "/bin/sh",
        "-c",
        SHELL_SCRIPT,
        "sh",
        &directory,
        &user_shell(),
    ];
    let session = async {
        let task = tokio::select! {
            task = started_task(pool, id) => task?,
            _ = signals.next() => bail!("interrupted before job {id} started"),
        };
        pool.exec(TaskCommand {
            task,
            arguments: arguments.map(str::to_owned).into(),
            variables,
            reads_stdin: true,
            has_terminal: std::io::stdin().is_terminal(),
        })
        .await
    };
    let code = session.await;
    if code.is_err() {
        remove_cluster(pool, id).await?;
    }
    code.map(ExitCode::from)
}

/// Waits until the program of a cluster's first job runs.
async fn started_task(pool: &dyn CondorPool, cluster: u32) -> anyhow::Result<String> {
    let (batch, mut delay) = (pool.connect().await?, POLL / 10);
    loop {
        let request = crate::summary::SummaryRequest {
            jobs: vec![crate::summary::JobReference {
                id: cluster,
                index: None,
            }],
            unfinished: true,
            ..Default::default()
        };
        let rows = batch
            .summarize(request)
            .await?
            .clusters
            .into_iter()
            .flat_map(|it| it.rows);
        if let Some(task) = rows.flat_map(|row| row.tasks).next() {
            return Ok(task);
        }
        let answer = batch
            .queue()
            .show_job(ShowJobRequest {
                job: JobId { cluster, proc: 0 },
            })
            .await;
        let JobView { state, reason, .. } =
            answer.map_err(|it| batch.call_error(&it))?.into_inner();
        if !["idle", "running"].contains(&state.as_str()) {
            bail!(
                "job {cluster} is {state}: {}",
                reason.as_deref().unwrap_or("it has no /bin/sh")
            );
        }
        tokio::time::sleep(delay).await;
        delay = (delay + delay / 4).min(POLL * 10);
    }
}
