//! A running job from outside: requests one, waits for it, and sends messages to its supervisor.
//!
//! Messages go through the agent's exec sessions, so they have the cluster's permissions, TLS and relay.

use std::time::Duration;

use allotment_batch::condor::{CondorPool, TaskCommand};
use allotment_batch::internal::client::BatchConnection;
use allotment_batch::internal::client::interactive::{InterruptSignals, remove_cluster};
use allotment_batch::summary::{JobPhase, JobReference};
use anyhow::{Context as _, bail, ensure};
use tokio::time::Instant;

use crate::args::Options;
use crate::listing::jobs::{self, JobRecord};
use crate::node::protocol::{Exit, NodeMessage};
use crate::submit::{self, JobProgram};
use crate::{Invocation, SlurmError, node, step};

/// A shorter wait needs no message.
const NOTICE_AFTER: Duration = Duration::from_secs(1);
const POLL_MAX: Duration = Duration::from_secs(2);

/// Looks one job up, whether it has ended or not.
pub(super) async fn find(
    pool: &dyn CondorPool,
    batch: &mut BatchConnection,
    job: JobReference,
) -> anyhow::Result<JobRecord> {
    let mut found = jobs::list(pool, batch, jobs::named(vec![job])).await?;
    // The last job of an array has the array's id.
    found.retain(|it| job.index.is_some() || it.raw_id() == job.id);
    let missing =
        || SlurmError::Rejected(format!("Invalid job id specified: {}; see squeue", job.id));
    Ok(found.pop().ok_or_else(missing)?)
}

/// How a job has ended, as a clause.
pub(super) fn ending(job: &JobRecord) -> String {
    let reason = job.row.reason.as_ref().map(|reason| format!(": {reason}"));
    format!(
        "job {} is {}{}",
        job.id(),
        job.state().0,
        reason.unwrap_or_default()
    )
}

/// Submits an allocation, and waits until it runs. An interrupt removes it.
pub(super) async fn request(
    invocation: &Invocation<'_>,
    pool: &dyn CondorPool,
    batch: &mut BatchConnection,
    options: &Options,
    name: String,
) -> anyhow::Result<JobRecord> {
    let program = JobProgram {
        name,
        ..JobProgram::default()
    };
    let patience = step::immediate(options)?;
    let submission = submit::prepare(invocation, pool, batch, options, &program).await?;
    let mut signals = InterruptSignals::listen()?;
    let id = submit::send(invocation, pool, &submission).await?;
    let say = |text: &str| {
        if !options.has("quiet") {
            invocation.say(&format!("job {id} {text}"));
        }
    };
    let (started, mut has_waited) = (Instant::now(), false);
    let problem = loop {
        let job = find(pool, batch, JobReference { id, index: None }).await?;
        let is_pending = job.row.phase() == JobPhase::Pending;
        ensure!(job.row.end.is_none(), "{}", ending(&job));
        if !job.row.tasks.is_empty() {
            has_waited.then(|| say("has been allocated resources"));
            return Ok(job);
        }
        if is_pending && patience.is_some_and(|patience| started.elapsed() > patience) {
            break "Unable to allocate resources: Requested nodes are busy".to_owned();
        }
        if is_pending
            && started.elapsed() > NOTICE_AFTER
            && !std::mem::replace(&mut has_waited, true)
        {
            say(&format!(
                "queued and waiting for resources; `allot why {id}` explains the wait"
            ));
        }
        tokio::select! {
            () = tokio::time::sleep((started.elapsed() / 8).clamp(Duration::from_millis(2), POLL_MAX)) => {}
            _ = signals.next() => break format!("Job allocation {id} has been revoked"),
        }
    };
    remove_cluster(pool, id).await?;
    bail!(problem)
}

/// The command that runs `allot job-node WORDS` on a node of a job.
pub(super) fn node_command(
    job: &JobRecord,
    node: usize,
    words: &[String],
) -> anyhow::Result<TaskCommand> {
    ensure!(
        job.cluster().partition.is_some(),
        "job {} was not submitted with Slurm's commands",
        job.id()
    );
    let task = job.row.tasks.get(node).filter(|_| job.row.end.is_none());
    Ok(TaskCommand {
        task: task.with_context(|| ending(job))?.clone(),
        arguments: node::command_line(words),
        ..TaskCommand::default()
    })
}

/// Sends a message to a job's first node, and returns whether it was accepted.
pub(super) async fn send(
    pool: &dyn CondorPool,
    job: &JobRecord,
    message: &NodeMessage,
) -> anyhow::Result<bool> {
    let words = ["send".to_owned(), serde_json::to_string(message)?];
    Ok(pool.exec(node_command(job, 0, &words)?).await? == 0)
}

/// Ends an allocation with an exit code, or else removes it.
pub(super) async fn release(
    pool: &dyn CondorPool,
    job: &JobRecord,
    code: u8,
) -> anyhow::Result<()> {
    match send(pool, job, &NodeMessage::Release(Exit::Code(code))).await {
        Ok(true) => Ok(()),
        _ => remove_cluster(pool, job.cluster().id).await,
    }
}
