//! The batch queue at scale: a million jobs, `condor_q`, short jobs compared with `xargs`, a DAG,
//! and [`matching`].

mod matching;

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::cluster::{BenchCluster, BenchProcess, output, output_within};
use crate::jobs::xargs;
use crate::report::{BenchFigure, clock, ms, percentile, table};

const TRUE: &str = "executable = /bin/true\ntransfer_executable = false\nrequest_memory = 16\n";
/// Each job has its own arguments and output file, and a requirement.
const OWN: &str = "arguments = --part $(Process)\noutput = out.$(Cluster).$(Process)\nrequirements = Memory > 100\n";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum QueueBenchPart {
    Million,
    Rows,
    List,
    Matching,
    Short,
}

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct QueueBenchArgs {
    /// Measure only this
    only: Option<QueueBenchPart>,
    /// So many hundredths of all sizes; the targets are for 100
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(2..=100))]
    percent: u8,
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &QueueBenchArgs) -> anyhow::Result<()> {
    let percent = usize::from(args.percent);
    let all = [
        QueueBenchPart::Million,
        QueueBenchPart::Rows,
        QueueBenchPart::List,
        QueueBenchPart::Matching,
        QueueBenchPart::Short,
    ];
    for part in all
        .into_iter()
        .filter(|part| args.only.is_none_or(|only| only == *part))
    {
        table(&match part {
            QueueBenchPart::Million => million(allot, 10_000 * percent)?,
            QueueBenchPart::Rows => rows(allot, 10_000 * percent)?,
            QueueBenchPart::List => list(allot, 10 * percent)?,
            QueueBenchPart::Matching => matching::measure(10 * percent)?,
            QueueBenchPart::Short => short(allot, percent)?,
        });
    }
    Ok(())
}

/// A queue without agents, whose jobs wait.
pub(crate) struct AgentlessQueue {
    pub(crate) batch: BenchProcess,
    pub(crate) master: BenchProcess,
    pub(crate) directory: tempfile::TempDir,
}

impl AgentlessQueue {
    pub(crate) fn start(allot: &Path) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut install = Command::new(allot);
        install.arg("install-condor").arg(directory.path());
        output(install)?;
        let data = format!("--data={}/master", directory.path().display());
        let master = BenchProcess::start(allot, &["master", "--port=0", &data], 1)?;
        Self::with(allot, master, directory)
    }

    fn with(
        allot: &Path,
        master: BenchProcess,
        directory: tempfile::TempDir,
    ) -> anyhow::Result<Self> {
        let data = format!("--data={}/batch", directory.path().display());
        let batch = BenchProcess::start(
            allot,
            &[
                "batch",
                "--port=0",
                &data,
                "--master",
                master.url("master")?,
            ],
            1,
        )?;
        Ok(Self {
            batch,
            master,
            directory,
        })
    }

    pub(crate) fn condor(&self, line: &str) -> anyhow::Result<Command> {
        let mut words = line.split(' ');
        let mut command =
            Command::new(self.directory.path().join(words.next().unwrap_or_default()));
        command
            .args(words)
            .current_dir(&self.directory)
            .env("ALLOT_BATCH", self.batch.url("batch")?);
        Ok(command)
    }

    pub(crate) fn submit(&self, text: &str) -> anyhow::Result<Duration> {
        std::fs::write(self.directory.path().join("job.sub"), text)?;
        timed(self.condor("condor_submit -terse job.sub")?)
    }

    /// The peak memory of the queue's process, in KiB.
    fn peak_kib(&self) -> anyhow::Result<f64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.batch.pid()))?;
        let mut words = status
            .split_whitespace()
            .skip_while(|word| *word != "VmHWM:");
        Ok(words.nth(1).context("no VmHWM")?.parse()?)
    }
}

fn timed(command: Command) -> anyhow::Result<Duration> {
    let start = clock();
    output_within(command, COMMAND_TIMEOUT)?;
    Ok(start.elapsed())
}

fn million(allot: &Path, jobs: usize) -> anyhow::Result<Vec<BenchFigure>> {
    let queue = AgentlessQueue::start(allot)?;
    let before = queue.peak_kib()?;
    let submitted = queue.submit(&format!("{TRUE}{OWN}queue {jobs}\n"))?;
    let each = (queue.peak_kib()? - before) * 1.024 / jobs as f64;
    queue.batch.kill_9()?;
    let start = clock();
    let queue = AgentlessQueue::with(allot, queue.master, queue.directory)?;
    let last = output(queue.condor(&format!("condor_q 1.{} -af Arguments", jobs - 1))?)?;
    let restarted = start.elapsed();
    ensure!(
        last == format!("--part {}\n", jobs - 1),
        "the last job has {last:?}"
    );
    Ok(vec![
        BenchFigure::new(
            &format!("submit {jobs} jobs that differ by $(Process), no event log"),
            ms(submitted),
            "1000 ms",
            "HyperQueue 750 ms",
        ),
        BenchFigure::new(
            "peak memory of the queue for each",
            format!("{each:.2} KB"),
            "0.4 KB",
            "HyperQueue 0.34 KB",
        ),
        BenchFigure::new(
            "kill -9, until the next process shows the last job",
            ms(restarted),
            "1000 ms",
            "HyperQueue 480 ms",
        ),
    ])
}

/// `queue ... from` the file `list`, in which every job has its own arguments and output.
pub(crate) const ROWS_FILE: &str = "executable = /bin/echo\narguments = $(rest)\n\
                                    output = $(name).out\ngetenv = true\nlog = events.log\n\
                                    queue name, rest from list\n";

/// A line of that list.
pub(crate) fn row(n: usize) -> String {
    let (directory, seed) = (n % 97, n * 7919);
    format!("sample{n} --input /data/{directory}/f{n}.root --seed {seed}")
}

