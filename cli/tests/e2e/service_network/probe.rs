//! A container on `one` that keeps looking up `web` and sending requests to it.

use std::path::PathBuf;

use allotment_benches::hosts::{TOOLS, ThreeHostCluster, until};
use anyhow::ensure;
use serde_json::json;

/// Logs each request's status, error and time. The test can read the log without a master or agent.
const SCRIPT: &str = "while :; do
    curl -s -m 10 -o /dev/null -H 'Connection: close' \
        -w \"%{http_code} %{errormsg} at $(busybox date +%T)\\n\" 'http://web/?[1-5]' >> /shared/probe.log
    sleep 0.2
done";

pub(super) struct RequestProbe {
    log: PathBuf,
}

impl RequestProbe {
    /// Deploys it as the app `/probe`.
    pub(super) fn start(cluster: &ThreeHostCluster) -> Self {
        let mut app = super::app_on("/probe", &["one"], TOOLS);
        app["cmd"] = json!(SCRIPT);
        app["container"]["volumes"] =
            json!([{"containerPath": "/shared", "hostPath": cluster.path("shared"), "mode": "RW"}]);
        super::deploy(cluster, &app);
        Self {
            log: cluster.path("shared/probe.log"),
        }
    }

    /// Waits for a new lookup and its requests. Fails if any request has ever failed.
    #[track_caller]
    pub(super) fn assert_none_failed(&self, during: &str) {
        // One run of curl may already have made its lookup.
        let wanted = self.results().len() + 6;
        let results = until(|| {
            let results = self.results();
            ensure!(results.len() >= wanted, "the probe stopped during {during}");
            Ok(results)
        });
        let mut failures = results.unwrap();
        failures.retain(|line| !line.starts_with("200 "));
        assert!(
            failures.is_empty(),
            "requests from a container failed during {during}:\n{}",
            failures.join("\n")
        );
    }

    /// The complete lines of the log.
    fn results(&self) -> Vec<String> {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let (complete, _) = log.rsplit_once('\n').unwrap_or_default();
        complete.lines().map(str::to_owned).collect()
    }
}
