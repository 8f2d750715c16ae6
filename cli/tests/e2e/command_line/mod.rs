//! What all commands share: JSON output, previews, `allot ps` and `allot logs`.

mod json;
mod work;

use std::path::Path;
use std::process::Command;

use crate::common::{FinishedCommand, command, curl, eventually, finish, text};
use crate::secured::SecuredTestCluster;

/// A secured cluster with every shipped framework, and a directory with the examples.
struct FullTestCluster {
    cluster: SecuredTestCluster,
    spark: String,
}

impl FullTestCluster {
    fn start() -> Self {
        let mut cluster = SecuredTestCluster::start();
        let token = cluster.token(&["token", "add", "agent"]);
        cluster.start_agent(&["--join", &token, "--tasks-end-with-agent"]);
        let [.., spark] = ["services", "batch", "functions", "pools", "spark"].map(|name| {
            let token = cluster.token(&["token", "add", "program", name]);
            cluster.start_component(name, &["--join", &token])
        });
        let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples");
        finish(
            Command::new("cp")
                .args(["-r", examples])
                .arg(cluster.path("")),
        )
        .ok();
        cluster.wait_for_agent();
        let site = Self { cluster, spark };
        for kind in ["app", "job", "function", "pool", "spark"] {
            site.until(&format!("allot {kind} list"));
        }
        site
    }

    /// A shell in the cluster's directory, with these credentials.
    fn shell(&self, credentials: &Path, script: &str) -> Command {
        let allot = command(&[]);
        let installed = Path::new(allot.get_program()).parent().unwrap().display();
        let mut shell = Command::new("sh");
        shell
            .args(["-c", script])
            .env(
                "PATH",
                format!("{installed}:{}", std::env::var("PATH").unwrap()),
            )
            .env("HOME", self.cluster.path("home"))
            .env("ALLOT_CREDENTIALS", credentials)
            .env_remove("XDG_STATE_HOME")
            .current_dir(self.cluster.path(""));
        shell
    }

    #[track_caller]
    fn run(&self, script: &str) -> FinishedCommand {
        finish(&mut self.shell(&self.cluster.admin(), script))
    }

    #[track_caller]
    fn until(&self, script: &str) -> String {
        eventually(script, || Some(self.run(script)).filter(|it| it.code == 0)).stdout
    }

    /// Submits a Spark driver that is a shell command.
    fn start_spark(&self, app: &str, script: &str) {
        let labels = serde_json::json!({ "spark-app-selector": app, "spark-role": "driver" });
        let resources = serde_json::json!({ "requests": { "cpu": "0.1", "memory": "32Mi" } });
        let container =
            serde_json::json!({ "command": ["sh", "-c", script], "resources": resources });
        let pod = serde_json::json!({ "metadata": { "name": app, "labels": labels }, "spec": { "containers": [container] } });
        let url = self.spark.replace("http:", "https:") + "/api/v1/namespaces/default/pods";
        let admin = self.cluster.admin();
        let (status, body) = curl(&[
            "--cacert",
            text(&admin),
            "--cert",
            text(&admin),
            "--json",
            &pod.to_string(),
            &url,
        ]);
        assert_eq!(status, 201, "{body}");
    }
}
