//! `scontrol`: holds, releases and requeues jobs. [`super::show`] has its listings.

use std::ffi::OsString;

use allotment_batch::internal::client::QueueCalls as _;
use allotment_batch::summary::JobPhase;
use allotment_proto::internal::allot::JobActionRequest;
use allotment_security::accounts::current_user;

use super::scancel::selections;
use super::{show, update};
use crate::args::{Options, OptionsEnd};
use crate::listing::jobs::{self, JobRecord};
use crate::{Invocation, SlurmError};

const OPTIONS: &str =
    "all|a cluster= clusters|M= details|d help|h hide json local oneliner|o quiet|Q verbose|v";
const KEYWORDS: &str = "show, update, hold, release, requeue, requeuehold or ping";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobChange {
    Hold,
    Release,
    Requeue,
    RequeueAndHold,
}

pub(super) async fn run(
    invocation: &Invocation<'_>,
    arguments: Vec<OsString>,
) -> anyhow::Result<u8> {
    let options = Options::parse(arguments, &[OPTIONS], OptionsEnd::Dashes)?;
    if invocation.answers_itself(&options, &[OPTIONS])? {
        return Ok(0);
    }
    options.check_cluster()?;
    let words = options.words()?;
    let (keyword, rest) = words
        .split_first()
        .map_or((String::new(), &[][..]), |it| (it.0.to_lowercase(), it.1));
    let change = match keyword.as_str() {
        "sho" | "show" => return show::run(invocation, &options, rest).await.map(|()| 0),
        "ping" => {
            let pool = invocation.pool()?;
            pool.connect().await?.site().await?;
            let line = format!("Slurmctld(primary) at {} is UP", pool.queue_url().await?);
            return invocation.output.line(&line).map(|()| 0);
        }
        "hold" | "uhold" => JobChange::Hold,
        "release" => JobChange::Release,
        "requeue" => JobChange::Requeue,
        "requeuehold" => JobChange::RequeueAndHold,
        "update" => return update::run(invocation, rest).await.map(|()| 0),
        _ => {
            return Err(SlurmError::Verbatim(format!(
                "invalid keyword: {keyword}; use {KEYWORDS}"
            ))
            .into());
        }
    };
    apply(invocation, change, rest).await.map(|()| 0)
}

/// Slurm's reason why a change does not apply to a job.
fn obstacle(change: JobChange, job: &JobRecord) -> Option<&'static str> {
    let requeues = matches!(change, JobChange::Requeue | JobChange::RequeueAndHold);
    match job.row.phase() {
        _ if job.row.end.is_some() && (!requeues || job.cluster().slurm.is_none()) => {
            Some("Job has already finished")
        }
        JobPhase::Pending => requeues.then_some("Job is pending execution"),
        _ if change == JobChange::Hold => Some("Job is no longer pending execution"),
        _ if requeues && job.cluster().slurm.is_some() && !job.settings().requeues => {
            Some("Requested operation is presently disabled")
        }
        _ => None,
    }
}

async fn apply(
    invocation: &Invocation<'_>,
    change: JobChange,
    words: &[String],
) -> anyhow::Result<()> {
    let mut request = jobs::named(Vec::new());
    for word in words {
        match word
            .split_once('=')
            .map(|(key, value)| (key.to_lowercase(), value))
        {
            Some((key, name)) if key.ends_with("name") => request.names.push(name.to_owned()),
            Some((_, ids)) => request.jobs.extend(jobs::parse_ids([ids].into_iter())?),
            None => request
                .jobs
                .extend(jobs::parse_ids([word.as_str()].into_iter())?),
        }
    }
    if request.jobs.is_empty() {
        if request.names.is_empty() {
            return Err(SlurmError::Usage("specify a job, such as 12 or 12_3".to_owned()).into());
        }
        (request.owners, request.ended_since) = (vec![current_user()], None);
    }
    let pool = invocation.pool()?;
    let mut batch = pool.connect_for_retries().await?;
    let mut records = jobs::list(&*pool, &mut batch, request).await?;
    let problem = records.iter().rev().find_map(|job| obstacle(change, job));
    records.retain(|job| obstacle(change, job).is_none());
    if records.is_empty() {
        let problem = problem.unwrap_or("Invalid job id specified");
        return Err(SlurmError::Verbatim(format!("{problem} for job {}", words.join(","))).into());
    }
    let (ended, records): (Vec<_>, Vec<_>) =
        records.into_iter().partition(|it| it.row.end.is_some());
    for selection in selections(&ended) {
        let holds = change == JobChange::RequeueAndHold;
        batch.requeue_finished(&selection.jobs, holds).await?;
    }
    for selection in selections(&records) {
        let request = JobActionRequest {
            selection,
            reason: Some(format!("{} ran scontrol", current_user())),
            ..JobActionRequest::default()
        };
        let answer = match change {
            JobChange::Hold | JobChange::RequeueAndHold => batch.queue().hold_jobs(request).await,
            JobChange::Release => batch.queue().release_jobs(request).await,
            JobChange::Requeue => batch.queue().vacate_jobs(request).await,
        };
        answer.map_err(|status| batch.call_error(&status))?;
    }
    Ok(())
}
