//! Autoscaling with the `local` provider, from zero agents and back.

mod failures;
mod growth;
mod input;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use allotment_benches::local_machines::LocalMachines;
use serde_json::Value;

use crate::common::{
    ComponentProcess, E2eCluster, FinishedCommand, command, eventually, finish, free_port,
    temp_dir, text,
};

pub(crate) const ONE_CORE: &str = "--resources=cpus:1;mem:512";

/// The machines of a test, and the commands that concern pools on any cluster.
pub(crate) struct TestPools {
    pub(crate) machines: LocalMachines,
    /// The variable and the value that give a command full access to the cluster.
    access: (&'static str, String),
}

impl Drop for TestPools {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let pools = self.allot(&["pool", "list", "--output=yaml"]).stdout;
            let nodes = self.allot(&["node", "list"]).stdout;
            let left = self.machines.leftovers();
            let _ = writeln!(std::io::stderr(), "{pools}{nodes}{left:#?}");
        }
    }
}

impl TestPools {
    fn new(variable: &'static str, value: &str) -> Self {
        Self {
            machines: LocalMachines::new(env!("CARGO_BIN_EXE_allot").as_ref()).unwrap(),
            access: (variable, value.to_owned()),
        }
    }

    /// Starts the controller of a secured cluster.
    pub(crate) fn secured(cluster: &mut crate::secured::SecuredTestCluster) -> Self {
        let pools = Self::new("ALLOT_CREDENTIALS", text(&cluster.admin()));
        let token = cluster.token(&["token", "add", "program", "pools"]);
        let [providers, data] = pools.machines.controller_flags();
        cluster.start_component("pools", &["--join", &token, &providers, &data]);
        pools.serves("pool");
        pools
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = command(args);
        command.env(self.access.0, &self.access.1);
        command
    }

    #[track_caller]
    fn allot(&self, args: &[&str]) -> FinishedCommand {
        finish(&mut self.command(args))
    }

    fn list(&self, kind: &str) -> Option<Vec<Value>> {
        serde_json::from_str(&self.allot(&[kind, "list", "--output=json"]).stdout).ok()
    }

    #[track_caller]
    fn serves(&self, kind: &str) {
        eventually(&format!("`allot {kind} list` works"), || self.list(kind));
    }

    /// Adds a pool, by default with an idle time of one second.
    #[track_caller]
    pub(crate) fn add(&self, name: &str, flags: &[&str]) {
        let [work, orphaned] = self.machines.pool_flags();
        let mut add = [&["pool", "add", name, &work, &orphaned], flags].concat();
        if !flags.iter().any(|flag| flag.starts_with("--idle")) {
            add.push("--idle=1s");
        }
        self.allot(&add).ok();
    }

    /// Waits until a pool's JSON satisfies `holds`, and returns it.
    #[track_caller]
    pub(crate) fn until(&self, name: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(&format!("pool {name} reaches the state"), || {
            let mut pools = self.list("pool")?.into_iter();
            pools.find(|pool| pool["name"] == name && holds(pool))
        })
    }

    /// How many machines a pool has ever requested.
    #[track_caller]
    pub(crate) fn requested(&self, name: &str) -> u64 {
        self.until(name, |_| true)["requested"].as_u64().unwrap()
    }

    /// Waits until exactly `n` tasks run, and returns their ids.
    #[track_caller]
    pub(crate) fn running(&self, n: usize) -> Vec<Value> {
        eventually(&format!("{n} tasks run"), || {
            let tasks = self.list("task")?.into_iter();
            let running = tasks.filter(|task| task["state"] == "TASK_RUNNING");
            Some(running.map(|task| task["id"].clone()).collect::<Vec<_>>())
                .filter(|ids| ids.len() == n)
        })
    }

