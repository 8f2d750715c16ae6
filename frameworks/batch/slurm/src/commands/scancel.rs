//! `scancel`.

use std::ffi::OsString;

use allotment_batch::internal::client::BatchConnection;
use allotment_batch::internal::client::QueueCalls as _;
use allotment_batch::internal::protocol::UID_HEADER;
use allotment_batch::summary::{JobPhase, SummaryRequest};
use allotment_proto::internal::allot::{JobActionRequest, JobId, JobSelection};
use allotment_security::accounts::current_user;
use nix::sys::signal::Signal;
use tonic::{Code, Request};

use super::allocation;
use super::squeue::{owners, retain_matching};
use crate::args::{Options, OptionsEnd, own_variable};
use crate::listing::jobs::{self, JobRecord};
use crate::node::protocol::{NodeMessage, SignalTarget};
use crate::{Invocation, SlurmError, values};

const OPTIONS: &str = "account|A= batch|b cluster= clusters|M= ctld full|f hurry|H jobname= me name|n= \
    nodelist|w= partition|p= qos|q= quiet|Q signal|s= state|t= user|u= verbose|v wckey=";
const VARIABLES: &str = "SCANCEL_ACCOUNT=account SCANCEL_NAME=name SCANCEL_PARTITION=partition \
    SCANCEL_STATE=state SCANCEL_USER=user";
const FILTERS: [&str; 10] = [
    "account",
    "jobname",
    "me",
    "name",
    "nodelist",
    "partition",
    "qos",
    "state",
    "user",
    "wckey",
];
/// The most jobs in one request to the queue.
const SELECTION_MAX: usize = 100_000;

/// The selections that together have these jobs.
pub(super) fn selections(records: &[JobRecord]) -> Vec<JobSelection> {
    let jobs = records.iter().flat_map(|job| {
        let cluster = job.cluster().id;
        job.row.indices.iter().map(move |proc| JobId {
            cluster,
            proc: *proc,
        })
    });
    let jobs = Vec::from_iter(jobs);
    let selections = jobs.chunks(SELECTION_MAX).map(|jobs| JobSelection {
        jobs: jobs.to_vec(),
        ..JobSelection::default()
    });
    selections.collect()
}

/// Removes jobs. Returns `false` if one of them has just ended, and so none was removed.
async fn remove(batch: &mut BatchConnection, selection: JobSelection) -> anyhow::Result<bool> {
    let mut request = Request::new(JobActionRequest {
        selection,
        reason: Some(format!("{} ran scancel", current_user())),
        discard_output: Some(false),
        ..JobActionRequest::default()
    });
    request
        .metadata_mut()
        .insert(UID_HEADER, nix::unistd::getuid().as_raw().into());
    match batch.queue().remove_jobs(request).await {
        Err(status) if status.code() == Code::NotFound => Ok(false),
        result => result
            .map(|_| true)
            .map_err(|status| batch.call_error(&status)),
    }
}

/// The requests that remove these jobs. Only running jobs are likely to end meanwhile.
fn removals(records: &[JobRecord], is_whole: impl Fn(u32) -> bool) -> Vec<JobSelection> {
    let (whole, mut parts): (Vec<_>, Vec<_>) = records
        .iter()
        .cloned()
        .partition(|it| is_whole(it.cluster().id));
    let mut clusters = Vec::from_iter(whole.iter().map(|job| job.cluster().id));
    clusters.dedup();
    let running = Vec::from_iter(parts.extract_if(.., |job| job.row.phase() != JobPhase::Pending));
    let whole = JobSelection {
        clusters,
        ..JobSelection::default()
    };
    [vec![whole], selections(&parts), selections(&running)].concat()
}

/// A script can run before the queue hears of its start, so a signal waits for that.
const START_POLLS: u32 = 100;
const START_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(100);

fn is_starting(job: &JobRecord) -> bool {
    job.row.phase() == JobPhase::Running && job.row.tasks.is_empty()
}

