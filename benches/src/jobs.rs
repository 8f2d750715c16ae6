//! Short jobs through the batch queue: from `allot job submit` until all are recorded complete.
//!
//! Each number is also printed on stderr immediately, because a busy machine takes minutes for all
//! of them. A hung queue is reported as an error after `--patience`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;

use crate::cluster::{BenchCluster, output, output_within};
use crate::cpu::{self, ProcessCpuTimes};
use crate::report::{BenchFigure, clock, note, table};

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct JobsBenchArgs {
    /// How many jobs
    #[arg(long, default_value_t = Self::default().jobs)]
    jobs: usize,
    /// CPUs that the agent declares; each job asks for one, so this many run at once
    #[arg(long, default_value_t = Self::default().slots)]
    slots: usize,
    /// Seconds after which jobs that have not all ended are an error
    #[arg(long, default_value_t = Self::default().patience)]
    patience: u64,
    /// Measure only under this isolation, `none` or `auto`
    #[arg(long)]
    isolation: Option<String>,
}

impl Default for JobsBenchArgs {
    fn default() -> Self {
        Self {
            jobs: 10_000,
            slots: 128,
            patience: 300,
            isolation: None,
        }
    }
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &JobsBenchArgs) -> anyhow::Result<()> {
    let rate = |took: Duration| format!("{:.0} jobs/s", args.jobs as f64 / took.as_secs_f64());
    let mut numbers = Vec::new();
    let mut take = |number: BenchFigure| {
        note(&format!("{}: {}", number.what, number.measured));
        numbers.push(number);
    };
    take(BenchFigure::new(
        &format!("baseline: xargs -P2, {} times true", args.jobs),
        rate(xargs(args.jobs)?),
        "",
        "",
    ));
    take(BenchFigure::new(
        &format!("baseline: spawn and wait in 2 threads, {} times", args.jobs),
        rate(bare(args.jobs)?),
        "",
        "",
    ));
    // Keep the clusters until everything is measured: deleting one's files would slow the next one
    // down.
    let mut clusters = Vec::new();
    for (isolation, target) in [("none", "1300 jobs/s"), ("auto", "600 jobs/s")] {
        if args
            .isolation
            .as_ref()
            .is_some_and(|only| only != isolation)
        {
            continue;
        }
        let resources = format!("cpus:{};mem:65536;disk:1000000", args.slots);
        let cluster = BenchCluster::start(allot, &resources, isolation)?;
        take(BenchFigure::new(
            &format!("baseline: make a directory with a file, before isolation {isolation}"),
            format!("{:.0} us", inodes(cluster.directory())?.as_secs_f64() * 1e6),
            "",
            "",
        ));
        let run = through_the_queue(&cluster, args, "")?;
        clusters.push(cluster);
        let what = format!("{} times true, isolation {isolation}", args.jobs);
        take(BenchFigure::new(
            &format!(
                "{what}, {} at once (submit {:.2} s)",
                args.slots,
                run.submitted.as_secs_f64()
            ),
            rate(run.took),
            target,
            "",
        ));
        for (process, used) in run.used {
            let per_job = used.as_secs_f64() / args.jobs as f64 * 1e6;
            take(BenchFigure::new(
                &format!("{what}: CPU per job, {process}"),
                format!("{per_job:.0} us"),
                "",
                "",
            ));
        }
    }
    table(&numbers);
    Ok(())
}

/// The time from submission until all of `jobs` jobs that run `true` are complete.
pub(crate) fn time(cluster: &BenchCluster, jobs: usize) -> anyhow::Result<Duration> {
    time_with(cluster, jobs, "")
}

/// Like [`time`], with more lines for the submit file.
pub(crate) fn time_with(
    cluster: &BenchCluster,
    jobs: usize,
    commands: &str,
) -> anyhow::Result<Duration> {
    let args = JobsBenchArgs {
        jobs,
        ..JobsBenchArgs::default()
    };
    Ok(through_the_queue(cluster, &args, commands)?.took)
}

struct QueueRunTimes {
    submitted: Duration,
    took: Duration,
    /// CPU time, user and system, by process.
    used: Vec<(String, Duration)>,
}

