//! The batch queue over real processes: submit files run, and `kill -9` of the queue in the
//! middle of two hundred jobs loses and repeats nothing.

use std::collections::BTreeMap;
use std::path::Path;

use crate::common::{self, ComponentProcess, FinishedCommand, allot, eventually, finish, text};

/// A master, an agent of plain processes and a batch queue.
pub(crate) struct BatchTestCluster {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) master: String,
    pub(crate) batch: String,
    pub(crate) queue: Option<ComponentProcess>,
    pub(crate) agent: Option<ComponentProcess>,
    _master: ComponentProcess,
}

impl BatchTestCluster {
    pub(crate) fn start() -> Self {
        Self::with_agent(&["--tasks-end-with-agent"])
    }

    /// Starts the cluster with additional agent flags.
    pub(crate) fn with_agent(flags: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("master");
        let mut process =
            ComponentProcess::start(&["master", "--port", "0", "--data", text(&data)]);
        let master = process.ready("master");
        let mut cluster = Self {
            directory,
            master,
            batch: String::new(),
            queue: None,
            agent: None,
            _master: process,
        };
        cluster.start_agent(flags);
        cluster.start_queue();
        cluster
    }

    pub(crate) fn start_agent(&mut self, flags: &[&str]) {
        let work = self.path("agent");
        let args = [
            "agent",
            "--port=0",
            "--master",
            &self.master,
            "--work-dir",
            &work,
            "--isolation=none",
            "--resources=cpus:4;mem:4096",
        ];
        let mut agent = ComponentProcess::start(&[&args[..], flags].concat());
        agent.ready("agent");
        self.agent = Some(agent);
    }

    fn start_queue(&mut self) {
        let (queue, url) = self.another_queue();
        self.batch = url;
        self.queue = Some(queue);
    }

    /// Starts another process for the same queue.
    pub(crate) fn another_queue(&self) -> (ComponentProcess, String) {
        let data = self.path("batch");
        let args = ["batch", "--port=0", "--leader-lease=2s", "--master"];
        let mut queue =
            ComponentProcess::start(&[&args[..], &[&self.master, "--data", &data]].concat());
        let url = queue.ready("batch");
        (queue, url)
    }

    pub(crate) fn path(&self, name: &str) -> String {
        text(&self.directory.path().join(name)).to_owned()
    }

    pub(crate) fn job(&self, args: &[&str]) -> FinishedCommand {
        allot(&[&["--batch", &self.batch, "job"][..], args].concat())
    }

    /// Submits a file from within the cluster's directory.
    pub(crate) fn submit(&self, submit_file: &str) -> FinishedCommand {
        std::fs::write(self.directory.path().join("job.sub"), submit_file).unwrap();
        let mut command = common::command(&["--batch", &self.batch, "job", "submit", "job.sub"]);
        finish(command.current_dir(self.directory.path()))
    }
}

/// The number of events with this code for each job.
pub(crate) fn events(log: &Path, number: &str) -> BTreeMap<String, u32> {
    let mut counts = BTreeMap::new();
    let text = std::fs::read_to_string(log).unwrap();
    for line in text.lines().filter(|line| line.starts_with(number)) {
        let job = line.split(['(', ')']).nth(1).unwrap();
        *counts.entry(job.to_owned()).or_default() += 1;
    }
    counts
}

#[test]
fn two_hundred_jobs_survive_kill_9_of_the_queue_each_complete_exactly_once() {
    const JOBS: usize = 200;
    let mut cluster = BatchTestCluster::start();
    let submitted = cluster
        .submit(
            "executable = /bin/sh\ntransfer_executable = false\n\
             arguments = \"-c 'sleep 0.05; echo $(Process)'\"\n\
             output = out.$(Process)\nlog = jobs.log\nrequest_cpus = 0.25\n\
             request_memory = 16 MB\nqueue 200\n",
        )
        .ok();
    assert_eq!(submitted, "200 job(s) submitted to cluster 1.\n");
    let log = cluster.directory.path().join("jobs.log");
    // Twice, at different points of the work.
    for enough in [20, 90] {
        eventually("enough jobs have ended", || {
            (events(&log, "005 ").len() >= enough).then_some(())
        });
        cluster.queue.take().unwrap().kill_9();
        cluster.start_queue();
    }
    let waited = cluster.job(&["wait", "1"]).ok();
    assert!(
        waited.contains("200 of 200 job(s) finished, 0 failed"),
        "{waited}"
    );
    for number in ["000 ", "005 "] {
        let counts = events(&log, number);
        assert_eq!(counts.len(), JOBS, "{number}");
        assert!(counts.values().all(|n| *n == 1), "{number} {counts:?}");
    }
    let history = cluster.job(&["history", "-n", "1000", "-o", "json"]).json();
    assert_eq!(history.as_array().unwrap().len(), JOBS);
    for proc in 0..JOBS {
        let output = std::fs::read_to_string(cluster.path(&format!("out.{proc}"))).unwrap();
        assert_eq!(output, format!("{proc}\n"));
    }
}

