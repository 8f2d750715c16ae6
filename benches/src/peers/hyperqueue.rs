//! HyperQueue's embedded cluster, driven through `embedded.py`.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::{Loopback, program};
use crate::cluster::{output, output_within};

const SCRIPT: &str = include_str!("embedded.py");
const VERSION: &str =
    "import hyperqueue, importlib.metadata as m; print('HyperQueue', m.version('hyperqueue'))";
const RUN_TIMEOUT: Duration = Duration::from_secs(300);

/// An installation.
#[derive(Debug)]
pub(super) struct HyperQueue {
    python: PathBuf,
    /// The name, with the version.
    pub(super) name: String,
}

/// A server with one worker, until it is dropped.
#[derive(Debug)]
pub(super) struct Embedded<'a> {
    installed: &'a HyperQueue,
    process: Child,
    directory: tempfile::TempDir,
}

impl HyperQueue {
    pub(super) fn find(_: &Loopback, python: &Path) -> anyhow::Result<Self> {
        let python = program(python)?;
        let mut version = Command::new(&python);
        version.args(["-c", VERSION]);
        let name = output(version).with_context(|| {
            format!(
                "cannot import hyperqueue with {}; run `python3 -m venv target/hyperqueue && \
                 target/hyperqueue/bin/pip install hyperqueue` and pass `--python \
                 target/hyperqueue/bin/python`",
                python.display()
            )
        })?;
        let name = name.trim().to_owned();
        Ok(Self { python, name })
    }

    pub(super) fn start(&self, slots: u16) -> anyhow::Result<Embedded<'_>> {
        let directory = tempfile::tempdir()?;
        let mut command = self.script("cluster", directory.path(), slots.into());
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = process.stdout.take().context("HyperQueue's stdout")?;
        let embedded = Embedded {
            installed: self,
            process,
            directory,
        };
        let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
        ensure!(
            lines.any(|line| line == "ready"),
            "{} exited before it was ready; see its error above",
            self.name
        );
        std::thread::spawn(move || lines.for_each(drop));
        Ok(embedded)
    }

    fn script(&self, mode: &str, directory: &Path, count: usize) -> Command {
        let mut command = Command::new(&self.python);
        command.args(["-c", SCRIPT, mode]).arg(directory);
        command.arg(count.to_string()).current_dir(directory);
        command
    }
}

impl Embedded<'_> {
    /// The time from submission until all jobs have finished.
    pub(super) fn time(&self, n_jobs: usize) -> anyhow::Result<Duration> {
        let command = self.installed.script("run", self.directory.path(), n_jobs);
        let printed = output_within(command, RUN_TIMEOUT)?;
        let seconds = printed.trim().parse();
        let seconds = seconds.with_context(|| format!("expected seconds, got {printed:?}"))?;
        Ok(Duration::try_from_secs_f64(seconds)?)
    }
}

impl Drop for Embedded<'_> {
    fn drop(&mut self) {
        // Both fail only if it has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
