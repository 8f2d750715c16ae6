//! HTCondor's commands, as scripts and other projects' programs call them.

mod edits;
mod files;
mod graphs;
mod lists;
mod parallel;
mod python;
mod users;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{
    ComponentProcess, E2eCluster, FinishedCommand, command, eventually, finish, free_port,
    temp_dir, text,
};

/// A cluster with a queue, and a directory with the commands.
struct CondorTestPool {
    directory: tempfile::TempDir,
    batch: String,
    master: String,
    _local: Option<ComponentProcess>,
}

impl CondorTestPool {
    fn start(resources: &str) -> Self {
        Self::of(1, resources)
    }

    fn of(agents: u8, resources: &str) -> Self {
        let agents = format!("--agents={agents}");
        let directory = temp_dir();
        let data = directory.path().join("data");
        let resources = format!("--resources={resources}");
        let args = [
            "local",
            "--port=0",
            "--data",
            text(&data),
            &resources,
            &agents,
        ];
        let mut local = ComponentProcess::start(&args);
        let [master, batch] = ["master", "batch"].map(|role| local.ready(role));
        Self::around(directory, master, batch, Some(local))
    }

    fn around(
        directory: tempfile::TempDir,
        master: String,
        batch: String,
        local: Option<ComponentProcess>,
    ) -> Self {
        let pool = Self {
            directory,
            batch,
            master,
            _local: local,
        };
        let bin = pool.path("bin");
        finish(&mut command(&["install-condor", text(&bin)])).ok();
        pool
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// A program with the commands on its `PATH`, run in the pool's directory.
    fn program(&self, program: &Path) -> Command {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new(program);
        command
            .current_dir(self.directory.path())
            .env("PATH", format!("{}:{path}", text(&self.path("bin"))))
            .env("ALLOT_MASTER", &self.master)
            .env("ALLOT_BATCH", &self.batch);
        command
    }

    fn run(&self, line: &str) -> FinishedCommand {
        let mut shell = self.program(Path::new("/bin/sh"));
        finish(shell.args(["-c", line]))
    }

    /// Repeats a command line until it prints this output.
    #[track_caller]
    fn until(&self, line: &str, printed: &str) {
        eventually(&format!("`{line}` prints {printed:?}"), || {
            self.run(line).stdout.contains(printed).then_some(())
        });
    }

    fn script(&self, name: &str, text: &str) {
        self.write(name, &format!("#!/bin/sh\n{text}\n"));
        self.run(&format!("chmod 755 {name}")).ok();
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }
}

/// A queue in its own process, so that it can be killed.
struct SeparateQueue {
    queue: Option<ComponentProcess>,
    cluster: E2eCluster,
    port: u16,
}

impl SeparateQueue {
    fn start() -> (Self, CondorTestPool) {
        let mut apart = Self {
            queue: None,
            cluster: E2eCluster::start(&["cpus:4;mem:2048"]),
            port: free_port(),
        };
        let batch = apart.restart();
        let pool = CondorTestPool::around(temp_dir(), apart.cluster.url.clone(), batch, None);
        (apart, pool)
    }

    /// Kills the queue with `kill -9` and starts a new process.
    fn restart(&mut self) -> String {
        self.queue = None;
        let (port, data) = (
            format!("--port={}", self.port),
            self.cluster.directory.path().join("batch"),
        );
        let args = [
            "batch",
            &port,
            "--data",
            text(&data),
            "--master",
            &self.cluster.url,
        ];
        self.queue
            .insert(ComponentProcess::start(&args))
            .ready("batch")
    }
}

#[test]
fn jobs_with_policies_of_their_own_retry_with_more_memory() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    let submit =
        "executable = /bin/true\nhold = true\nperiodic_remove = $(Process) == 99\nqueue 20\n";
    pool.write("job.sub", submit);
    pool.run("condor_submit job.sub").ok();
    let retries = pool.run("condor_q -af RetryRequestMemory").ok();
    assert_eq!(retries, "1024\n".repeat(20));
}

