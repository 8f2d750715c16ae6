//! `scontrol update`: changes the time limit or the priority of jobs.

use allotment_batch::internal::client::QueueCalls as _;
use allotment_batch::internal::job_options;
use allotment_proto::internal::allot::{EditJobsRequest, JobSpec};

use super::allocation;
use super::scancel::selections;
use crate::listing::jobs::{self, JobRecord};
use crate::node::protocol::NodeMessage;
use crate::{Invocation, SlurmError, times};

/// A new time limit in seconds, where 0 means none, or a change to the current one.
#[derive(Debug, Clone, Copy)]
enum LimitChange {
    To(u32),
    By(i64),
}

impl LimitChange {
    /// Reads `TimeLimit=VALUE`, where the key or the value may have a sign.
    fn parse(key: &str, value: &str) -> Option<Self> {
        let seconds = |text: &str| times::parse_limit(text).map(i64::from);
        match (key.chars().last()?, value.split_at_checked(1)?) {
            ('+', _) => seconds(value).map(Self::By),
            ('-', _) => seconds(value).map(|n| Self::By(-n)),
            (_, ("+", rest)) => seconds(rest).map(Self::By),
            (_, ("-", rest)) if rest != "1" => seconds(rest).map(|n| Self::By(-n)),
            _ => times::parse_limit(value).map(Self::To),
        }
    }

    fn apply(self, job: &JobRecord) -> Result<u32, SlurmError> {
        let seconds = match self {
            Self::To(seconds) => return Ok(seconds),
            Self::By(change) => job.cluster().time_limit.map(|now| i64::from(now) + change),
        };
        let seconds = seconds
            .and_then(|n| u32::try_from(n).ok())
            .filter(|n| *n > 0);
        seconds.ok_or_else(|| {
            SlurmError::Rejected(format!(
                "job {} has no time limit to change by that much; give a new one",
                job.id()
            ))
        })
    }
}

pub(super) async fn run(invocation: &Invocation<'_>, words: &[String]) -> anyhow::Result<()> {
    let (mut ids, mut limit, mut priority) = (Vec::new(), None, None);
    for word in words
        .iter()
        .filter(|word| !word.eq_ignore_ascii_case("job"))
    {
        let (key, value) = word.split_once('=').unwrap_or(("jobid", word));
        let invalid =
            |expected| SlurmError::Rejected(format!("Invalid input: {word}; use {expected}"));
        let number = || value.parse::<i32>().map_err(|_| invalid("a whole number"));
        match key.to_ascii_lowercase().trim_end_matches(['+', '-']) {
            "job" | "jobid" => ids.extend(jobs::parse_ids([value].into_iter())?),
            "time" | "timelimit" => {
                let change = LimitChange::parse(key, value);
                limit =
                    Some(change.ok_or_else(|| invalid("[+|-]MINUTES, HOURS:MM:SS or UNLIMITED"))?);
            }
            "priority" => priority = Some(number()?),
            "nice" => priority = Some(number()?.saturating_neg()),
            _ => {
                return Err(invalid("TimeLimit, Priority or Nice, or submit the job again").into());
            }
        }
    }
    if ids.is_empty() || (limit.is_none() && priority.is_none()) {
        let text = "specify a job and a change, as in `scontrol update JobId=12 TimeLimit=2:00:00`";
        return Err(SlurmError::Usage(text.to_owned()).into());
    }
    let pool = invocation.pool()?;
    let mut batch = pool.connect_for_retries().await?;
    let mut records = jobs::list(&*pool, &mut batch, jobs::named(ids)).await?;
    let problem = if records.is_empty() {
        "Invalid job id specified"
    } else {
        "Job has already finished"
    };
    records.retain(|job| job.row.end.is_none());
    if records.is_empty() {
        return Err(SlurmError::Verbatim(problem.to_owned()).into());
    }
    for jobs in records.chunk_by(|a, b| a.cluster().time_limit == b.cluster().time_limit) {
        let mut changes = JobSpec {
            priority,
            ..JobSpec::default()
        };
        let seconds = limit.map(|it| it.apply(&jobs[0])).transpose()?;
        if seconds.is_some() {
            job_options::of_mut(&mut changes).time_limit_seconds = seconds;
        }
        for selection in selections(jobs) {
            let request = EditJobsRequest {
                selection,
                changes: changes.clone(),
            };
            let answer = batch.queue().edit_jobs(request).await;
            answer.map_err(|status| batch.call_error(&status))?;
        }
        let Some(seconds) = seconds else { continue };
        let message = NodeMessage::TimeLimit(Some(seconds).filter(|n| *n > 0));
        for job in jobs
            .iter()
            .filter(|it| it.settings().warning.is_some() && !it.row.tasks.is_empty())
        {
            if !matches!(allocation::send(&*pool, job, &message).await, Ok(true)) {
                invocation.say(&format!(
                    "warning: the --signal of job {} keeps its old time",
                    job.id()
                ));
            }
        }
    }
    Ok(())
}
