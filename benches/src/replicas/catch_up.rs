//! New replicas of a large queue, while a client keeps submitting.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allotment_benches::hosts::until;
use anyhow::{Context as _, ensure};

use super::{ensure_in_sync, health};
use crate::cluster::{BenchProcess, output};
use crate::queue::{AgentlessQueue, ROWS_FILE, row};
use crate::report::{BenchFigure, clock, ms, note, percentile};

const SMALL_JOB: &str = "executable = /bin/true\ntransfer_executable = false\nqueue\n";
/// One request for a million jobs takes an unoptimised build longer than a client waits.
const N_CLUSTERS: usize = 100;
const SUBMISSION_PAUSE: Duration = Duration::from_millis(100);

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct CatchUpBenchArgs {
    /// Queue this many jobs, in 100 clusters. The queue holds 1,000,000, and the client needs room
    #[arg(long, default_value_t = 998_000, value_parser = clap::value_parser!(u32).range(1..))]
    jobs: u32,
}

pub(super) fn measure(allot: &Path, args: &CatchUpBenchArgs) -> anyhow::Result<Vec<BenchFigure>> {
    let n_rows = usize::try_from(args.jobs)?.div_ceil(N_CLUSTERS);
    let (jobs, last_row) = (n_rows * N_CLUSTERS, n_rows - 1);
    let queue = AgentlessQueue::start(allot)?;
    let list: String = (0..n_rows).map(|n| row(n) + "\n").collect();
    std::fs::write(queue.directory.path().join("list"), list)?;
    let start = clock();
    for _ in 0..N_CLUSTERS {
        queue.submit(ROWS_FILE)?;
    }
    note(&format!("submitted in {}", ms(start.elapsed())));
    let mut figures = Vec::new();
    let what = format!("{jobs} idle jobs with their own arguments and output");
    let second = add_replica(allot, &queue, 2, &what, &mut figures)?;

    // Idle jobs are rows of a table. A job gets a record of its own when its state changes.
    let start = clock();
    for cluster in 1..=N_CLUSTERS {
        output(queue.condor(&format!("condor_hold {cluster}"))?)?;
    }
    note(&format!("held in {}", ms(start.elapsed())));
    let what = "the same after condor_hold, with a record each";
    let third = add_replica(allot, &queue, 3, what, &mut figures)?;

    // The copies must be complete.
    let last = format!("condor_q {N_CLUSTERS}.{last_row} -af JobStatus Arguments");
    let mut last = queue.condor(&last)?;
    queue.batch.kill_9()?;
    let start = clock();
    let leader = until(|| {
        let urls = [second.url("batch")?, third.url("batch")?];
        let mut leaders = urls.into_iter();
        (leaders.find(|url| health(url).is_ok_and(|it| it.leads()))).context("no replica leads")
    })?;
    last.env("ALLOT_BATCH", leader);
    let shown = output(last)?;
    let what = "kill -9 of the leader, until a replica shows the last job";
    figures.push(BenchFigure::new(what, ms(start.elapsed()), "", ""));
    let expected = row(last_row).replacen(&format!("sample{last_row}"), "5", 1);
    ensure!(shown.trim_end() == expected, "the last job has {shown:?}");
    Ok(figures)
}

/// Starts the group's `n`-th member, and measures until the leader counts it as in sync.
fn add_replica(
    allot: &Path,
    queue: &AgentlessQueue,
    n: usize,
    what: &str,
    figures: &mut Vec<BenchFigure>,
) -> anyhow::Result<BenchProcess> {
    let (directory, leader) = (queue.directory.path(), queue.batch.url("batch")?);
    let data = directory.join(format!("batch-{n}"));
    let is_done = AtomicBool::new(false);
    let (joined, submissions) = std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            let mut times = vec![queue.submit(SMALL_JOB)?];
            while !is_done.load(Ordering::Relaxed) {
                std::thread::sleep(SUBMISSION_PAUSE);
                times.push(queue.submit(SMALL_JOB)?);
            }
            anyhow::Ok(times)
        });
        let join = || {
            let start = clock();
            let replica = BenchProcess::batch_replica(allot, queue.master.url("master")?, &data)?;
            until(|| ensure_in_sync(leader, n))?;
            anyhow::Ok((replica, start.elapsed()))
        };
        let joined = join();
        is_done.store(true, Ordering::Relaxed);
        (joined, client.join())
    });
    let (replica, took) = joined?;
    note(&format!("replica {n} in sync after {}", ms(took)));
    let mut submissions = submissions.ok().context("the client panicked")??;
    let database = std::fs::metadata(directory.join("batch/queue.redb"))?;
    let (size, used) = (database.len() >> 20, database.blocks() >> 11);
    let (median, slowest) = (
        percentile(&mut submissions, 50),
        percentile(&mut submissions, 100),
    );
    figures.extend([
        BenchFigure::new(
            &format!("a new replica of {what}"),
            ms(took),
            "30000 ms",
            "",
        ),
        BenchFigure::new(
            "its database: size; on disk",
            format!("{size}; {used} MiB"),
            "",
            "",
        ),
        BenchFigure::new(
            &format!("{} submissions meanwhile: p50; slowest", submissions.len()),
            format!("{}; {}", ms(median), ms(slowest)),
            "",
            "",
        ),
    ]);
    Ok(replica)
}
