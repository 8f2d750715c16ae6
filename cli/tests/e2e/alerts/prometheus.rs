//! A real Prometheus with the manual's scrape job and the shipped rules.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::{MANUAL, RULES, read_yaml};
use crate::common::{ComponentProcess, eventually, free_port, get, text};

/// Replaces the scrape interval, the evaluation interval and every rule's `for`.
const INTERVAL: &str = "1s";
/// Polling faster only takes CPU time from the cluster.
const POLL_PAUSE: Duration = Duration::from_millis(150);

pub(super) struct TestPrometheus {
    url: String,
    _process: ComponentProcess,
}

impl TestPrometheus {
    /// Scrapes `targets`, which are pairs of a component and its `host:port`. `directory` stands
    /// for `/etc/prometheus`.
    pub(super) fn start(directory: &Path, targets: &[(&str, String)]) -> Self {
        let mut rules: Value = read_yaml(RULES);
        for rule in rules["groups"][0]["rules"].as_array_mut().unwrap() {
            if let Some(duration) = rule.get_mut("for") {
                *duration = json!(INTERVAL);
            }
        }
        let rule_file = directory.join("alerts.yml");
        std::fs::write(&rule_file, rules.to_string()).unwrap();

        let manual = std::fs::read_to_string(MANUAL).unwrap();
        let (_, block) = manual.split_once("```yaml\n").unwrap();
        let (block, _) = block.split_once("```").unwrap();
        let block = block.replace("/etc/prometheus", text(directory));
        let mut config: Value = serde_yaml_ng::from_str(&block).unwrap();
        config["rule_files"] = json!([rule_file]);
        config["global"] = json!({ "scrape_interval": INTERVAL, "evaluation_interval": INTERVAL });
        let groups = &mut config["scrape_configs"][0]["static_configs"];
        for group in groups.as_array_mut().unwrap() {
            let component = group["labels"]["component"].clone();
            let own = targets.iter().filter(|(name, _)| component == *name);
            group["targets"] = own.map(|(_, address)| address.clone()).collect();
        }
        let config_file = directory.join("prometheus.yml");
        std::fs::write(&config_file, config.to_string()).unwrap();

        let address = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new("prometheus");
        command
            .arg(format!("--config.file={}", text(&config_file)))
            .arg(format!("--storage.tsdb.path={}/tsdb", text(directory)))
            .arg(format!("--web.listen-address={address}"));
        Self {
            url: format!("http://{address}"),
            _process: ComponentProcess::start_command(command),
        }
    }

    /// The `data` of a response of the HTTP API. `None` while Prometheus starts.
    fn api(&self, path: &str) -> Option<Value> {
        std::thread::sleep(POLL_PAUSE);
        let (status, body) = get(&format!("{}/api/v1/{path}", self.url))?;
        let body = if body.starts_with('{') {
            body
        } else {
            // The chunks of a long response. Its JSON has no line breaks.
            body.split("\r\n").skip(1).step_by(2).collect()
        };
        (status == 200).then(|| serde_json::from_str::<Value>(&body).unwrap()["data"].take())
    }

    /// Waits until a query returns a sample.
    #[track_caller]
    pub(super) fn wait_for(&self, query: &str) {
        let encoded: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
        eventually(query, || {
            let data = self.api(&format!("query?query={encoded}"))?;
            data["result"].get(0).map(|_| ())
        });
    }

    /// Waits until exactly these alerts fire and no other is pending. An alert with a `framework`
    /// label is written `NAME FRAMEWORK`.
    #[track_caller]
    pub(super) fn wait_for_exactly(&self, expected: &[&str]) {
        let expected: BTreeSet<_> = expected.iter().map(|it| (*it).to_owned()).collect();
        let mut previous = BTreeSet::new();
        eventually(&format!("only {expected:?} fire"), || {
            let alerts = self.api("alerts")?;
            let active = alerts["alerts"].as_array().unwrap().iter().map(describe);
            let active: BTreeSet<_> = active.collect();
            if active != previous {
                let _shown_on_failure = writeln!(std::io::stderr(), "active: {active:?}");
                previous.clone_from(&active);
            }
            (active == expected).then_some(())
        });
    }

    /// Fails if the last evaluation of any rule failed.
    pub(super) fn assert_rules_are_healthy(&self) {
        let rules = self.api("rules").unwrap();
        for rule in rules["groups"][0]["rules"].as_array().unwrap() {
            assert_eq!(rule["health"], "ok", "{rule}");
        }
    }
}

fn describe(alert: &Value) -> String {
    let summary = alert["annotations"]["summary"].as_str().unwrap();
    assert!(!summary.contains("<error"), "{alert}");
    let name = alert["labels"]["alertname"].as_str().unwrap();
    let words = [
        name.strip_prefix("Allotment"),
        alert["labels"]["framework"].as_str(),
        alert["state"].as_str().filter(|state| *state != "firing"),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}
