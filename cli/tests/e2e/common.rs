//! Helpers shared by the end-to-end tests: real processes of the real binary, and waiting on
//! states.
//!
//! Every process is killed when its handle is dropped, even if the test fails.

#![expect(
    clippy::disallowed_methods,
    reason = "deadlines of end-to-end tests are real time"
)]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

pub(crate) use allotment_benches::port::free_port;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Generous: the machine may be busy with other tests. Only a failing test waits this long.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// Fails a test that needs root and was started without it.
#[track_caller]
pub(crate) fn require_root() {
    let uid = nix::unistd::geteuid();
    assert!(uid.is_root(), "this test needs root, but runs as uid {uid}");
}

/// The binary under test, isolated from the developer's environment.
pub(crate) fn command(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_allot"));
    command.args(args);
    for variable in [
        "ALLOT_MASTER",
        "ALLOT_SERVICES",
        "ALLOT_BATCH",
        "ALLOT_CREDENTIALS",
        "ALLOT_LOG",
        "XDG_STATE_HOME",
    ] {
        command.env_remove(variable);
    }
    // The tests must not use the developer's credentials.
    command.env("XDG_CONFIG_HOME", "/nowhere");
    // Tests reuse ports, so commands remember no masters unless a test gives them a cache.
    command.env("XDG_CACHE_HOME", "/dev/null");
    // Only tests with an external load balancer need to wait for one.
    command.env("ALLOT_SHUTDOWN_DELAY", "0s");
    command
}

/// The exit code and output of a finished command.
#[derive(Debug)]
pub(crate) struct FinishedCommand {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl FinishedCommand {
    /// The output of a command that succeeded.
    #[track_caller]
    pub(crate) fn ok(self) -> String {
        assert_eq!(self.code, 0, "{}{}", self.stdout, self.stderr);
        self.stdout
    }

    /// The output of a command that succeeded, as JSON.
    #[track_caller]
    pub(crate) fn json(self) -> serde_json::Value {
        let stdout = self.ok();
        serde_json::from_str(&stdout).unwrap_or_else(|e| panic!("{e}: {stdout}"))
    }
}

/// Runs a command to completion.
#[track_caller]
pub(crate) fn allot(args: &[&str]) -> FinishedCommand {
    finish(&mut command(args))
}

/// Runs a prepared command, which must finish within [`DEADLINE`].
#[track_caller]
pub(crate) fn finish(command: &mut Command) -> FinishedCommand {
    let program = command.get_program().display().to_string();
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("cannot run {program}: {error}; is it installed?"));
    let mut stdout = child.stdout.take().unwrap();
    let mut stderr = child.stderr.take().unwrap();
    let read_stdout = std::thread::spawn(move || {
        let mut text = String::new();
        stdout.read_to_string(&mut text).unwrap();
        text
    });
    let read_stderr = std::thread::spawn(move || {
        let mut text = String::new();
        stderr.read_to_string(&mut text).unwrap();
        text
    });
    let mut process = ComponentProcess {
        child,
        lines: channel().1,
        stderr: None,
    };
    let code = process.wait();
    FinishedCommand {
        code,
        stdout: read_stdout.join().unwrap(),
        stderr: read_stderr.join().unwrap(),
    }
}

/// A component that runs in its own process.
#[derive(Debug)]
pub(crate) struct ComponentProcess {
    child: Child,
    lines: Receiver<String>,
    stderr: Option<tempfile::NamedTempFile>,
}

impl ComponentProcess {
    /// Starts the process. Its output lines are read in the background.
    pub(crate) fn start(args: &[&str]) -> Self {
        Self::start_command(command(args))
    }

    /// Starts a prepared command.
    pub(crate) fn start_command(mut command: Command) -> Self {
        let stderr = tempfile::NamedTempFile::new().unwrap();
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(stderr.reopen().unwrap())
            .spawn()
            .unwrap();
        let stdout = child.stdout.take().unwrap();
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self {
            child,
            lines,
            stderr: Some(stderr),
        }
    }

    /// Waits for `ready <role> <url>` and returns the URL.
    #[track_caller]
    pub(crate) fn ready(&mut self, role: &str) -> String {
        let prefix = format!("ready {role} ");
        self.line(&prefix).trim_start_matches(&prefix).to_owned()
    }