    /// Waits until neither the controller nor the master nor the host has anything of a machine.
    #[track_caller]
    pub(crate) fn return_to_zero(&self) {
        eventually("nothing is left of any machine", || {
            self.machines.leftovers().is_empty().then_some(())?;
            let (pools, nodes) = (self.list("pool")?, self.list("node")?);
            let is_pooled = |node: &Value| node["attributes"].to_string().contains("allot.pool");
            (pools.iter().all(|pool| machines(pool).is_empty()) && !nodes.iter().any(is_pooled))
                .then_some(())
        });
    }
}

fn machines(pool: &Value) -> Vec<&str> {
    let machines = pool["machines"].as_array().unwrap().iter();
    machines.map(|it| it["name"].as_str().unwrap()).collect()
}

/// A master, a queue and a controller, without agents.
pub(crate) struct PoolsTestCluster {
    // Dropped in this order.
    pub(crate) pools: TestPools,
    controller: Option<ComponentProcess>,
    batch: ComponentProcess,
    pub(crate) cluster: E2eCluster,
    port: u16,
}

impl PoolsTestCluster {
    pub(crate) fn start() -> Self {
        let mut site = Self::without_controller();
        site.start_controller(&[]);
        site
    }

    pub(crate) fn without_controller() -> Self {
        let cluster = E2eCluster::start(&[]);
        let pools = TestPools::new("ALLOT_MASTER", &cluster.url);
        let data = cluster.directory.path().join("batch");
        // One test suspends the queue.
        let batch = [
            "batch",
            "--port=0",
            "--leader-lease=60s",
            "--data",
            text(&data),
        ];
        let mut batch = ComponentProcess::start_command(pools.command(&batch));
        batch.ready("batch");
        pools.serves("job");
        Self {
            pools,
            controller: None,
            batch,
            cluster,
            port: free_port(),
        }
    }

    pub(crate) fn start_controller(&mut self, flags: &[&str]) {
        let mut command = self
            .pools
            .command(&["pools", &format!("--port={}", self.port)]);
        command.args(self.pools.machines.controller_flags());
        command.args(flags);
        let controller = self
            .controller
            .insert(ComponentProcess::start_command(command));
        controller.ready("pools");
        self.pools.serves("pool");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap()
    }

    #[track_caller]
    fn allot(&self, args: &[&str]) -> FinishedCommand {
        finish(self.pools.command(args).current_dir(self.path("")))
    }

    /// Submits jobs that run a shell script in a sandbox. `rest` ends the submit file.
    #[track_caller]
    pub(crate) fn submit(&self, script: &str, rest: &str) {
        let file = format!(
            "executable = /bin/sh\ntransfer_executable = false\nshould_transfer_files = YES\n\
             arguments = \"-c '{script}'\"\noutput = out.$(Cluster).$(Process)\nlog = log\n\
             request_memory = 64\n{rest}\n"
        );
        std::fs::write(self.path("job.sub"), file).unwrap();
        self.allot(&["job", "submit", "job.sub"]).ok();
    }

    /// A script that ends after [`Self::open_gate`].
    fn gate(&self) -> String {
        format!(
            "until [ -e {} ]; do sleep 0.1; done",
            text(&self.path("go"))
        )
    }

    fn open_gate(&self) {
        std::fs::write(self.path("go"), "").unwrap();
    }

    /// How many events of the user log have this code.
    fn events(&self, code: &str) -> usize {
        let log = self.read("log");
        log.lines().filter(|line| line.starts_with(code)).count()
    }

    /// Waits until the output of `allot why` contains this text.
    #[track_caller]
    fn why(&self, subject: &str, part: &str) {
        eventually(&format!("`allot why {subject}` says {part:?}"), || {
            let said = self.allot(&["why", subject]).stdout;
            said.contains(part).then_some(())
        });
    }
}

#[test]
#[ignore = "needs user namespaces and iproute2"]
fn the_guide_prints_what_it_shows() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/autoscaling.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, rest) = page.split_once("\n## Try it\n").unwrap();
    let (section, _) = rest.split_once("\n## ").unwrap();
    let start = crate::tutorial::quoted_after(section, "Run ");
    crate::tutorial::follow(section, start, temp_dir().path());
}
