//! Turns the options of `sbatch`, `salloc` and `srun` into a job of the queue.
//!
//! - `options`: which options exist, and which have no equivalent. `script`: `#SBATCH` lines.
//! - `site`: partitions, features and the agents that have them.
//! - `layout`: the number and size of the nodes. `job`: the submission.

mod job;
mod layout;
pub(crate) mod options;
pub(crate) mod script;
pub(crate) mod site;

use allotment_batch::condor::CondorPool;
use allotment_batch::internal::client::submit::submit_cluster;
use allotment_batch::internal::client::{BatchConnection, Connect};
use allotment_batch::internal::job_options;
use allotment_proto::internal::allot::ClusterSubmission;
use anyhow::Context as _;

pub(crate) use self::job::{JobProgram, appends};
pub(crate) use self::layout::{gpu_count, requested_hosts};
use self::site::Site;
use crate::Invocation;
use crate::args::Options;

/// The caller's directory.
pub(crate) fn current_directory() -> anyhow::Result<String> {
    let real = std::env::current_dir().context("cannot determine the current directory")?;
    (real.into_os_string().into_string())
        .map_err(|path| anyhow::anyhow!("the directory {path:?} is not valid UTF-8; rename it"))
}

/// Builds the submission for the cluster's agents, and prints its warnings.
pub(crate) async fn prepare(
    invocation: &Invocation<'_>,
    pool: &dyn CondorPool,
    batch: &BatchConnection,
    options: &Options,
    program: &JobProgram,
) -> anyhow::Result<ClusterSubmission> {
    let mut site = Site::from(batch.site().await?);
    let mut built = job::build(options, program, &site);
    // The queue knows only the agents that are up.
    if built.is_err()
        && let Ok(agents) = pool.agents().await
    {
        site.add_agents(&agents);
        built = job::build(options, program, &site);
    }
    let (submission, mut warnings) = built?;
    if job_options::of(&submission.template).mail.is_some() && !batch.can_mail().await? {
        let text =
            "no mail will be sent: the queue's machine has no sendmail, or the queue is too old";
        warnings.push(text.to_owned());
    }
    for warning in warnings {
        invocation.say(&format!("warning: {warning}"));
    }
    Ok(submission)
}

/// Submits a job, and returns its id.
pub(crate) async fn send(
    invocation: &Invocation<'_>,
    queue: &dyn Connect,
    submission: &ClusterSubmission,
) -> anyhow::Result<u32> {
    let submitted = submit_cluster(queue, invocation.output, submission).await;
    let submitted = submitted.context("Batch job submission failed")?;
    Ok(submitted.first().map_or(0, |it| it.cluster))
}
