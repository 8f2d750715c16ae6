//! Downloads the output that waits in the queue, and then removes it there.

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_proto::internal::allot::{
    JobActionRequest, JobId, JobSelection, JobView, ListHistoryRequest, ListJobsRequest,
};

use super::newer_files::{FetchedJob, NewerFiles};
use super::remarks::{FetchRemarks, JobOutcome};
use super::summaries::resuming;
use super::{BatchConnection, Connect, spool};
use crate::internal::client::QueueCalls as _;
use crate::internal::core::job::JobKey;
use crate::internal::core::outside_machine::is_spooled_automatically;
use crate::internal::job_options;
use crate::internal::project::NOTES_PREFIX;

/// This many jobs are removed with one call. After an interruption they are fetched again.
const REMOVAL_BATCH: usize = 500;
/// How many notes of a cluster are returned. With more, their file stays.
const NOTES_MAX: usize = 10;

/// Whose output is fetched. A path means a file of the submit machine, so the default is that one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum FetchScope {
    /// The jobs of this machine that were submitted without `-spool`.
    Automatic,
    /// Also those with `-spool`.
    ThisHost,
    /// Also those of other machines.
    AnyHost,
}

/// What a fetch has done.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct FetchReport {
    pub n_jobs: usize,
    /// Each cluster that was fetched, with its directory.
    pub clusters: BTreeSet<(u32, PathBuf)>,
    /// The machines of the jobs that were skipped.
    pub other_hosts: BTreeSet<String>,
    /// The error for a job of another user.
    pub denied: Option<anyhow::Error>,
}

/// A report, and the files that have not arrived at their paths.
#[derive(Debug)]
pub struct FetchOutcome {
    pub report: FetchReport,
    /// They name the files that were newer than a job's or did not come back, and the output that a
    /// wait does not download.
    pub notes: Vec<String>,
    /// The error that has ended the fetch, or that for the first job whose files could not be
    /// written. The output that it concerns still waits.
    pub failure: Option<anyhow::Error>,
}

/// Fetches the output of the selected jobs that have finished, oldest first. A file stays if it has
/// changed more than `margin` after its job ended.
pub async fn fetch(
    queue: &dyn Connect,
    batch: &mut BatchConnection,
    selection: &JobSelection,
    scope: FetchScope,
    margin: Option<Duration>,
) -> anyhow::Result<FetchOutcome> {
    let (mut report, mut denied) = (FetchReport::default(), BTreeSet::new());
    let host = nix::unistd::gethostname().unwrap_or_default();
    let newer = tokio::sync::Mutex::new(NewerFiles::with_margin(margin));
    let (mut unwritten, mut n_requested, mut fetched_jobs) = (None, 0, FetchRemarks::default());
    let mut missing = BTreeSet::new();
    let waiting = resuming(queue, batch, async |batch, _| list(batch, selection).await).await?;
    let mut fetch_batch = async |jobs: &[SpooledJob]| {
        let mut removal = JobActionRequest {
            discard_output: Some(true),
            ..JobActionRequest::default()
        };
        for job in jobs {
            match (&job.host, scope) {
                _ if denied.contains(&job.id.cluster) => continue,
                (_, FetchScope::Automatic) if !job.is_automatic => {
                    n_requested += 1;
                    continue;
                }
                (Some(other), FetchScope::Automatic | FetchScope::ThisHost) if **other != *host => {
                    report.other_hosts.insert(other.clone());
                    continue;
                }
                _ => {}
            }
            if job.has_project && !job.directory.exists() {
                missing.insert(job.directory.clone());
            }
            let fetched = resuming(queue, batch, async |batch, _| {
                spool::fetch(batch, &job.fetched, &mut *newer.lock().await).await
            });
            let refusal = match fetched.await {
                Err(error) if error.is::<std::io::Error>() => {
                    let id = JobKey::from(&job.id);
                    unwritten.get_or_insert_with(|| {
                        anyhow::anyhow!(
                            "{error:#}; fix that and run `allot job fetch {id}`, or discard the \
                             output with `allot job rm --discard-output {id}`"
                        )
                    });
                    continue;
                }
                result => result?,
            };
            if let Some(status) = refusal {
                denied.insert(job.id.cluster);
                report.denied = Some(batch.call_error(&status));
                batch.take_failure();
                continue;
            }
            report
                .clusters
                .insert((job.id.cluster, job.directory.clone()));
            removal.selection.jobs.push(job.id);
            fetched_jobs.add(&job.outcome);
        }
        report.n_jobs += removal.selection.jobs.len();
        newer.lock().await.sync()?;
        remove(queue, batch, removal).await
    };
    // The notes must survive an error, because a later fetch would not rename those files again.
    let mut failure = None;
    for jobs in waiting.chunks(REMOVAL_BATCH) {
        if let Err(error) = fetch_batch(jobs).await {
            failure = Some(error);
            break;
        }
    }
    let mut notes = newer.into_inner().into_notes();
    notes.extend(missing.iter().filter(|it| it.exists()).map(|it| {
        format!(
            "the project {} had been moved or deleted, so it is created again for the results",
            it.display()
        )
    }));
    // A wait reports on all jobs itself, spooled or not.
    if scope != FetchScope::Automatic {
        notes.extend(fetched_jobs.into_notes());
    }
    if n_requested > 0 {
        notes.push(format!(
            "the output of {n_requested} job(s) waits in the cluster, because they were spooled on \
             request; download it with `allot job fetch`"
        ));
    }
    Ok(FetchOutcome {
        report,
        notes,
        failure: failure.or(unwritten),
    })
}

