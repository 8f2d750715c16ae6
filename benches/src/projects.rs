//! What it costs to send a directory with a command, and to bring its results back.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use jiff::Timestamp;
use nix::sys::resource::{UsageWho, getrusage};

use crate::cluster::{BenchCluster, output};
use crate::report::{BenchFigure, clock, ms, percentile, table};

const FILE_LEN: usize = 10_000;

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct ProjectsBenchArgs {
    /// How often each time is measured; the table has the medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    samples: u32,
    /// How many jobs the array has
    #[arg(long, default_value_t = 2000)]
    jobs: u32,
    /// The size of the result in MiB
    #[arg(long, default_value_t = 2048)]
    result_mib: u64,
}

struct BenchProject<'a> {
    cluster: &'a BenchCluster,
    directory: PathBuf,
}

impl<'a> BenchProject<'a> {
    /// A project of files with new random contents, 20 in each directory.
    fn new(cluster: &'a BenchCluster, seed: u32, n_files: usize) -> anyhow::Result<Self> {
        let directory = cluster.directory().join(format!("project-{seed}"));
        let (mut rng, mut contents) = (fastrand::Rng::with_seed(seed.into()), [0; FILE_LEN]);
        for n in 0..n_files {
            let parent = directory.join((n / 20).to_string());
            fs::create_dir_all(&parent)?;
            rng.fill(&mut contents);
            fs::write(parent.join(n.to_string()), contents)?;
        }
        Ok(Self { cluster, directory })
    }

    fn allot(&self, line: &str) -> anyhow::Result<String> {
        let mut command = self.cluster.allot(&Vec::from_iter(line.split(' ')))?;
        command
            .current_dir(&self.directory)
            .env("XDG_CACHE_HOME", self.cluster.directory());
        output(command)
    }

    /// The time from the start of `allot run` until its command reads the clock.
    fn time_until_start(&self) -> anyhow::Result<Duration> {
        let submitted = Timestamp::now().as_duration().unsigned_abs();
        let started = self
            .allot("run --project . -- date +%s%N")?
            .trim()
            .parse()?;
        Ok(Duration::from_nanos(started).saturating_sub(submitted))
    }

    fn time_of_array(&self, flag: &str, n_jobs: u32) -> anyhow::Result<Duration> {
        let start = clock();
        self.allot(&format!(
            "job run {flag} --array 1-{n_jobs} --wait -- /bin/true"
        ))?;
        Ok(start.elapsed())
    }
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &ProjectsBenchArgs) -> anyhow::Result<()> {
    let cluster = BenchCluster::start(allot, "cpus:8;mem:65536;disk:1000000", "auto")?;
    let (small, mib) = (BenchProject::new(&cluster, 0, 200)?, args.result_mib);
    // This comes first, because the kernel reports only the largest of all children that have ended.
    small.allot(&format!(
        "run --project . -- dd if=/dev/zero of=result bs=1M count={mib}"
    ))?;
    let peak_kib = getrusage(UsageWho::RUSAGE_CHILDREN)?.max_rss();
    let result = small.directory.join("result");
    ensure!(
        result.metadata()?.len() == mib << 20,
        "the result is incomplete"
    );
    fs::remove_file(result)?;
    let [mut first, mut again, mut plain, mut with_project] = [const { Vec::new() }; 4];
    for sample in 1..=args.samples {
        plain.push(small.time_of_array("--no-project", args.jobs)?);
        with_project.push(small.time_of_array("--project=.", args.jobs)?);
        let large = BenchProject::new(&cluster, sample, 5000)?;
        first.push(large.time_until_start()?);
        fs::write(large.directory.join("0/0"), format!("edit {sample}"))?;
        again.push(large.time_until_start()?);
    }
    let [first, again, plain, with_project] =
        [first, again, plain, with_project].map(|mut it| percentile(&mut it, 50));
    let rate = |time: Duration| f64::from(args.jobs) / time.as_secs_f64();
    table(&[
        BenchFigure::new(
            "5,000 files and 50 MB after one edit, until the command starts",
            format!("{}, {:.2} ×", ms(again), again.div_duration_f64(first)),
            "500 ms, 0.25 ×",
            &format!("the first time: {}", ms(first)),
        ),
        BenchFigure::new(
            &format!("an array of {} jobs from 200 files", args.jobs),
            format!(
                "{:.0} jobs/s, {:.2} ×",
                rate(with_project),
                plain.div_duration_f64(with_project)
            ),
            "0.7 ×",
            &format!("without a project: {:.0} jobs/s", rate(plain)),
        ),
        BenchFigure::new(
            &format!("the client's memory for a result of {mib} MiB"),
            format!("{} MiB", peak_kib >> 10),
            "100 MiB",
            "",
        ),
    ]);
    Ok(())
}
