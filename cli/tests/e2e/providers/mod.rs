//! Each provider grows a secured cluster from no agents at its site, and shrinks it again.
//!
//! An ordinary user runs the cluster on a private host, as `docs/slurm-login-node.md` describes.

mod cloud;
mod htcondor;
mod processes;
mod slurm;
mod ssh;

use std::path::Path;

use allotment_benches::sites::{LoginHost, ROOT};

const GUIDE: &str = include_str!("../../../../docs/slurm-login-node.md");
/// The start of every token.
const TOKEN: &str = "ALLOT-1-";
/// A pool that grows for the test's job.
const SHAPE: &str = "--resources 'cpus:1;mem:256' --max 1 --idle 2s --lifetime 1h";
/// A pool that requests one machine at once, and never gets the test's job.
const SPARE: &str = "--resources 'cpus:1;mem:32' --min 1 --max 1";
/// The agent's parser accepts this flag, but the agent cannot start with it.
const FATAL_FLAG: &str = "--agent-flag=--tls-cert=/missing.pem";

/// The shell commands of one section of the guide.
fn section(heading: &str) -> String {
    let (_, rest) = GUIDE.split_once(&format!("\n## {heading}\n")).unwrap();
    let text = rest.split("\n## ").next().unwrap();
    let blocks = text.split("```sh\n").skip(1);
    let commands: String = blocks.map(|b| b.split("```").next().unwrap()).collect();
    assert!(!commands.is_empty(), "{heading} has no commands");
    commands
}

struct LoginNodeCluster {
    host: LoginHost,
}

impl LoginNodeCluster {
    /// Starts the site, then the master, the queue and the controller.
    fn start(site: impl FnOnce(&LoginHost) -> anyhow::Result<()>) -> Self {
        let host = LoginHost::boot().unwrap();
        let allot = crate::common::command(&[]).get_program().to_owned();
        host.mount(Path::new(&allot), "bin/allot").unwrap();
        site(&host).unwrap();
        host.root("mount --bind tmp /tmp; mkdir providers").unwrap();
        let cluster = Self { host };
        cluster.ok("echo 'export ALLOT_SHUTDOWN_DELAY=0s' >> .profile");
        cluster.ok(&section("1. Start the master"));
        let steps = section("2. Start the queue and the controller");
        // No process that the controller starts at a site may inherit its secrets.
        let controller = format!("SITE_SECRET=1 nohup allot pools --providers {ROOT}/providers");
        cluster.ok(&steps.replace("nohup allot pools", &controller));
        cluster
    }

    #[track_caller]
    fn ok(&self, script: &str) -> String {
        self.host.user(script).unwrap()
    }

    #[track_caller]
    fn until(&self, script: &str) -> String {
        self.host.until(script).unwrap()
    }

    #[track_caller]
    fn add(&self, arguments: &str) {
        self.ok(&format!("allot pool add {arguments}"));
    }

    #[track_caller]
    fn rejects(&self, arguments: &str, cause: &str) {
        let add = format!("if allot pool add rejected {SHAPE} {arguments} 2>&1; then exit 1; fi");
        let printed = self.ok(&add);
        assert!(printed.contains(cause), "{printed}");
    }

    /// Waits until `allot pool show` matches the extended regular expression.
    #[track_caller]
    fn shows(&self, pool: &str, pattern: &str) {
        self.until(&format!(
            "allot pool show {pool} --wide | tee /dev/stderr | grep -E -e '{pattern}'"
        ));
    }

    #[track_caller]
    fn remove(&self, pools: &str) {
        self.ok(&format!(
            "for pool in {pools}; do allot pool rm --no-wait $pool; done"
        ));
        self.until(&format!(
            "allot pool list > pools; for pool in {pools}; do ! grep \"^$pool \" pools || exit; done"
        ));
    }

    /// Submits a job that runs until [`Self::finish_job`].
    fn submit_job(&self) {
        self.ok(&format!(
            "echo 'echo > {ROOT}/home/started
                   until [ -e {ROOT}/home/finish ]; do sleep 0.2; done; echo result' > job.sh
             printf '%s\\n' 'executable = /bin/sh' 'transfer_executable = false' \
                 'arguments = job.sh' 'transfer_input_files = job.sh' 'output = job.out' \
                 'should_transfer_files = yes' 'request_memory = 64' queue | allot job add -"
        ));
    }

    /// Waits until the job runs, and inspects its agent.
    fn await_job(&self, pool: &str) {
        self.until("test -e started || { allot pool list; allot why; exit 1; }");
        let commands = self.ok(&format!(
            "ps -eww -o args; cat {ROOT}/logs/commands 2> /dev/null || true"
        ));
        assert!(commands.contains("--pool-machine"), "{commands}");
        assert!(!commands.contains(TOKEN), "{commands}");
        let inspect = "pid=$(pgrep --oldest --full \"allot agent .*--pool-machine=$1/\")
             file=$(tr '\\0' '\\n' < /proc/$pid/cmdline | tail -n 1)
             stat -c %a /proc/$pid/root$file; cat /proc/$pid/root$file /proc/$pid/environ";
        let agent = self.host.root_with(inspect, &[pool]).unwrap();
        assert!(agent.starts_with(&format!("600\n{TOKEN}")), "{agent}");
        assert!(!agent.contains("SITE_SECRET"), "{agent}");
    }

    fn finish_job(&self) {
        self.ok("touch finish");
        self.until("grep -x result job.out");
    }

    /// Runs one job on the pool named `pool`.
    fn run_job(&self) {
        self.submit_job();
        self.await_job("pool");
        self.finish_job();
    }

    /// Waits until the pool has no machine, and checks that it left no agent and no file.
    #[track_caller]
    fn await_empty(&self, pool: &str) {
        self.shows(pool, "it has no machines");
        self.until("! pgrep --list-full --full 'allot [a]gent'");
        self.until("! find allot/pools /tmp -name '*-[0-9a-f]?????-[0-9]*' | grep .");
        assert_eq!(self.ok("allot node list --output json").trim(), "[]");
    }
}