#[test]
fn a_node_of_a_dag_fails_at_its_time_limit_even_if_it_exits_with_0() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    let program = env!("CARGO_BIN_EXE_allot");
    pool.script(
        "a.sh",
        "trap 'exit 0' TERM; touch started; sleep 600 & wait",
    );
    pool.write("a.sub", "executable = a.sh\nqueue\n");
    pool.write("b.sub", "executable = /bin/touch\narguments = ran\nqueue\n");
    pool.write("w.dag", "JOB A a.sub\nJOB B b.sub\nPARENT A CHILD B\n");
    pool.run("condor_submit_dag w.dag").ok();
    pool.until("ls", "started");
    // An edit adds the option to all selected jobs if one of them has it.
    pool.run(&format!(
        "{program} job run --time 1h --dependency afterany:1 --workdir . -- /bin/true"
    ))
    .ok();
    pool.run("condor_qedit -constraint 'ClusterId > 1' TimeLimit 1")
        .ok();
    pool.until("condor_history 1 -af ExitCode", "\n");
    assert_eq!(pool.run("condor_history 2 -af ExitCode").ok(), "0\n");
    assert_eq!(
        pool.run("condor_history 1 -af ExitCode; ls | grep -cx ran || true")
            .ok(),
        "1\n0\n"
    );
}

#[test]
fn a_submission_warns_of_files_that_would_replace_each_other() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    pool.run("mkdir a b && touch a/x b/x").ok();
    for (lines, expected) in [
        (
            "transfer_input_files = a/x, b/x",
            "several inputs are named x",
        ),
        (
            "transfer_input_files = a/x, b/x\npreserve_relative_paths = true",
            "",
        ),
        ("transfer_input_files = a/, b/, a/x, a/x", ""),
        ("transfer_output_files = a/r, b/r", "several outputs go to"),
        (
            "transfer_output_files = a/r, b/r\npreserve_relative_paths = true",
            "",
        ),
        (
            "transfer_output_remaps = \"r = z; s = z\"",
            "several outputs go to",
        ),
        (
            "transfer_output_remaps = \"r = z\"\nshould_transfer_files = NO",
            "r is not remapped",
        ),
        (
            "output = r\ntransfer_output_files = r",
            "several outputs go to",
        ),
        ("input = a/x\noutput = a/x", "both input and output"),
        ("input = a/x\noutput = a/x\nshould_transfer_files = YES", ""),
        (
            "output = $(F)\nqueue F in (p q p)\noutput = last",
            "several jobs write",
        ),
        (
            "output = o\nqueue\nexecutable = /bin/false",
            "several jobs write",
        ),
        ("output = a/../o\nqueue\noutput = ./o", "several jobs write"),
        (
            "transfer_output_files = d/r\npreserve_relative_paths = true\noutput = b/r\n\
             transfer_output_remaps = \"d = b\"",
            "several outputs go to",
        ),
        ("output = o\ntransfer_output_remaps = \"o = z\"", ""),
        ("output = both\nerror = both", ""),
        ("output = o\nqueue", "several jobs write"),
        ("output = o.$(Process)\nlog = log\nqueue", ""),
        ("output = o.$(Process)\nqueue 1500", ""),
        ("output = $(F)\nqueue F from seq 1500 |\noutput = last", ""),
    ] {
        pool.write(
            "job.sub",
            &format!("executable = /bin/true\nhold = true\n{lines}\nqueue\n"),
        );
        let submitted = pool.run("condor_submit job.sub");
        assert_eq!(
            submitted.stderr.is_empty(),
            expected.is_empty(),
            "{lines}: {submitted:?}"
        );
        assert!(
            submitted.stderr.contains(expected),
            "{lines}: {submitted:?}"
        );
        submitted.ok();
    }
}

#[test]
fn an_index_replaces_its_mark_in_every_name_that_the_user_wrote() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    let program = env!("CARGO_BIN_EXE_allot");
    let prepare = "mkdir -p 50%a/2 50%a/3 && cd 50%a && ln -s /bin/sh sh2 && ln -s /bin/sh sh3";
    let array = "--array 2-3 --workdir . --stdout %a/out --stderr err.%a --log log.%a --wait";
    let command = "./sh%a -c 'echo $0 %a; echo %a >&2'";
    pool.run(&format!(
        "{prepare} && {program} job run {array} -- {command}"
    ))
    .ok();
    let files = pool
        .run("cd 50%a && ls && cat 2/out 3/out err.3 && grep -c ^005 log.*")
        .ok();
    let names = "2\n3\nerr.2\nerr.3\nlog.2\nlog.3\nsh2\nsh3\n";
    assert_eq!(
        files,
        format!("{names}./sh2 2\n./sh3 3\n3\nlog.2:1\nlog.3:1\n")
    );
    for (format, printed, warns) in [("+%%a", "Thu\n", false), ("+%a", "7\n", true)] {
        let date = format!("{program} job run --array 7 --follow -- date -u -d @0 {format}");
        let ended = pool.run(&date);
        assert!(ended.stdout.contains(&format!("\n{printed}")), "{ended:?}");
        assert_eq!(ended.stderr.contains("write %%a"), warns, "{ended:?}");
    }
}

