//! `allot job fetch`, and the same step at the end of a wait.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use allotment_batch::internal::client::QueueCalls as _;
use allotment_batch::internal::client::fetch::{
    FetchOutcome, FetchReport, FetchScope, fetch, fetch_unfinished, take_notes,
};
use allotment_batch::internal::client::{BatchConnection, Connect as _};
use allotment_proto::allot::{JobSelection, WaitJobsRequest};
use serde_json::json;

use crate::context::CliContext;
use crate::exit::usage;
use crate::output;

/// Arguments of `allot job fetch`.
#[derive(Debug, clap::Args)]
pub(super) struct JobFetchArgs {
    /// Job ids, as CLUSTER or CLUSTER.PROC [default: all your jobs]
    jobs: Vec<String>,
    /// Also fetch the jobs that you have submitted on other machines, to the same paths on this one
    #[arg(long)]
    any_host: bool,
}

pub(super) async fn run(ctx: &CliContext, args: JobFetchArgs) -> anyhow::Result<ExitCode> {
    let mut selection = super::selection(&args.jobs)?;
    selection.all = Some(args.jobs.is_empty());
    let scope = if args.any_host {
        FetchScope::AnyHost
    } else {
        FetchScope::ThisHost
    };
    let mut batch = ctx.connect_for_retries().await?;
    let n_unfinished = match selection.all() {
        true => None,
        false => Some(count_unfinished(&mut batch, &selection).await?),
    };
    let mut n_partial = 0;
    if n_unfinished.is_some_and(|it| it > 0) {
        let partial = fetch_unfinished(&mut batch, &selection, (&[], scope)).await?;
        print_notes(&partial, &selection);
        let report = partial.report;
        if let Some(error) =
            (partial.failure.or_else(|| other_hosts(&report).map(usage))).or(report.denied)
        {
            return Err(error);
        }
        n_partial = report.n_jobs;
    }
    let outcome = fetch(ctx, &mut batch, &selection, scope, Some(Duration::ZERO)).await?;
    print_notes(&outcome, &selection);
    let report = outcome.report;
    if let Some(error) = outcome.failure {
        let n = report.n_jobs;
        return Err(error.context(format!("fetched the output of only {n} job(s)")));
    }
    if let Some(error) = (other_hosts(&report).map(usage)).or(report.denied)
        && !selection.all()
    {
        return Err(error);
    }
    let mut message = format!("fetched the output of {} job(s)", report.n_jobs);
    if n_partial > 0 {
        message += &format!(", and what {n_partial} more have written so far");
    }
    if let Some(n @ 1..) = n_unfinished {
        message += &format!("; {n} have not finished, so fetch again after `allot job wait`");
    } else if report.n_jobs == 0 && n_unfinished.is_some() {
        message += "; none waits in the cluster: it was delivered already, there was none, or it was removed with its job";
    }
    output::done(
        ctx.output,
        json!({ "fetched": report.n_jobs, "unfinished": n_unfinished, "partial": n_partial }),
        &message,
    )?;
    Ok(ExitCode::SUCCESS)
}

/// The first event of a wait has the counts, and the call fails for an unknown job.
async fn count_unfinished(
    batch: &mut BatchConnection,
    selection: &JobSelection,
) -> anyhow::Result<u32> {
    let selection = selection.clone();
    let first = async {
        batch
            .queue()
            .wait_jobs(WaitJobsRequest { selection })
            .await?
            .into_inner()
            .message()
            .await
    };
    let first = first
        .await
        .map_err(|it| batch.call_error(&it))?
        .unwrap_or_default();
    Ok(first.total().saturating_sub(first.ended_before()))
}

/// Fetches the output of awaited jobs, if the queue could not write it to this machine itself. A
/// file stays if it has changed more than `margin` after its job ended.
pub(super) async fn after_wait(
    ctx: &CliContext,
    batch: &mut BatchConnection,
    selection: &JobSelection,
    margin: Duration,
) -> anyhow::Result<()> {
    let outcome = fetch(ctx, batch, selection, FetchScope::Automatic, Some(margin)).await?;
    print_notes(&outcome, selection);
    other_hosts(&outcome.report).inspect(|it| output::note(it));
    outcome.failure.map_or(Ok(()), Err)
}

/// Fetches what the held jobs of a wait have written in their projects.
pub(super) async fn of_held(
    batch: &mut BatchConnection,
    selection: &JobSelection,
) -> anyhow::Result<()> {
    let outcome = fetch_unfinished(batch, selection, (&["held"], FetchScope::ThisHost)).await?;
    print_notes(&outcome, selection);
    outcome
        .failure
        .inspect(|error| output::note(&format!("{error:#}")));
    Ok(())
}

fn other_hosts(report: &FetchReport) -> Option<String> {
    let host = report.other_hosts.first()?;
    Some(format!(
        "the output waits for machine {host}, where the jobs were submitted; run `allot job fetch` \
         there, or here with --any-host"
    ))
}

fn print_notes(outcome: &FetchOutcome, selection: &JobSelection) {
    outcome.notes.iter().for_each(|note| output::note(note));
    // The queue may have delivered the results itself, to a project around the current directory.
    let (mut places, current) = (
        outcome.report.clusters.clone(),
        std::env::current_dir().unwrap_or_default(),
    );
    let named = selection.jobs.iter().map(|it| &it.cluster);
    for cluster in BTreeSet::from_iter(named.chain(&selection.clusters)) {
        places.extend(current.ancestors().map(|it| (*cluster, PathBuf::from(it))));
    }
    for (cluster, directory) in places {
        print_notes_in(&directory, cluster);
    }
}

/// Prints what a cluster's deliveries have noted in its project.
pub(super) fn print_notes_in(directory: &Path, cluster: u32) {
    for note in take_notes(directory, cluster) {
        output::note(&note);
    }
}