#[test]
fn jobs_are_submitted_held_released_read_and_removed() {
    let cluster = BatchTestCluster::start();
    std::fs::write(cluster.directory.path().join("in.txt"), "hello\n").unwrap();
    cluster
        .submit(
            "executable = /bin/sh\ntransfer_executable = false\n\
             arguments = \"-c 'cat; cat in.txt > copy.txt; echo oops >&2; exit 3'\"\n\
             input = in.txt\ntransfer_input_files = in.txt\noutput = o\nerror = e\nhold = true\n\
             request_cpus = 0.1\nrequest_memory = 16\nqueue\n",
        )
        .ok();
    let shown = cluster.job(&["show", "1.0", "-o", "json"]).json();
    assert_eq!(
        (shown["state"].as_str(), shown["hold_code"].as_u64()),
        (Some("held"), Some(15))
    );
    assert_eq!(cluster.job(&["release", "1"]).ok(), "1 job(s) released\n");
    let waited = cluster.job(&["wait", "1.0"]);
    assert_eq!(waited.code, 1, "a job that fails makes the wait fail");
    assert!(
        waited.stdout.contains("job 1.0: exit 3"),
        "{}",
        waited.stdout
    );
    let read = |name: &str| std::fs::read_to_string(cluster.path(name)).unwrap();
    assert_eq!(
        (read("o"), read("e"), read("copy.txt")),
        ("hello\n".into(), "oops\n".into(), "hello\n".into())
    );
    assert_eq!(cluster.job(&["logs", "1.0"]).ok(), "hello\n");
    assert_eq!(cluster.job(&["logs", "1.0", "--stderr"]).ok(), "oops\n");

    cluster
        .submit("executable = /bin/sleep\narguments = 1000\nrequest_memory = 16\nqueue 2\n")
        .ok();
    eventually("both run", || {
        let jobs = cluster
            .job(&["list", "2", "--state", "running", "-o", "json"])
            .json();
        (jobs.as_array().unwrap().len() == 2).then_some(())
    });
    assert_eq!(cluster.job(&["hold", "2.0"]).ok(), "1 job(s) held\n");
    assert_eq!(cluster.job(&["rm", "2"]).ok(), "2 job(s) removed\n");
    let gone = cluster.job(&["rm", "2"]);
    assert_eq!(gone.code, 3);
    assert!(
        gone.stderr.contains("unfinished job 2 not found"),
        "{}",
        gone.stderr
    );
}

#[test]
fn bad_submit_files_are_rejected_with_file_line_and_reason() {
    let cluster = BatchTestCluster::start();
    for (file, parts) in [
        (
            "executable = /nowhere/x\nqueue",
            &["line 1", "file /nowhere/x not found"][..],
        ),
        (
            "executable = /bin/true\nrequirements = Memory >\nqueue",
            &["line 2", "requirements"],
        ),
        ("executable = /bin/true", &["no `queue`"]),
        (
            "executable = /bin/true\nlog = /nowhere/log\nqueue",
            &["line 2", "`log`: directory /nowhere not found"],
        ),
        (
            "executable = /bin/true\nrequest_cpus = -1\nqueue",
            &["line 2", "request_cpus"],
        ),
        ("\u{1}\u{2}", &["line 1"]),
    ] {
        let ended = cluster.submit(file);
        assert_ne!(ended.code, 0, "{file}");
        for part in parts {
            assert!(ended.stderr.contains(part), "{file}: {}", ended.stderr);
        }
    }
    assert_eq!(cluster.job(&["list", "-o", "json"]).ok(), "[]\n");
}

#[test]
fn a_missing_output_directory_rejects_or_holds_the_job() {
    let cluster = BatchTestCluster::start();
    let file = "executable = /bin/echo\narguments = x\noutput = place/o\nrequest_memory = 16\n\
                hold = true\nqueue\n";
    let refused = cluster.submit(file);
    assert_eq!(refused.code, 2, "{refused:?}");
    assert!(refused.stderr.contains("line 3: `output`"), "{refused:?}");
    let placeless = cluster.path("place/o");
    let refused = cluster.job(&["run", "--stdout", &placeless, "--", "true"]);
    let missing = format!("{placeless} not found; create it first");
    assert!(refused.stderr.contains(&missing), "{refused:?}");
    std::fs::create_dir(cluster.path("place")).unwrap();
    cluster.submit(file).ok();
    std::fs::remove_dir(cluster.path("place")).unwrap();
    cluster.job(&["release", "1"]).ok();
    let held = eventually("the job is held again", || {
        let job = cluster.job(&["show", "1.0", "-o", "json"]).json();
        (job["hold_code"] == 7).then_some(job)
    });
    let reason = held["reason"].as_str().unwrap();
    assert!(reason.contains("/place"), "{held}");
    std::fs::create_dir(cluster.path("place")).unwrap();
    cluster.job(&["release", "1"]).ok();
    cluster.job(&["wait", "1"]).ok();
    let output = std::fs::read_to_string(cluster.path("place/o")).unwrap();
    assert_eq!(output, "x\n");
}

#[test]
fn a_queue_that_moved_is_found_and_one_that_is_gone_is_named_with_its_old_address() {
    let mut cluster = BatchTestCluster::start();
    let list = |cluster: &BatchTestCluster| allot(&["--master", &cluster.master, "job", "list"]);
    list(&cluster).ok();
    let old = cluster.batch.clone();
    cluster.queue.take().unwrap().kill_9();
    let refused = list(&cluster);
    assert_eq!(refused.code, 4, "{refused:?}");
    for told in [old.as_str(), "start it with `allot local` or `allot batch`"] {
        assert!(refused.stderr.contains(told), "{refused:?}");
    }
    // The queue reports ready before the master knows its new address.
    cluster.start_queue();
    list(&cluster).ok();
}
