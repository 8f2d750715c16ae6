//! Observing the cluster: the web UI in a real browser, `allot top` in a real terminal, Prometheus
//! and traces.

mod accounting;
mod guards;
mod monitoring;
mod pools;
mod screens;
mod spark;
mod stories;
mod top;
mod user;

use std::process::Command;

use serde_json::Value;

use crate::common::{
    ComponentProcess, FinishedCommand, command, curl, eventually, finish, get, temp_dir, text,
};

/// `allot local` with three agents of four cores.
struct WebUiTestCluster {
    process: ComponentProcess,
    master: String,
    agent: String,
    services: String,
    batch: String,
    directory: tempfile::TempDir,
}

impl WebUiTestCluster {
    fn start(environment: &[(&str, &str)]) -> Self {
        let directory = temp_dir();
        let mut local = command(&[
            "local",
            "--port=0",
            "--agents=3",
            "--resources=cpus:4;mem:8192;disk:20480",
        ]);
        local.args(["--data", text(&directory.path().join("data"))]);
        local.envs(environment.iter().copied());
        let mut process = ComponentProcess::start_command(local);
        let [master, agent, services, batch] =
            ["master", "agent", "services", "batch"].map(|role| process.ready(role));
        Self {
            process,
            master,
            agent,
            services,
            batch,
            directory,
        }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = command(args);
        command
            .env("ALLOT_MASTER", &self.master)
            .current_dir(self.directory.path());
        command
    }

    #[track_caller]
    fn allot(&self, args: &[&str]) -> FinishedCommand {
        finish(&mut self.command(args))
    }

    fn write(&self, name: &str, content: &str) {
        std::fs::write(self.directory.path().join(name), content).unwrap();
    }

    #[track_caller]
    fn add(&self, app: &Value) {
        let (status, body) = curl(&[
            "--json",
            &app.to_string(),
            &format!("{}/v2/apps", self.services),
        ]);
        assert_eq!(status, 201, "{body}");
    }

    /// Submits jobs that run a shell command line.
    #[track_caller]
    fn submit(&self, line: &str, rest: &str) {
        self.write("job.sub", &job(line, rest));
        self.allot(&["job", "submit", "job.sub"]).ok();
    }

    /// The id of the first task that runs.
    fn running(&self) -> String {
        eventually("a task runs", || {
            let (_, tasks) = get(&format!("{}/ui/api/tasks?state=running", self.master))?;
            let tasks: Value = serde_json::from_str(&tasks).ok()?;
            Some(tasks["rows"][0]["id"].as_str()?.to_owned())
        })
    }
}

fn job(line: &str, rest: &str) -> String {
    format!(
        "executable = /bin/sh\ntransfer_executable = false\narguments = \"-c '{line}'\"\n{rest}\n"
    )
}
