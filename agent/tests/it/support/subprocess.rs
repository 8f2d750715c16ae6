//! An agent in a separate process, which tests can kill and restart. Its leftover processes are
//! killed when the test ends.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use allotment_proto::convert::is_terminal;
use allotment_proto::mesos::TaskInfo;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{AGENT, AgentTestMaster, FRAMEWORK, TestIsolation};

/// A master in this process, and an agent in a child process.
pub struct AgentSubprocess {
    pub master: AgentTestMaster,
    pub directory: tempfile::TempDir,
    mode: TestIsolation,
    agent: Option<Child>,
    launcher: Option<PathBuf>,
    /// The agent's address, once it has been started.
    address: Option<String>,
}

impl AgentSubprocess {
    /// Starts an agent and waits for its registration.
    pub async fn start(mode: TestIsolation) -> Self {
        Self::with_launcher(mode, None).await
    }

    /// The same, with a custom launcher program.
    pub async fn with_launcher(mode: TestIsolation, launcher: Option<PathBuf>) -> Self {
        let mut apart = Self {
            master: AgentTestMaster::start().await,
            directory: tempfile::tempdir().unwrap(),
            mode,
            agent: None,
            launcher,
            address: None,
        };
        apart.starts();
        let first = apart.master.registration().await;
        assert_eq!(first.agent.id, None);
        let address = first.url.strip_prefix("http://").unwrap();
        apart.address = Some(address.to_owned());
        apart
    }

    pub fn work_dir(&self) -> PathBuf {
        self.directory.path().join("agent")
    }

    /// The agent's address.
    pub fn address(&self) -> &str {
        self.address.as_deref().unwrap()
    }

    /// Starts the agent's process.
    pub fn starts(&mut self) {
        assert!(self.agent.is_none());
        let isolation = match self.mode {
            TestIsolation::Plain => "none",
            TestIsolation::Isolated => "cgroups,namespaces",
        };
        let mut command = Command::new(env!("CARGO_BIN_EXE_allotment-launcher"));
        command
            .args(["agent", &self.master.url])
            .arg(self.work_dir())
            .arg(isolation);
        if let Some(address) = &self.address {
            command.env("ALLOT_TEST_LISTEN", address);
        }
        if let Some(launcher) = &self.launcher {
            command.env("ALLOT_TEST_LAUNCHER", launcher);
        }
        self.agent = Some(command.spawn().unwrap());
    }

    /// Uses another launcher program from now on.
    pub fn launch_with(&mut self, launcher: Option<PathBuf>) {
        self.launcher = launcher;
    }

    pub fn pid(&self) -> Pid {
        let agent = self.agent.as_ref().unwrap();
        Pid::from_raw(agent.id().try_into().unwrap())
    }

    /// The agent's launcher process.
    pub fn launcher_pid(&self) -> Pid {
        let agent = self.pid();
        let path = format!("/proc/{agent}/task");
        let threads = fs::read_dir(path).unwrap().flatten();
        let children = threads.filter_map(|t| fs::read_to_string(t.path().join("children")).ok());
        let children: String = children.collect();
        Pid::from_raw(children.split_whitespace().next().unwrap().parse().unwrap())
    }

    /// `kill -9` of the agent.
    pub fn dies(&mut self) {
        let mut agent = self.agent.take().unwrap();
        agent.kill().unwrap();
        agent.wait().unwrap();
    }

    /// Signals the agent and waits for it to exit. Returns whether it exited successfully.
    pub fn ends_on(&mut self, signal: Signal) -> bool {
        kill(self.pid(), signal).unwrap();
        self.agent.take().unwrap().wait().unwrap().success()
    }

    /// Restarts the agent and waits for its registration.
    pub async fn returns(&mut self) -> allotment_proto::internal::allot::Register {
        self.starts();
        let back = self.master.registration().await;
        assert_eq!(back.agent.id.as_ref().unwrap().value, AGENT);
        back
    }

    /// Runs 160 tasks while repeatedly killing the agent, and checks that each has exactly one
    /// correct terminal status.
    ///
    /// `task` builds the task for a number, which must exit with that number's last two digits.
    pub async fn is_killed_over_and_over(&mut self, task: impl Fn(usize) -> TaskInfo) {
        const N_TASKS: usize = 160;
        const WINDOW: usize = 16;
        let mut ends: BTreeMap<String, i32> = BTreeMap::new();
        let mut heard_of = BTreeSet::new();
        let (mut launched, mut n_kills) = (0, 0);
        while ends.len() < N_TASKS {
            let until = (ends.len() + WINDOW).min(N_TASKS);
            if until > launched {
                self.master
                    .launch((launched..until).map(&task).collect())
                    .await;
                launched = until;
            }
            for status in self.master.updates().await {
                heard_of.insert(status.task_id.value.clone());
                if is_terminal(status.state()) {
                    let id = status.task_id.value.clone();
                    let code = status.exit.and_then(|exit| exit.code);
                    let code = code.unwrap_or_else(|| panic!("no exit code: {status:?}"));
                    // An update may be resent until its acknowledgement arrives.
                    let before = ends.insert(id, code);
                    assert!(before.is_none_or(|before| before == code), "{status:?}");
                }
            }
            if ends.len() * 10 / N_TASKS > n_kills {
                n_kills += 1;
                self.dies();
                let back = self.returns().await;
                let known: BTreeSet<String> = back
                    .tasks
                    .into_iter()
                    .map(|t| t.task.task_id.value)
                    .collect();
                // A launch that was lost on its way to the agent left no trace there. A real master
                // would tell the framework, and this one retries.
                let ids = (0..launched).map(|i| (i, format!("t{i}")));
                let missing = ids.filter(|(_, id)| !known.contains(id) && !ends.contains_key(id));
                let missing: Vec<(usize, String)> = missing.collect();
                for (_, id) in &missing {
                    assert!(!heard_of.contains(id), "{id} was running and is forgotten");
                    assert!(
                        !self.sandbox(id).exists(),
                        "{id} was begun and is forgotten"
                    );
                }
                let again = missing.into_iter().map(|(i, _)| task(i));
                self.master.launch(again.collect()).await;
            }
        }
        for (id, code) in ends {
            let i: usize = id.trim_start_matches('t').parse().expect("a number");
            assert_eq!(code, i32::try_from(i % 100).expect("small"), "{id}");
        }
        assert!(n_kills >= 8, "{n_kills}");
    }

    pub fn sandbox(&self, task: &str) -> PathBuf {
        self.work_dir().join(format!(
            "slaves/{AGENT}/frameworks/{FRAMEWORK}/executors/{task}/runs/latest"
        ))
    }
}

impl Drop for AgentSubprocess {
    fn drop(&mut self) {
        if let Some(mut agent) = self.agent.take() {
            let _ = agent.kill();
            let _ = agent.wait();
        }
        // Inits end by themselves once their tasks have.
        for pid in processes_in(self.directory.path()) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// The processes whose working directory is below this directory, as a task's is.
pub fn processes_in(directory: &Path) -> Vec<i32> {
    let directory = directory.canonicalize().unwrap();
    let processes = fs::read_dir("/proc").unwrap().flatten();
    processes
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| {
            fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd.starts_with(&directory))
        })
        .collect()
}