#[test]
fn command_output_has_what_scripts_expect() {
    let pool = CondorTestPool::start("cpus:4;mem:2048");
    pool.write(
        "job.sub",
        "#!/usr/bin/env condor_submit\nexecutable = /bin/sh\ntransfer_executable = false\n\
         arguments = \"-c 'echo out $$(Cpus); exit 3'\"\noutput = out\nlog = job.log\n\
         leave_in_queue = true\n+Stage = \"one\"\nqueue\n",
    );
    let submitted = pool.run("condor_submit job.sub").ok();
    assert_eq!(
        submitted,
        "Submitting job(s).\n1 job(s) submitted to cluster 1.\n"
    );
    assert_eq!(
        pool.run("condor_wait -wait 30 job.log").ok(),
        "All jobs done.\n"
    );
    assert_eq!(
        std::fs::read_to_string(pool.path("out")).unwrap(),
        "out 4\n"
    );

    // The job has ended, and remains listed until it is removed.
    assert_eq!(pool.run("condor_q 1 -af RetryRequestMemory").ok(), "1024\n");
    let state = "condor_q 1.0 -af:jr JobStatus ExitCode Stage";
    assert_eq!(pool.run(state).ok(), "1.0 4 3 \"one\"\n");
    let blocks = pool.run("condor_history 1 -af:lng ClusterId ExitCode HoldReason -limit 5");
    assert_eq!(
        blocks.ok(),
        "\nClusterId = 1\nExitCode = 3\nHoldReason = undefined\n"
    );
    assert_eq!(pool.run("condor_q -af JobStatus").ok(), "4\n");
    let marked = pool.run("condor_rm 1.0").ok();
    assert_eq!(marked, "Job 1.0 marked for removal\n");
    pool.run("condor_rm -forcex 1.0").ok();
    assert_eq!(
        pool.run("condor_q -allusers -json -attributes ClusterId")
            .ok(),
        ""
    );

    // Submit from stdin with terse output, and follow a waiting job.
    let terse = "sed 's/exit 3/sleep 100/' job.sub | condor_submit -terse -append 'priority = 7' -";
    assert_eq!(pool.run(terse).ok(), "2.0 - 2.0\n");
    eventually("the job runs", || {
        let running = pool.run("condor_q 2.0 -format '%s, ' JobStatus -format '%s' RemoteHost");
        running.stdout.starts_with("2, slot1@").then_some(())
    });
    let table = pool.run("condor_q -nobatch").ok();
    let row = table
        .lines()
        .find(|line| line.trim_start().starts_with("2.0"));
    let cells: Vec<&str> = row.expect("a row").split_whitespace().collect();
    assert_eq!((cells[5], cells[6]), ("R", "7"), "{table}");
    assert!(pool.run("condor_tail 2.0").ok().starts_with("out"));
    assert_eq!(
        pool.run("condor_ssh_to_job 2.0 echo inside").ok(),
        "inside\n"
    );
    pool.run("condor_vacate_job 2.0").ok();
    pool.run("condor_hold -reason 'a look' 2").ok();
    pool.run("condor_qedit 2.0 Stage '\"two\"' RequestMemory 64")
        .ok();
    let priority = pool.run("condor_prio +2 2 && condor_q -hold -af JobPrio");
    assert_eq!(priority.ok(), "9\n");
    assert_eq!(
        pool.run("condor_status -schedd -af TotalHeldJobs; condor_q -af NumHolds")
            .ok(),
        "1\n1\n"
    );
    let held = "condor_q -constraint 'JobStatus == 5' -af HoldReason Stage RequestMemory";
    let user = pool.run("id -un").ok();
    let expected = format!("a look (by user {}) two 64\n", user.trim());
    assert_eq!(pool.run(held).ok(), expected);
    assert_eq!(
        pool.run("condor_release 2 && condor_rm 2").ok(),
        "All jobs in cluster 2 have been released\n\
         All jobs in cluster 2 have been marked for removal\n"
    );

    let gone = pool.run("condor_rm 2");
    assert_eq!(
        (gone.code, gone.stderr.as_str()),
        (1, "Couldn't find/remove all jobs in cluster 2\n")
    );
    let wrong = pool.run("condor_submit nowhere.sub");
    assert_eq!(wrong.code, 1);
    assert!(wrong.stderr.starts_with("ERROR: "), "{wrong:?}");
    pool.until("condor_status -af Cpus State", "4 Unclaimed\n");
    assert!(
        pool.run("condor_version")
            .ok()
            .starts_with("$CondorVersion: 24.")
    );
}

