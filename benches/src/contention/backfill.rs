//! One trace of mixed-width jobs, replayed on Allotment and on Slurm at the same time.
//!
//! Both get the same arrival times and declared run times. Slurm counts limits in minutes, so each
//! job declares its run time rounded up to a minute. A wait lasts from the start of the submit
//! command to the job's own first timestamp.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};

use super::local::LocalBenchCluster;
use super::sleeper::{Sleeper, now};
use super::slurm::{SCHEDULER_PARAMETERS, SlurmPeer};
use super::{AGENTS, CORES_EACH, seconds, wait_until};
use crate::report::{BenchFigure, percentile, table};

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct BackfillBenchArgs {
    /// Seed of the trace
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of jobs
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: u16,
    /// Fail if jobs are unfinished this long after the last submission
    #[arg(long, default_value_t = 240, value_name = "SECONDS")]
    timeout: u64,
    /// Measure Allotment alone
    #[arg(long)]
    no_slurm: bool,
}

/// Every ten jobs have these widths, before the trace is shuffled.
const WIDTHS: [usize; 10] = [1, 2, 1, 4, 1, 8, 1, 2, 1, 4];
/// One job in this many runs for over a minute. With equal limits nothing could be backfilled.
const LONG_EVERY: usize = 7;

#[derive(Debug)]
struct BackfillTraceJob {
    name: String,
    arrival: Duration,
    cores: usize,
    sleep_secs: u64,
    limit_minutes: u64,
}

/// One scheduler's result.
#[derive(Debug)]
struct BackfillOutcome {
    makespan: Duration,
    /// The width and the wait of each job.
    waits: Vec<(usize, Duration)>,
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &BackfillBenchArgs) -> anyhow::Result<()> {
    let trace = trace(args);
    let work: u64 = trace.iter().map(|j| j.cores as u64 * j.sleep_secs).sum();
    println!(
        "seed {}: {} jobs, {work} core seconds, on {AGENTS} x {CORES_EACH} cores",
        args.seed, args.jobs
    );
    if !args.no_slurm {
        println!(
            "peer: {} with {SCHEDULER_PARAMETERS}",
            SlurmPeer::version()?
        );
    }
    let timeout = Duration::from_secs(args.timeout);
    let (ours, peer) = std::thread::scope(|scope| {
        let peer = (!args.no_slurm).then(|| scope.spawn(|| on_slurm(&trace, timeout)));
        let ours = on_allotment(allot, &trace, timeout);
        (ours, peer.map(|thread| thread.join()).transpose())
    });
    let peer = peer.map_err(|_| anyhow!("the Slurm thread panicked"))?;
    let peer = peer.transpose().context("the trace failed on Slurm")?;
    report(
        &ours.context("the trace failed on Allotment")?,
        peer.as_ref(),
    );
    Ok(())
}

fn trace(args: &BackfillBenchArgs) -> Vec<BackfillTraceJob> {
    let mut random = fastrand::Rng::with_seed(args.seed);
    let mut order: Vec<usize> = (0..args.jobs.into()).collect();
    random.shuffle(&mut order);
    let mut arrival = Duration::ZERO;
    let job = |n: usize| {
        let is_long = n.is_multiple_of(LONG_EVERY);
        let sleep_secs = random.u64(if is_long { 61..=70 } else { 5..=20 });
        arrival += Duration::from_millis(random.u64(200..=1400));
        BackfillTraceJob {
            name: format!("job-{n}"),
            arrival,
            cores: WIDTHS[n % WIDTHS.len()],
            sleep_secs,
            limit_minutes: sleep_secs.div_ceil(60),
        }
    };
    order.into_iter().map(job).collect()
}

fn on_allotment(
    allot: &Path,
    trace: &[BackfillTraceJob],
    timeout: Duration,
) -> anyhow::Result<BackfillOutcome> {
    let sleeper = Sleeper::new()?;
    let cluster = LocalBenchCluster::start(allot, AGENTS, CORES_EACH as f64, &[])?;
    replay(trace, &sleeper, timeout, |job| {
        cluster.submit(&sleeper.job(&job.name, job.cores, job.sleep_secs, job.limit_minutes * 60))
    })
}

fn on_slurm(trace: &[BackfillTraceJob], timeout: Duration) -> anyhow::Result<BackfillOutcome> {
    let sleeper = Sleeper::new()?;
    let slurm = SlurmPeer::start()?;
    let outcome = replay(trace, &sleeper, timeout, |job| {
        let (script, sleep) = (sleeper.script(), job.sleep_secs.to_string());
        slurm.submit(job.cores, job.limit_minutes, &[&script, &job.name, &sleep])
    })?;
    println!("Slurm backfilled {} jobs", slurm.n_backfilled()?);
    Ok(outcome)
}

fn replay(
    trace: &[BackfillTraceJob],
    sleeper: &Sleeper,
    timeout: Duration,
    submit: impl Fn(&BackfillTraceJob) -> anyhow::Result<()>,
) -> anyhow::Result<BackfillOutcome> {
    let origin = now();
    let mut submitted = Vec::new();
    for job in trace {
        std::thread::sleep((origin + job.arrival).saturating_sub(now()));
        submitted.push(now());
        submit(job)?;
    }
    wait_until(timeout, || {
        Ok(sleeper.runs()?.iter().filter_map(|run| run.end).count() >= trace.len())
    })?;
    let runs = sleeper.runs()?;
    let mut outcome = BackfillOutcome {
        makespan: Duration::ZERO,
        waits: Vec::new(),
    };
    for (job, at) in trace.iter().zip(&submitted) {
        let name = &job.name;
        let run = runs.iter().find(|run| run.name == *name);
        let (run, end) = run
            .and_then(|run| Some((run, run.end?)))
            .with_context(|| format!("{name} is unfinished after {timeout:?}; raise --timeout"))?;
        ensure!(end >= run.start + run.sleep, "{name} was killed");
        outcome.makespan = outcome.makespan.max(end.saturating_sub(submitted[0]));
        outcome
            .waits
            .push((job.cores, run.start.saturating_sub(*at)));
    }
    Ok(outcome)
}

impl BackfillOutcome {
    /// The waits of the jobs of one width, or of all jobs.
    fn waits(&self, width: Option<usize>) -> Vec<Duration> {
        let chosen = self
            .waits
            .iter()
            .filter(|(cores, _)| width.is_none_or(|w| w == *cores));
        chosen.map(|(_, wait)| *wait).collect()
    }
}

fn report(ours: &BackfillOutcome, peer: Option<&BackfillOutcome>) {
    let row = |what: &str, target: &str, figure: &dyn Fn(&BackfillOutcome) -> Duration| {
        let peer = peer.map(|peer| format!("Slurm {}", seconds(figure(peer))));
        BenchFigure::new(
            what,
            seconds(figure(ours)),
            target,
            &peer.unwrap_or_default(),
        )
    };
    let mut rows = vec![
        row("makespan", "<= Slurm", &|o| o.makespan),
        row("wait, p95", "<= Slurm", &|o| {
            percentile(&mut o.waits(None), 95)
        }),
        row("wait, p50", "", &|o| percentile(&mut o.waits(None), 50)),
    ];
    for width in 1..=CORES_EACH {
        let n_jobs = ours.waits(Some(width)).len();
        if n_jobs > 0 {
            rows.extend([50, 95].map(|p| {
                let what = format!("wait of the {n_jobs} {width}-core jobs, p{p}");
                row(&what, "", &|o| percentile(&mut o.waits(Some(width)), p))
            }));
        }
    }
    println!();
    table(&rows);
}
