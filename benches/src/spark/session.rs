//! A local cluster, and a session of real Spark on it.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::Value;

use crate::app::http;
use crate::cluster::{BenchProcess, output};
use crate::report::clock;

/// The virtual environment with Spark's wheel; installs it the first time.
pub(super) fn wheel() -> anyhow::Result<PathBuf> {
    let mut install = Command::new("bash");
    install.args([
        "-c",
        include_str!("../../../frameworks/spark/tests/wheel.sh"),
    ]);
    Ok(output(install)?.trim().into())
}

/// Polls at the interval `pause` until the condition holds.
pub(super) fn until(
    pause: Duration,
    mut holds: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let start = clock();
    while !holds()? {
        ensure!(
            start.elapsed() < Duration::from_secs(180),
            "timed out after three minutes"
        );
        std::thread::sleep(pause);
    }
    Ok(())
}

/// `allot local` in its own directory.
pub(super) struct SparkBenchCluster {
    process: BenchProcess,
    pub(super) directory: tempfile::TempDir,
    allot: PathBuf,
}

impl SparkBenchCluster {
    pub(super) fn start(allot: &Path, n_agents: usize, cpus: usize) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let data = format!("--data={}/data", directory.path().display());
        let (agents, resources) = (
            format!("--agents={n_agents}"),
            format!("--resources=cpus:{cpus};mem:{}", cpus * 2048),
        );
        let process = BenchProcess::start(
            allot,
            &["local", "--port=0", &data, &agents, &resources],
            n_agents + 4,
        )?;
        Ok(Self {
            process,
            directory,
            allot: allot.to_owned(),
        })
    }

    pub(super) fn allot(&self, args: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.allot);
        command
            .args(["--master", self.process.url("master")?])
            .args(args)
            .current_dir(&self.directory);
        output(command)
    }

    pub(super) fn request(
        &self,
        role: &str,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Value> {
        let (status, answer) = http(
            self.process.url(role)?.trim_start_matches("http://"),
            method,
            path,
            body,
        )?;
        ensure!(status < 300, "{method} {path}: {answer}");
        Ok(answer)
    }

    /// A program of the wheel, with Spark's own defaults.
    pub(super) fn command(&self, wheel: &Path, program: &str) -> anyhow::Result<Command> {
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(self.directory.path().join("log"))?;
        let mut command = Command::new(program);
        command
            .env_clear()
            .env(
                "PATH",
                format!("{}/bin:{}", wheel.display(), std::env::var("PATH")?),
            )
            .env("SPARK_LOCAL_IP", "127.0.0.1")
            .current_dir(&self.directory)
            .stderr(log);
        Ok(command)
    }

    /// `spark-submit` with what `allot spark conf` writes, and these settings.
    pub(super) fn submit(
        &self,
        wheel: &Path,
        settings: &[&str],
    ) -> anyhow::Result<SparkDriverSession> {
        let mut submit = self.command(wheel, "spark-submit")?;
        submit.env(
            "SPARK_CONF_DIR",
            self.allot(&["spark", "conf", "--dir=conf"])?.trim(),
        );
        SparkDriverSession::start(submit, self.directory.path(), settings)
    }

    /// Waits until Spark has released all resources.
    pub(super) fn wait_until_released(&self) -> anyhow::Result<()> {
        until(Duration::from_millis(20), || {
            let listed = self.request("spark", "GET", "/v1/applications", None)?;
            Ok(listed["applications"]
                .as_array()
                .into_iter()
                .flatten()
                .all(|app| app["running"] == 0))
        })
    }
}

/// A driver that runs the jobs of `analyst.py`; stops when it is dropped.
pub(super) struct SparkDriverSession {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    log: PathBuf,
}

impl SparkDriverSession {
    pub(super) fn start(
        mut submit: Command,
        directory: &Path,
        settings: &[&str],
    ) -> anyhow::Result<Self> {
        std::fs::write(directory.join("analyst.py"), include_str!("analyst.py"))?;
        let mut child = submit
            .args(settings.iter().flat_map(|setting| ["--conf", setting]))
            .arg("analyst.py")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let lines = BufReader::new(child.stdout.take().context("the driver's output")?).lines();
        Ok(Self {
            child,
            lines,
            log: directory.join("log"),
        })
    }

    pub(super) fn run(&mut self, job: &str, size: usize) -> anyhow::Result<f64> {
        writeln!(
            self.child.stdin.as_ref().context("the driver's input")?,
            "{job} {size}"
        )?;
        let mut said = String::new();
        for line in self.lines.by_ref().map_while(Result::ok) {
            match line.strip_prefix("result ") {
                Some(number) => return Ok(number.parse()?),
                None => said += &format!("{line}\n"),
            }
        }
        let log = std::fs::read_to_string(&self.log)?;
        let errors = log
            .lines()
            .filter(|line| line.contains("ERROR") || line.contains("Exception"));
        anyhow::bail!(
            "the job {job} failed:\n{said:.3000}\n{}",
            errors.take(20).collect::<Vec<_>>().join("\n")
        )
    }
}

impl Drop for SparkDriverSession {
    fn drop(&mut self) {
        // Closes its input first.
        let _ = self.child.wait();
    }
}
