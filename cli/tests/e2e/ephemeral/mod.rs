//! Agents that come and go: their limits, their exits, and the relay.

mod exits;
mod limits;
mod nat;
mod relay;

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::common::{
    self, ComponentProcess, E2eCluster, FinishedCommand, eventually, finish, text,
};

/// A master without agents, and the batch queue if a test submits jobs.
struct EphemeralTestCluster {
    queue: Option<(ComponentProcess, String)>,
    cluster: E2eCluster,
}

impl EphemeralTestCluster {
    fn start() -> Self {
        let cluster = E2eCluster::start(&[]);
        Self {
            queue: None,
            cluster,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory.path().join(name)
    }

    /// An ephemeral agent whose host and work directory are called `name`.
    fn agent_command(&self, name: &str, flags: &[&str]) -> Command {
        let mut command = common::command(&["agent", "--port=0", "--ephemeral"]);
        command.args(["--master", &self.cluster.url, "--hostname", name]);
        command.arg("--work-dir").arg(self.path(name)).args(flags);
        command
    }

    #[track_caller]
    fn agent(&self, name: &str, flags: &[&str]) -> ComponentProcess {
        let mut agent = ComponentProcess::start_command(self.agent_command(name, flags));
        agent.ready("agent");
        agent
    }

    /// Waits until the agent is registered.
    #[track_caller]
    fn node(&self, name: &str) -> Value {
        eventually("the agent is registered", || {
            let mut nodes = self.cluster.list("node").into_iter();
            nodes.find(|node| node["hostname"] == name && node["state"] == "registered")
        })
    }

    fn start_queue(&mut self) {
        let data = self.path("batch");
        let master = &self.cluster.url;
        let args = [
            "batch",
            "--port=0",
            "--master",
            master,
            "--data",
            text(&data),
        ];
        let mut queue = ComponentProcess::start(&args);
        let url = queue.ready("batch");
        self.queue = Some((queue, url));
    }

    #[track_caller]
    fn allot(&self, args: &[&str]) -> FinishedCommand {
        let (_, batch) = self.queue.as_ref().unwrap();
        let mut command = common::command(&["--master", &self.cluster.url, "--batch", batch]);
        finish(command.args(args).current_dir(self.path("")))
    }

    /// Submits one job that runs a shell script in a sandbox, with its output in `NAME.out`.
    #[track_caller]
    fn submit(&self, name: &str, script: &str, more: &str) {
        let file = format!(
            "executable = /bin/sh\ntransfer_executable = false\narguments = \"-c '{script}'\"\n\
             should_transfer_files = YES\noutput = {name}.out\n{more}\nqueue\n"
        );
        std::fs::write(self.path("job.sub"), file).unwrap();
        self.allot(&["job", "submit", "job.sub"]).ok();
    }

    /// Waits until the explanation of a job contains `part`.
    #[track_caller]
    fn explained(&self, job: &str, part: &str) -> String {
        eventually(part, || {
            Some(self.allot(&["why", job]).stdout).filter(|why| why.contains(part))
        })
    }
}

fn has_attribute(node: &Value, attribute: &str) -> bool {
    node["attributes"]
        .as_array()
        .unwrap()
        .contains(&attribute.into())
}