fn through_the_queue(
    cluster: &BenchCluster,
    args: &JobsBenchArgs,
    commands: &str,
) -> anyhow::Result<QueueRunTimes> {
    let file = cluster.directory().join("true.sub");
    std::fs::write(
        &file,
        format!(
            "executable = /bin/true\ntransfer_executable = false\nrequest_cpus = 1\n\
             request_memory = 16\n{commands}queue {}\n",
            args.jobs
        ),
    )?;
    let file = file.to_str().context("a directory name in UTF-8")?;
    let before = used(cluster)?;
    let start = clock();
    let said = output(cluster.allot(&["job", "submit", file])?)?;
    let submitted = start.elapsed();
    let id = said
        .rsplit_once("cluster ")
        .map(|(_, rest)| rest.trim().trim_end_matches('.').to_owned())
        .with_context(|| format!("`allot job submit` printed {said:?}"))?;
    let patience = Duration::from_secs(args.patience);
    if let Err(stuck) = output_within(cluster.allot(&["job", "wait", &id])?, patience) {
        let list = output(cluster.allot(&["job", "list"])?)?;
        anyhow::bail!("{stuck:#}; the queue:\n{list}");
    }
    let took = start.elapsed();
    // A container's usage appears only when its init is reaped, and an init stays briefly for
    // reuse.
    await_idle_launcher(cluster);
    let after = used(cluster)?;
    let mut used = Vec::new();
    for ((process, before), (_, after)) in before.into_iter().zip(after) {
        let times = after.since(before);
        if process == "launcher" {
            // The inits, which include the jobs themselves.
            used.push(("containers".to_owned(), times.reaped));
        }
        used.push((process, times.own));
    }
    Ok(QueueRunTimes {
        submitted,
        took,
        used,
    })
}

/// Waits up to 5 s for the launcher's idle container inits to exit.
pub(crate) fn await_idle_launcher(cluster: &BenchCluster) {
    for _ in 0..100 {
        if launchers(cluster).all(|launcher| cpu::children(launcher).is_empty()) {
            break;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn launchers(cluster: &BenchCluster) -> impl Iterator<Item = u32> {
    let agents = cluster
        .pids()
        .into_iter()
        .filter(|(name, _)| *name == "agent");
    agents.flat_map(|(_, pid)| cpu::children(pid))
}

/// The CPU time of each component and of the agent's launcher.
fn used(cluster: &BenchCluster) -> anyhow::Result<Vec<(String, ProcessCpuTimes)>> {
    let mut all = Vec::new();
    for (name, pid) in cluster.pids() {
        all.push((name.to_owned(), cpu::times(pid)?));
        if name == "agent" {
            for child in cpu::children(pid) {
                all.push(("launcher".to_owned(), cpu::times(child)?));
            }
        }
    }
    Ok(all)
}

/// The time that the file system takes to create a directory and a file in it. Every job's sandbox
/// is three directories, a link and two files.
///
/// This is about 20 us, except on an ext4 where many files were deleted within the last minutes: it
/// re-examines every such inode before it allocates one (`recently_deleted`), which takes a
/// millisecond after 10,000 sandboxes were deleted. The benchmark then measures the disk instead of
/// the queue, so wait five minutes or choose another location with TMPDIR.
pub(crate) fn inodes(directory: &Path) -> anyhow::Result<Duration> {
    const TIMES: u32 = 200;
    let directory = directory.join("inodes");
    std::fs::create_dir(&directory)?;
    let start = clock();
    for i in 0..TIMES {
        let one = directory.join(i.to_string());
        std::fs::create_dir(&one)?;
        std::fs::write(one.join("file"), "")?;
    }
    Ok(start.elapsed() / TIMES)
}

/// The lower bound for any program that starts processes: only spawn and wait.
fn bare(jobs: usize) -> anyhow::Result<Duration> {
    let start = clock();
    let threads: Vec<_> = [jobs / 2, jobs - jobs / 2]
        .into_iter()
        .map(|jobs| {
            std::thread::spawn(move || {
                (0..jobs).try_for_each(|_| Command::new("/bin/true").status().map(drop))
            })
        })
        .collect();
    for thread in threads {
        thread
            .join()
            .map_err(|_| anyhow::anyhow!("a spawning thread panicked"))??;
    }
    Ok(start.elapsed())
}

/// The baseline of a shell user without a queue: no record and no sandbox.
pub(crate) fn xargs(jobs: usize) -> anyhow::Result<Duration> {
    let start = clock();
    let mut seq = Command::new("seq")
        .arg(jobs.to_string())
        .stdout(Stdio::piped())
        .spawn()?;
    let lines = seq.stdout.take().context("seq's stdout")?;
    Command::new("xargs")
        .args(["-P2", "-n1", "true"])
        .stdin(lines)
        .status()?;
    seq.wait()?;
    Ok(start.elapsed())
}