/// A Python interpreter with these packages, created if it does not exist.
fn python(packages: &[&str]) -> PathBuf {
    let venv = Path::new(env!("CARGO_TARGET_TMPDIR")).join("dask");
    let python = venv.join("bin/python");
    let mut has = Command::new(&python);
    let has = has.args(["-c", "import dask_jobqueue"]).output();
    if !has.is_ok_and(|output| output.status.success()) {
        let _none = std::fs::remove_dir_all(&venv);
        let mut make = Command::new("python3");
        finish(make.args(["-m", "venv", text(&venv)])).ok();
        let mut install = Command::new(&python);
        install.args(["-m", "pip", "install", "--quiet"]);
        finish(install.args(packages)).ok();
    }
    python
}

#[test]
#[ignore = "needs python3 and a download"]
fn dasks_cluster_grows_and_shrinks_on_the_queue() {
    let pool = CondorTestPool::start("cpus:4;mem:4096");
    pool.write(
        "grow.py",
        r"
from dask_jobqueue import HTCondorCluster
from distributed import Client

if __name__ == '__main__':
    cluster = HTCondorCluster(
        cores=1, memory='400MB', disk='10MB', log_directory='logs', local_directory='.', interface='lo',
        scheduler_options={'dashboard_address': None}, job_extra_directives={'getenv': 'True'})
    client = Client(cluster)
    for workers in [1, 3]:
        cluster.scale(workers)
        client.wait_for_workers(workers, timeout=60)
        print(workers, sum(client.gather(client.map(lambda x: x * x, range(100)))))
    cluster.scale(0)
    client.close()
    cluster.close()
",
    );
    let mut grown = pool.program(&python(&["dask-jobqueue==0.9.0"]));
    let grown = finish(grown.arg("grow.py"));
    assert_eq!(grown.ok(), "1 328350\n3 328350\n");
    eventually("its workers are gone", || {
        let left = pool.run("condor_q -allusers -af ClusterId").ok();
        left.is_empty().then_some(())
    });
    let removed = pool.run("condor_history -af JobStatus").ok();
    assert_eq!(removed, "3\n3\n3\n");
}

#[test]
fn a_dag_resumes_after_a_failure_and_after_a_kill() {
    // Node e needs the only core, so the DAG's manager must not use one.
    let pool = CondorTestPool::start("cpus:1;mem:4096");
    pool.write(
        "node.sub",
        "executable = /bin/sh\ntransfer_executable = false\nshould_transfer_files = NO\n\
         request_cpus = 0.1\narguments = \"-c 'echo $(JOB) >> ran; sleep $(long:0); test $(JOB) != c -o -e ok'\"\n",
    );
    pool.write(
        "work.dag",
        "JOB a node.sub\nJOB b node.sub\nJOB c node.sub\nSPLICE last end.dag\n\
         PARENT a CHILD b c\nPARENT b c CHILD last\nVARS b long=\"0.2\"\n\
         SCRIPT POST a /bin/sh post.sh $JOB $RETURN\nRETRY c 1\n",
    );
    pool.write(
        "end.dag",
        "JOB d node.sub\nJOB e {\nexecutable = /bin/true\n}\nPARENT d CHILD e\n",
    );
    pool.write("post.sh", "echo post $1 $2 >> ran\nexit 0\n");
    let ran = |pool: &CondorTestPool| {
        let text = std::fs::read_to_string(pool.path("ran")).unwrap_or_default();
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines.join(" ")
    };
    let submitted = pool.run("condor_submit_dag work.dag").ok();
    assert!(
        submitted.contains("1 job(s) submitted to cluster 1."),
        "{submitted}"
    );
    let over = "condor_wait -wait 60 work.dag.dagman.log 1";
    assert_eq!(pool.run(over).ok(), "All jobs done.\n");
    assert_eq!(ran(&pool), "a b c c post a 0");
    let rescue = std::fs::read_to_string(pool.path("work.dag.rescue001")).unwrap();
    assert!(
        rescue.ends_with("\nDONE a\nDONE b\nRETRY c 1\n"),
        "{rescue}"
    );

    pool.write("ok", "");
    pool.run("condor_submit_dag work.dag").ok();
    eventually("the rest is done", || {
        (ran(&pool) == "a b c c c last+d post a 0").then_some(())
    });
    let log =
        |pool: &CondorTestPool| std::fs::read_to_string(pool.path("work.dag.dagman.out")).unwrap();
    eventually("it is over", || {
        log(&pool).contains("EXITING WITH STATUS 0").then_some(())
    });

    // The DAG's manager is killed while a node runs. The node is found again, and runs only once.
    std::fs::remove_file(pool.path("ran")).unwrap();
    pool.write(
        "work.dag",
        "JOB a node.sub\nJOB b node.sub\nPARENT a CHILD b\n\
         VARS a long=\"0; until test -e go; do sleep 0.05; done\"\n",
    );
    pool.run("condor_submit_dag -force work.dag").ok();
    eventually("a node runs", || (ran(&pool) == "a").then_some(()));
    // The process ID that it reports is relative to its container.
    let killed = pool.run(
        "for p in /proc/[0-9]*; do tr '\\0' ' ' < $p/cmdline 2> /dev/null | \
         grep -q '[a]llot job dag work.dag' && [ $p/cwd -ef . ] && kill -9 ${p#/proc/} && echo killed; done; true",
    );
    assert_eq!(killed.ok(), "killed\n");
    eventually("it goes on", || {
        log(&pool).contains("RECOVERY").then_some(())
    });
    pool.write("go", "");
    eventually("it is over again", || {
        let over = log(&pool).matches("EXITING WITH STATUS 0").count() == 2;
        over.then_some(())
    });
    assert_eq!(ran(&pool), "a b");

    let wrong = "JOB a node.sub\nPARENT a CHILD nobody\n";
    pool.write("wrong.dag", wrong);
    let refused = pool.run("condor_submit_dag wrong.dag");
    assert!(
        refused
            .stderr
            .contains("wrong.dag, line 2: node \"nobody\" not found"),
        "{refused:?}"
    );
}