pub(super) async fn run(
    invocation: &Invocation<'_>,
    arguments: Vec<OsString>,
) -> anyhow::Result<u8> {
    let mut options = Options::parse(arguments, &[OPTIONS], OptionsEnd::Dashes)?;
    if invocation.answers_itself(&options, &[OPTIONS])? {
        return Ok(0);
    }
    options.add_defaults(VARIABLES, own_variable);
    options.check_cluster()?;
    let signal = options.value("signal", "a name such as USR1, or a number", values::signal)?;
    let (mut ids, mut steps) = (Vec::new(), Vec::new());
    for text in options
        .words()?
        .iter()
        .flat_map(|list| values::split_jobs(list))
    {
        let invalid = || SlurmError::Rejected(format!("Invalid job id {text}"));
        match values::jobs(text).ok_or_else(invalid)? {
            (jobs, None) => ids.extend(jobs),
            (jobs, Some("batch")) => steps.push((jobs, SignalTarget::Script)),
            (jobs, Some(step)) => steps.push((
                jobs,
                SignalTarget::Step(step.parse().map_err(|_| invalid())?),
            )),
        }
    }
    let filters_all = ids.is_empty() && steps.is_empty();
    if filters_all && options.last_of(&FILTERS).is_none() {
        return Err(SlurmError::Rejected("No job identification provided".to_owned()).into());
    }
    let states = jobs::parse_states(&options.list(&["state"]))?;
    let pool = invocation.pool()?;
    let mut batch = pool.connect_for_retries().await?;
    let find = async |batch: &mut BatchConnection, ids: &[_]| {
        let mut owners = owners(&options);
        if owners.is_empty() && ids.is_empty() && !nix::unistd::getuid().is_root() {
            owners.push(current_user());
        }
        let request = SummaryRequest {
            owners,
            names: options.list(&["name", "jobname"]),
            ended_since: None,
            ..jobs::named(ids.to_vec())
        };
        let mut records = jobs::list(&*pool, batch, request).await?;
        records.retain(|job| states.is_empty() || states.contains(job.state().0));
        retain_matching(&mut records, &options)?;
        anyhow::Ok(records)
    };
    let kill = Signal::SIGKILL as i32;
    let target = match options.last_of(&["batch", "full"]) {
        Some("batch") => SignalTarget::Script,
        Some(_) => SignalTarget::All,
        None => SignalTarget::Steps,
    };
    let has_jobs = filters_all || !ids.is_empty();
    if has_jobs && signal.is_some_and(|signal| signal != kill) {
        steps.push((ids, target));
    } else if has_jobs {
        let named = std::collections::BTreeSet::from_iter(
            ids.iter().filter(|it| it.index.is_none()).map(|it| it.id),
        );
        let selects_all = states.is_empty() && !options.has("nodelist");
        let is_whole = |id| selects_all && (filters_all || named.contains(&id));
        let mut is_done = false;
        while !std::mem::replace(&mut is_done, true) {
            for selection in removals(&find(&mut batch, &ids).await?, is_whole) {
                is_done &= remove(&mut batch, selection).await?;
            }
        }
    }
    let (mut code, mut starting) = (0, None);
    for (ids, target) in steps {
        let mut found = find(&mut batch, &ids).await?;
        for _ in 0..START_POLLS {
            if !found.iter().any(is_starting) {
                break;
            }
            tokio::time::sleep(START_POLL_INTERVAL).await;
            found = find(&mut batch, &ids).await?;
        }
        starting =
            starting.or_else(|| Some(found.iter().find(|job| is_starting(job))?.cluster().id));
        for job in found.iter().filter(|job| !job.row.tasks.is_empty()) {
            let message = NodeMessage::Signal(signal.unwrap_or(kill), target);
            code |= u8::from(!allocation::send(&*pool, job, &message).await?);
        }
    }
    if let Some(id) = starting {
        let cause = format!("Job {id} is still starting and got no signal; try again when it runs");
        return Err(SlurmError::Rejected(cause).into());
    }
    Ok(code)
}