fn rows(allot: &Path, jobs: usize) -> anyhow::Result<Vec<BenchFigure>> {
    let list: String = (0..jobs).map(|n| row(n) + "\n").collect();
    let mut numbers = Vec::new();
    for (limit, what, target) in [
        ("", "", "10000 ms"),
        (
            "max_materialize = 100\n",
            " with max_materialize",
            "1000 ms",
        ),
    ] {
        let queue = AgentlessQueue::start(allot)?;
        std::fs::write(queue.directory.path().join("list"), &list)?;
        let before = queue.peak_kib()?;
        let submitted = queue.submit(&format!("{limit}{ROWS_FILE}"))?;
        let each = (queue.peak_kib()? - before) * 1.024 / jobs as f64;
        let last = if limit.is_empty() { jobs - 1 } else { 99 };
        let shown = output(queue.condor(&format!("condor_q 1.{last} -af Arguments"))?)?;
        ensure!(
            format!("sample{last} {shown}") == row(last) + "\n",
            "job {last} has {shown:?}"
        );
        let name = format!("submit {jobs} rows with getenv and an event log{what}");
        numbers.extend([
            BenchFigure::new(&name, ms(submitted), target, ""),
            BenchFigure::new(
                "peak memory of the queue for each",
                format!("{each:.2} KB"),
                "0.5 KB",
                "",
            ),
        ]);
    }
    Ok(numbers)
}

fn list(allot: &Path, clusters: usize) -> anyhow::Result<Vec<BenchFigure>> {
    let (queue, jobs) = (AgentlessQueue::start(allot)?, clusters * 100);
    for _ in 0..10 {
        queue.submit(&format!("{TRUE}{OWN}queue 100\n").repeat(clusters / 10))?;
    }
    let mut numbers = Vec::new();
    for (line, row, rows) in [
        ("condor_q", " ID: ", clusters),
        ("condor_q -nobatch", "--part", jobs),
        ("condor_q -af:j JobStatus", " 1", jobs),
    ] {
        let (mut firsts, mut wholes) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            let (start, mut seen) = (clock(), 0);
            let mut child = queue.condor(line)?.stdout(Stdio::piped()).spawn()?;
            for line in BufReader::new(child.stdout.take().context("its stdout")?).lines() {
                if line?.contains(row) {
                    if seen == 0 {
                        firsts.push(start.elapsed());
                    }
                    seen += 1;
                }
            }
            ensure!(
                child.wait()?.success() && seen == rows,
                "`{line}` printed {seen} of {rows} rows"
            );
            wholes.push(start.elapsed());
        }
        for (what, times, target) in [
            ("first row", &mut firsts, "50 ms"),
            ("whole", &mut wholes, "500 ms"),
        ] {
            numbers.push(BenchFigure::new(
                &format!("{line}, {jobs} jobs of {clusters} clusters: {what}"),
                ms(percentile(times, 50)),
                target,
                "",
            ));
        }
    }
    Ok(numbers)
}

/// Layers of 100 nodes; with `edges` each waits for all of the layer before.
fn graph(layers: usize, edges: bool) -> String {
    let names = |layer: usize| {
        (0..100)
            .map(|at| format!("n{layer}_{at}"))
            .collect::<Vec<_>>()
    };
    let mut text: String = (0..layers)
        .flat_map(names)
        .map(|name| format!("JOB {name} node.sub\n"))
        .collect();
    for layer in (1..layers).filter(|_| edges) {
        text += &format!(
            "PARENT {} CHILD {}\n",
            names(layer - 1).join(" "),
            names(layer).join(" ")
        );
    }
    text
}

fn short(allot: &Path, layers: usize) -> anyhow::Result<Vec<BenchFigure>> {
    let jobs = layers * 100;
    let floor = xargs(jobs)?;
    let mut numbers = vec![BenchFigure::new(
        &format!("baseline: xargs -P2, {jobs} times true"),
        ms(floor),
        "",
        "",
    )];
    let times = |a: Duration, b: Duration| format!("{:.2} x", a.div_duration_f64(b));
    // Keep the clusters until everything is measured: deleting one's sandboxes would slow the next
    // down.
    let mut clusters = Vec::new();
    for (isolation, target) in [("none", ">= 1 x"), ("auto", ">= 0.7 x")] {
        let cluster = BenchCluster::start(allot, "cpus:128;mem:65536;disk:1000000", isolation)?;
        let run = |words: &[&str], text: String| {
            std::fs::write(cluster.directory().join("work"), text)?;
            let mut command = cluster.allot(words)?;
            command.arg("work").current_dir(cluster.directory());
            timed(command)
        };
        let took = run(
            &["job", "submit", "--wait"],
            format!("{TRUE}queue {jobs}\n"),
        )?;
        numbers.push(BenchFigure::new(
            &format!(
                "jobs a second against xargs, isolation {isolation} ({})",
                ms(took)
            ),
            times(floor, took),
            target,
            "",
        ));
        if isolation == "none" {
            std::fs::write(
                cluster.directory().join("node.sub"),
                format!("{TRUE}queue\n"),
            )?;
            let flat = run(&["job", "dag"], graph(layers, false))?;
            let layered = run(&["job", "dag"], graph(layers, true))?;
            let what = format!(
                "a DAG of {jobs} nodes in {layers} layers ({}) against",
                ms(layered)
            );
            numbers.push(BenchFigure::new(
                &format!("{what} one without edges"),
                times(layered, flat),
                "<= 2 x",
                "",
            ));
            numbers.push(BenchFigure::new(
                &format!("{what} one submit file"),
                times(layered, took),
                "<= 2 x",
                "",
            ));
        }
        clusters.push(cluster);
    }
    Ok(numbers)
}
