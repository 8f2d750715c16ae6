//! A task that sleeps and logs its own start and end, so that no scheduler reports on itself.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, bail};

/// The script and its log, in a temporary directory.
#[derive(Debug)]
pub(super) struct Sleeper {
    directory: tempfile::TempDir,
}

/// One run of the script. Times count from the Unix epoch.
#[derive(Debug)]
pub(super) struct SleeperRun {
    pub(super) name: String,
    /// The endpoint of its agent.
    pub(super) agent: String,
    pub(super) start: Duration,
    pub(super) sleep: Duration,
    /// `None` while it runs.
    pub(super) end: Option<Duration>,
}

/// The current time on the script's clock.
pub(super) fn now() -> Duration {
    jiff::Timestamp::now().as_duration().unsigned_abs()
}

impl Sleeper {
    pub(super) fn new() -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let log = directory.path().join("log");
        let script = format!(
            "#!/bin/sh\n\
             run=\"$1 ${{MESOS_AGENT_ENDPOINT:--}} $2 $(date +%s%N)\"\n\
             echo \"$run -\" >> '{log}'\n\
             trap : TERM\n\
             sleep \"$2\"\n\
             echo \"$run $(date +%s%N)\" >> '{log}'\n",
            log = log.display()
        );
        fs::write(directory.path().join("sleeper.sh"), script)?;
        fs::write(log, "")?;
        Ok(Self { directory })
    }

    /// The path of the shell script. Its arguments are a name and the seconds to sleep.
    pub(super) fn script(&self) -> String {
        format!("{}/sleeper.sh", self.directory.path().display())
    }

    /// Submit file commands that queue one run, with a declared run time.
    pub(super) fn job(&self, name: &str, cores: usize, sleep_secs: u64, limit_secs: u64) -> String {
        format!(
            "arguments = {} {name} {sleep_secs}\n\
             request_cpus = {cores}\n\
             request_memory = 32 MB\n\
             +MaxRuntime = {limit_secs}\n\
             queue\n",
            self.script()
        )
    }

    /// Every run so far, in order of start.
    pub(super) fn runs(&self) -> anyhow::Result<Vec<SleeperRun>> {
        let log = fs::read_to_string(self.directory.path().join("log"))?;
        let mut runs = BTreeMap::new();
        // The last line may be incomplete. A run's second line replaces its first.
        for line in log
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
        {
            let run = parse(line).with_context(|| format!("invalid task log line {line:?}"))?;
            runs.insert((run.start, run.name.clone()), run);
        }
        Ok(runs.into_values().collect())
    }
}

fn parse(line: &str) -> anyhow::Result<SleeperRun> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [name, agent, sleep, start, end] = fields[..] else {
        bail!("expected five fields");
    };
    Ok(SleeperRun {
        name: name.to_owned(),
        agent: agent.to_owned(),
        start: Duration::from_nanos(start.parse()?),
        sleep: Duration::from_secs(sleep.parse()?),
        end: end.parse().ok().map(Duration::from_nanos),
    })
}