/// Fetches what the selected jobs in these `states` have written in their projects so far. The jobs
/// stay as they are.
pub async fn fetch_unfinished(
    batch: &mut BatchConnection,
    selection: &JobSelection,
    (states, scope): (&[&str], FetchScope),
) -> anyhow::Result<FetchOutcome> {
    /// A file that shrinks while it is read ends an attempt.
    const ATTEMPTS: usize = 3;
    let mut request = ListJobsRequest {
        selection: Some(selection.clone()),
        states: states.iter().map(|it| (*it).to_owned()).collect(),
        whole: Some(true),
        ..ListJobsRequest::default()
    };
    let host = nix::unistd::gethostname().unwrap_or_default();
    let (mut report, mut newer, mut failure) =
        (FetchReport::default(), NewerFiles::default(), None);
    loop {
        let page = batch.queue().list_jobs(request.clone()).await;
        let page = page.map_err(|it| batch.call_error(&it))?.into_inner();
        for job in page.jobs.iter().filter(|it| it.starts > 0) {
            let Some(spec) = job
                .spec
                .as_deref()
                .filter(|it| crate::internal::project::is_in(it))
            else {
                continue;
            };
            if let Some(other) = &job_options::of(spec).submit_host
                && **other != *host
                && scope != FetchScope::AnyHost
            {
                report.other_hosts.insert(other.clone());
                continue;
            }
            let mut fetched = spool::fetch(batch, &job.into(), &mut newer).await;
            for _ in 1..ATTEMPTS {
                if fetched.is_err() {
                    fetched = spool::fetch(batch, &job.into(), &mut newer).await;
                }
            }
            match fetched {
                Ok(None) => report.n_jobs += 1,
                Ok(Some(status)) => report.denied = Some(batch.call_error(&status)),
                Err(error) => drop(failure.get_or_insert(error)),
            }
            report
                .clusters
                .insert((job.cluster, spec.initial_dir().into()));
        }
        request.after = page.jobs.last().map(|it| JobId {
            cluster: it.cluster,
            proc: it.proc,
        });
        if !page.more {
            newer.sync()?;
            let notes = newer.into_notes();
            return Ok(FetchOutcome {
                report,
                notes,
                failure,
            });
        }
    }
}

async fn remove(
    queue: &dyn Connect,
    batch: &mut BatchConnection,
    mut removal: JobActionRequest,
) -> anyhow::Result<()> {
    while !removal.selection.jobs.is_empty() {
        let Err(status) = batch.queue().remove_jobs(removal.clone()).await else {
            break;
        };
        // The queue removes jobs without output by itself, and one unknown job fails the call.
        let left = resuming(queue, batch, async |batch, _| {
            list(batch, &removal.selection).await
        })
        .await?;
        if left.len() == removal.selection.jobs.len()
            && !crate::internal::protocol::is_interrupted(&status)
        {
            return Err(batch.call_error(&status));
        }
        removal.selection.jobs = left.iter().map(|it| it.id).collect();
    }
    Ok(())
}

/// Whether the spool has output of the selected jobs.
pub async fn is_waiting(batch: &mut BatchConnection, selection: &JobSelection) -> bool {
    let request = ListHistoryRequest {
        limit: Some(1),
        ..left_in_queue(selection)
    };
    let page = batch.queue().list_history(request).await;
    let mut jobs = page.into_iter().flat_map(|it| it.into_inner().jobs);
    jobs.any(|job| job.spec.is_some_and(|it| it.spool.is_some()))
}