#[test]
fn fractions_share_a_gpu_and_a_whole_job_waits_for_a_free_device() {
    let pool = CondorTestPool::start("cpus:4;mem:4096;gpus:2");
    pool.write(
        "gpu.sub",
        "executable = /bin/sh\ntransfer_executable = false\nshould_transfer_files = NO\n\
         arguments = \"-c 'echo $NVIDIA_VISIBLE_DEVICES $ALLOT_GPU_SHARE; \
         while [ ! -e go ]; do sleep 0.05; done'\"\nrequest_cpus = 0.5\n\
         request_gpus = 0.25\nqueue 2\nrequest_gpus = 0.501\nqueue\nrequest_gpus = 1\nqueue\n",
    );
    pool.run("condor_submit gpu.sub").ok();
    let shown = |job: &str| pool.run(&format!("condor_tail {job}")).stdout;
    eventually("three run", || {
        (["1.0", "1.1", "1.2"].map(shown) == ["0 0.25\n", "0 0.25\n", "1 0.501\n"]).then_some(())
    });
    let listed = pool.run("condor_q -af JobStatus RequestGPUs").ok();
    assert_eq!(listed, "2 0.25\n2 0.25\n2 0.501\n1 1\n");
    pool.write("go", "");
    eventually("all are done", || {
        (pool.run("condor_history -af JobStatus").ok() == "4\n".repeat(4)).then_some(())
    });
}

#[test]
fn each_job_gets_its_own_gpu_and_excess_jobs_wait() {
    let pool = CondorTestPool::start("cpus:4;mem:4096;gpus:2");
    pool.write(
        "gpu.sub",
        "executable = /bin/sh\ntransfer_executable = false\nrequest_gpus = 1\n\
         arguments = \"-c 'echo $CUDA_VISIBLE_DEVICES; while [ ! -e go ]; do sleep 0.05; done'\"\n\
         should_transfer_files = NO\nqueue 3\n",
    );
    pool.run("condor_submit gpu.sub").ok();
    let shown = |job: &str| pool.run(&format!("condor_tail {job}")).stdout;
    eventually("two run", || {
        let mut has = [shown("1.0"), shown("1.1")];
        has.sort();
        (has == ["0\n", "1\n"]).then_some(())
    });
    let waits = pool.run("condor_q 1.2 -af JobStatus RequestGPUs").ok();
    assert_eq!(waits, "1 1\n");
    let why = finish(
        command(&["why", "1.2"])
            .env("ALLOT_MASTER", &pool.master)
            .env("ALLOT_BATCH", &pool.batch),
    );
    assert!(why.ok().contains("gpus"), "what is missing is named");
    pool.write("go", "");
    eventually("all are done", || {
        (pool.run("condor_history -af JobStatus").ok() == "4\n4\n4\n").then_some(())
    });
}