    /// Waits for a line that contains `part`, skipping earlier lines.
    #[track_caller]
    pub(crate) fn line(&mut self, part: &str) -> String {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) if line.contains(part) => return line,
                Ok(_) => {}
                Err(error) => panic!("no line with {part:?}: {error}\n{}", self.stderr()),
            }
        }
    }

    /// The stdout lines that have not been consumed yet.
    pub(crate) fn lines_so_far(&mut self) -> Vec<String> {
        self.lines.try_iter().collect()
    }

    /// The stderr output so far.
    pub(crate) fn stderr(&self) -> String {
        self.stderr
            .as_ref()
            .map(|file| std::fs::read_to_string(file.path()).unwrap())
            .unwrap_or_default()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub(crate) fn kill_9(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Sends SIGTERM and returns the exit code.
    #[track_caller]
    pub(crate) fn terminate(mut self) -> i32 {
        self.signal("TERM");
        let code = self.wait();
        if code != 0 {
            #[expect(clippy::print_stderr, reason = "it is shown only if the test fails")]
            {
                eprintln!(
                    "process {} exited with {code}\n{}",
                    self.pid(),
                    self.stderr()
                );
            }
        }
        code
    }

    pub(crate) fn signal(&self, name: &str) {
        let pid = Pid::from_raw(self.pid().cast_signed());
        kill(pid, format!("SIG{name}").parse::<Signal>().unwrap()).unwrap();
    }

    /// Waits for the process to exit and returns the exit code.
    #[track_caller]
    pub(crate) fn wait(&mut self) -> i32 {
        let deadline = Instant::now() + DEADLINE;
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status.code().unwrap_or(-1);
            }
            assert!(
                Instant::now() < deadline,
                "process {} does not end\n{}",
                self.pid(),
                self.stderr()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for ComponentProcess {
    fn drop(&mut self) {
        let _gone = self.child.kill();
        let _gone = self.child.wait();
    }
}

/// Polls until the closure returns a value, and returns it.
#[track_caller]
pub(crate) fn eventually<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(start.elapsed() < DEADLINE, "never came true: {what}");
        allotment_benches::back_off(start);
    }
}

/// The text of a path, for arguments.
pub(crate) fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// A temporary directory for one test, removed with its contents at the end.
pub(crate) fn temp_dir() -> tempfile::TempDir {
    tempfile::Builder::new()
        .prefix("allot-e2e-")
        .tempdir()
        .unwrap()
}

/// The processes whose working directory is below the given one, as those of tasks are.
pub(crate) fn processes_in(directory: &Path) -> Vec<String> {
    let directory = directory.canonicalize().unwrap();
    let processes = std::fs::read_dir("/proc").unwrap();
    processes
        .filter_map(|entry| {
            let process = entry.ok()?.path();
            let cwd = std::fs::read_link(process.join("cwd")).ok()?;
            let command = std::fs::read_to_string(process.join("cmdline")).ok()?;
            cwd.starts_with(&directory)
                .then(|| command.replace('\0', " "))
        })
        .collect()
}

/// Sends an HTTP GET request and returns the status and body.
pub(crate) fn get(url: &str) -> Option<(u16, String)> {
    let rest = url.strip_prefix("http://").unwrap();
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let mut stream = TcpStream::connect(authority).ok()?;
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    write!(
        stream,
        "GET /{path} HTTP/1.1\r\nhost: {authority}\r\nconnection: close\r\n\r\n"
    )
    .ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some((status, body.to_owned()))
}

/// Runs `curl` with arbitrary arguments and returns the status and body.
pub(crate) fn curl(args: &[&str]) -> (u16, String) {
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--globoff",
        "--noproxy",
        "*",
        "--write-out",
        "\n%{http_code}",
    ]);
    let said = finish(curl.args(args)).stdout;
    let (answer, status) = said.rsplit_once('\n').unwrap();
    (status.parse().unwrap(), answer.to_owned())
}

/// A master and agents as processes, in one directory.
#[derive(Debug)]
pub(crate) struct E2eCluster {
    pub(crate) url: String,
    pub(crate) master: Option<ComponentProcess>,
    pub(crate) agents: Vec<ComponentProcess>,
    pub(crate) directory: tempfile::TempDir,
    port: u16,
}

impl E2eCluster {
    /// One master and one agent per `resources`, all registered. The agents detect nothing.
    #[track_caller]
    pub(crate) fn start(resources: &[&str]) -> Self {
        let directory = temp_dir();
        let mut cluster = Self {
            url: String::new(),
            master: None,
            agents: Vec::new(),
            directory,
            port: free_port(),
        };
        cluster.start_master();
        for (i, resources) in resources.iter().enumerate() {
            let work_dir = cluster.directory.path().join(format!("agent-{i}"));
            let mut agent = ComponentProcess::start(&[
                "agent",
                "--port=0",
                "--hostname=localhost",
                "--master",
                &cluster.url,
                "--work-dir",
                text(&work_dir),
                "--resources",
                &only(resources),
                // A test that fails must leave nothing behind.
                "--tasks-end-with-agent",
            ]);
            agent.ready("agent");
            cluster.agents.push(agent);
        }
        cluster.wait_for_agents();
        cluster
    }

    /// Starts or restarts the master, on the same port and directory.
    #[track_caller]
    pub(crate) fn start_master(&mut self) {
        let data = self.directory.path().join("master");
        let port = format!("--port={}", self.port);
        let mut master = ComponentProcess::start(&["master", &port, "--data", text(&data)]);
        self.url = master.ready("master");
        self.master = Some(master);
    }

    /// Waits until every agent is registered.
    #[track_caller]
    pub(crate) fn wait_for_agents(&self) {
        eventually("all agents are registered", || {
            let nodes = self.list("node");
            let registered = nodes.iter().filter(|node| node["state"] == "registered");
            (registered.count() == self.agents.len()).then_some(())
        });
    }

    /// `allot ARGS` on this cluster.
    #[track_caller]
    pub(crate) fn allot(&self, args: &[&str]) -> FinishedCommand {
        let mut command = command(args);
        command.env("ALLOT_MASTER", &self.url);
        finish(&mut command)
    }

    /// The rows of `allot KIND list`.
    #[track_caller]
    pub(crate) fn list(&self, kind: &str) -> Vec<serde_json::Value> {
        let listed = self.allot(&[kind, "list", "--output=json"]).json();
        listed.as_array().unwrap().clone()
    }
}

/// `resources` with zero for each kind that an agent would otherwise detect.
fn only(resources: &str) -> String {
    let none = ["cpus:0", "mem:0", "disk:0", "ports:[]"].into_iter();
    let none = none.filter(|zero| !resources.contains(zero.split(':').next().unwrap_or(zero)));
    none.chain([resources]).collect::<Vec<_>>().join(";")
}