/// The note on a recent or held job of the user whose output waits for this directory.
pub async fn waiting_note(batch: &mut BatchConnection, directory: &Path) -> Option<String> {
    /// Each command with a project reads these, and they include those of other users.
    const JOBS_MAX: u32 = 100;
    let ended = ListHistoryRequest {
        left: Some(true),
        limit: Some(JOBS_MAX),
        ..ListHistoryRequest::default()
    };
    let held = ListJobsRequest {
        states: vec!["held".to_owned()],
        limit: Some(JOBS_MAX),
        whole: Some(true),
        ..ListJobsRequest::default()
    };
    let (mut one, mut other, user) = (batch.queue(), batch.queue(), super::user());
    let (ended, held) = tokio::join!(one.list_history(ended), other.list_jobs(held));
    let is_own = |it: &JobView| it.owner == user && Path::new(&it.initial_dir) == directory;
    let has_files =
        |it: &JobView| it.starts > 0 && it.spec.as_ref().is_some_and(|it| it.spool.is_some());
    if let Some(JobView { cluster, .. }) = ended.ok()?.into_inner().jobs.into_iter().find(is_own) {
        return Some(format!(
            "the files of the earlier job {cluster} have not come back, so this command lacks them; `allot job fetch {cluster}` gets them"
        ));
    }
    let mut held = held.ok()?.into_inner().jobs.into_iter();
    let cluster = held.find(|it| is_own(it) && has_files(it))?.cluster;
    Some(format!(
        "this command lacks the files of the held job {cluster}, unless you have run `allot job fetch {cluster}`"
    ))
}

fn left_in_queue(selection: &JobSelection) -> ListHistoryRequest {
    ListHistoryRequest {
        selection: Some(selection.clone()),
        left: Some(true),
        whole: Some(true),
        ..ListHistoryRequest::default()
    }
}

/// A finished job whose output is in the spool.
struct SpooledJob {
    id: JobId,
    host: Option<String>,
    is_automatic: bool,
    has_project: bool,
    directory: PathBuf,
    fetched: FetchedJob,
    outcome: JobOutcome,
}

async fn list(
    batch: &mut BatchConnection,
    selection: &JobSelection,
) -> anyhow::Result<Vec<SpooledJob>> {
    let (mut request, mut jobs) = (left_in_queue(selection), Vec::new());
    loop {
        let page = batch.queue().list_history(request.clone()).await;
        let page = page.map_err(|it| batch.call_error(&it))?.into_inner();
        jobs.extend(page.jobs.into_iter().filter_map(|job| {
            let spec = job.spec.as_ref().filter(|it| it.spool.is_some())?;
            Some(SpooledJob {
                id: JobId {
                    cluster: job.cluster,
                    proc: job.proc,
                },
                is_automatic: is_spooled_automatically(spec),
                has_project: crate::internal::project::is_in(spec),
                host: job_options::of(spec).submit_host.clone(),
                directory: spec.initial_dir().into(),
                fetched: FetchedJob::from(&job),
                outcome: JobOutcome::from(&job),
            })
        }));
        if !page.more {
            jobs.reverse();
            return Ok(jobs);
        }
        request.before = page.next_before;
    }
}

/// Takes the notes that a cluster's deliveries have left in a project's directory.
pub fn take_notes(directory: &Path, cluster: u32) -> Vec<String> {
    let path = directory.join(format!("{NOTES_PREFIX}{cluster}"));
    let Ok(file) = crate::owner::read(None, &path) else {
        return Vec::new();
    };
    // The jobs of an array often have the same note.
    let (mut positions, mut counted) = (BTreeMap::new(), Vec::<(String, BTreeSet<String>)>::new());
    for line in std::io::BufReader::new(file).lines().map_while(Result::ok) {
        let (job, text) = line.split_once(": ").unwrap_or(("", &line));
        let position = *positions.entry(text.to_owned()).or_insert(counted.len());
        if position == counted.len() {
            counted.push((line.clone(), BTreeSet::new()));
        }
        counted[position].1.insert(job.to_owned());
    }
    let mut lines = counted
        .into_iter()
        .map(|(line, jobs)| match jobs.len() - 1 {
            0 => line,
            n => format!("{line} (also {n} more job(s))"),
        });
    let mut notes = Vec::from_iter(lines.by_ref().take(NOTES_MAX));
    match lines.count() {
        0 => drop(std::fs::remove_file(path)),
        n => notes.push(format!("{} has {n} more notes", path.display())),
    }
    notes
}
