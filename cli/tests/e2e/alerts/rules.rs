//! Runs the cases of `cases.yml` through promtool, with the rules' real durations.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use serde::Deserialize;
use serde_json::{Value, json};

use super::{RULES, read_yaml};
use crate::common::{finish, temp_dir};

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/alerts/cases.yml");
/// The minute in which a case changes the cluster.
const CHANGE: u32 = 10;

/// The value of each series, by target.
type Targets = BTreeMap<String, BTreeMap<String, String>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CaseFile {
    healthy: Targets,
    cases: Vec<RuleCase>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RuleCase {
    name: String,
    job: Option<String>,
    unlabelled: bool,
    down: Vec<String>,
    removed: Vec<String>,
    set: Targets,
    firing: BTreeMap<u32, Vec<String>>,
}

impl RuleCase {
    /// The series of one target, in promtool's notation.
    fn input_series(&self, target: &String, healthy: &BTreeMap<String, String>) -> Vec<Value> {
        let minutes = self.firing.keys().last().unwrap();
        let job = self.job.as_deref().unwrap_or("allotment");
        let mut labels = format!("job={job:?},instance={target:?}");
        if !self.unlabelled {
            labels += &format!(",component={:?}", target.split_once('-').unwrap().0);
        }
        let mut before = healthy.clone();
        before.insert("up".to_owned(), "1".to_owned());
        let mut after = before.clone();
        after.extend(self.set.get(target).cloned().unwrap_or_default());
        if self.down.contains(target) || self.removed.contains(target) {
            after.retain(|name, _| name == "up" && self.down.contains(target));
            after.values_mut().for_each(|up| "0".clone_into(up));
        }
        let names: BTreeSet<_> = before.keys().chain(after.keys()).collect();
        let series = names.into_iter().map(|name| {
            let first = match before.get(name) {
                Some(value) => format!("{value}x{}", CHANGE - 1),
                None => format!("_x{CHANGE}"),
            };
            let then = match after.get(name).filter(|value| *value != "gone") {
                Some(value) => format!("{value}x{minutes}"),
                None => "stale".to_owned(),
            };
            let series = match name.strip_suffix('}') {
                Some(open) => format!("{open},{labels}}}"),
                None => format!("{name}{{{labels}}}"),
            };
            json!({ "series": series, "values": format!("{first} {then}") })
        });
        series.collect()
    }

    /// Each set of alerts fires in its minute, and the previous set a minute earlier.
    fn expectations(&self) -> Vec<Value> {
        let expect = |minute: u32, alerts: &[String]| {
            let samples = alerts.iter().map(|alert| {
                let labels = match alert.split_once(' ') {
                    Some((name, it)) => {
                        format!(r#"{{alertname="Allotment{name}",framework="{it}"}}"#)
                    }
                    None => format!(r#"{{alertname="Allotment{alert}"}}"#),
                };
                json!({ "labels": labels, "value": 1 })
            });
            json!({
                "expr": r#"group by (alertname, framework) (ALERTS{alertstate="firing"})"#,
                "eval_time": format!("{}m", CHANGE + minute),
                "exp_samples": samples.collect::<Vec<_>>(),
            })
        };
        let mut previous: &[String] = &[];
        let mut expectations = Vec::new();
        for (minute, alerts) in &self.firing {
            expectations.extend([expect(minute - 1, previous), expect(*minute, alerts)]);
            previous = alerts;
        }
        expectations
    }
}

#[test]
#[ignore = "needs promtool"]
fn every_alert_fires_after_its_duration_and_only_for_its_fault() {
    let CaseFile { healthy, cases } = read_yaml(CASES);
    let rules: Value = read_yaml(RULES);
    let rules = rules["groups"][0]["rules"].as_array().unwrap();
    let shipped = rules.iter().filter_map(|rule| rule["alert"].as_str());
    let shipped: BTreeSet<_> = shipped.map(str::to_owned).collect();
    let tested = cases.iter().flat_map(|case| case.firing.values().flatten());
    let tested = tested.map(|alert| format!("Allotment{}", alert.split(' ').next().unwrap()));
    assert_eq!(shipped, tested.collect(), "every alert needs a case");
    let manual = std::fs::read_to_string(super::MANUAL).unwrap();
    for alert in &shipped {
        let row = format!("`{}`", alert.trim_start_matches("Allotment"));
        assert!(manual.contains(&row), "docs/monitoring.md lacks {row}");
    }

    // Cases that last a day take too long at one evaluation a minute.
    let is_long = |case: &&RuleCase| case.firing.keys().any(|minute| *minute > 24 * 60);
    let (long, short): (Vec<_>, Vec<_>) = cases.iter().partition(is_long);
    // Each call must meet the deadline of a command, also on a busy machine.
    for cases in short.chunks(6) {
        run_promtool(&healthy, cases, "1m");
    }
    run_promtool(&healthy, &long, "5m");
}

fn run_promtool(healthy: &Targets, cases: &[&RuleCase], evaluation_interval: &str) {
    let tests = cases.iter().map(|case| {
        let targets = healthy.iter();
        let series = targets.flat_map(|(target, values)| case.input_series(target, values));
        json!({
            "name": case.name,
            "interval": "1m",
            "input_series": series.collect::<Vec<_>>(),
            "promql_expr_test": case.expectations(),
        })
    });
    let tests = json!({
        "rule_files": [RULES],
        "evaluation_interval": evaluation_interval,
        "tests": tests.collect::<Vec<_>>(),
    });
    let directory = temp_dir();
    let file = directory.path().join("tests.yml");
    std::fs::write(&file, tests.to_string()).unwrap();
    finish(Command::new("promtool").args(["test", "rules"]).arg(file)).ok();
}
