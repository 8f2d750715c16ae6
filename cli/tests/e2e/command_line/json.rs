//! Runs every command with `--output json`, as `json.txt` describes.

use std::collections::BTreeSet;

use serde_json::Value;

use super::FullTestCluster;

/// Each row's expectation and script.
fn rows() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = include_str!("json.txt").lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| {
        line.split_once(' ')
            .map(|(kind, script)| (kind, script.trim()))
            .unwrap()
    })
}

#[test]
fn every_command_has_a_row() {
    // Another test checks that this page is current.
    let page = include_str!("../../../../docs/reference/cli.md");
    let sections = page.split("\n###").skip(1);
    let runnable = sections.filter(|it| !it.contains("[OPTIONS] <COMMAND>"));
    let commands = BTreeSet::from_iter(runnable.map(|it| it.split('`').nth(1).unwrap()));
    assert!(commands.len() > 150, "the page's format has changed");
    let scripts = rows().filter(|(kind, _)| !["setup", "until"].contains(kind));
    let covered = scripts.filter_map(|(_, script)| {
        let line = format!("allot {} ", script.split_once("allot -o json ")?.1);
        commands
            .iter()
            .rfind(|it| line.starts_with(&format!("{it} ")))
            .copied()
    });
    let covered = BTreeSet::from_iter(covered);
    assert_eq!(
        Vec::from_iter(commands.difference(&covered)),
        [&""; 0],
        "add them to json.txt"
    );
}

#[test]
#[ignore = "needs user namespaces, curl and Python 3"]
fn every_command_prints_only_json() {
    let site = FullTestCluster::start();
    site.start_spark("done", "echo counted");
    let mut wrong = Vec::new();
    for (kind, script) in rows() {
        if kind == "until" {
            site.until(script);
            continue;
        }
        println!("{script}");
        let printed = site.run(script);
        let is_json = |text: &str| {
            serde_json::from_str::<Value>(text).is_ok_and(|it| it.is_object() || it.is_array())
        };
        let is_right = match kind {
            "setup" => printed.code == 0,
            "json" => printed.code == 0 && is_json(&printed.stdout),
            "report" => printed.code <= 1 && is_json(&printed.stdout),
            "lines" => {
                printed.code == 0
                    && !printed.stdout.is_empty()
                    && printed.stdout.lines().all(is_json)
            }
            "raw" => printed.stderr.contains("--output has no effect"),
            "fails" => {
                printed.code != 0
                    && printed.stdout.is_empty()
                    && printed.stderr.starts_with("error: ")
                    && !printed.stderr.contains("Usage:")
            }
            _ => panic!("{kind} is no expectation"),
        };
        if !is_right {
            wrong.push(format!(
                "{kind} {script}: exit {}\n{:.500}{:.500}",
                printed.code, printed.stdout, printed.stderr
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
