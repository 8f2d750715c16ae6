//! Executes the sections of `docs/service-discovery.md`, and compares the output that they show.

use allotment_benches::hosts::{NAMES, TestHost, ThreeHostCluster, until};
use anyhow::ensure;

use crate::tutorial::{matches, quoted_after};

const PAGE: &str = include_str!("../../../../docs/service-discovery.md");

/// Commands that change nothing. A reader repeats them until the cluster has caught up.
const QUERIES: [&str; 5] = [
    "curl ",
    "allot app list",
    "allot network",
    "allot task exec",
    "allot task list",
];

/// A command of the page.
#[derive(Debug, Default, PartialEq)]
struct GuideCommand {
    /// The prompt without `$`: a host, `each`, or empty for the administrator's machine.
    on: String,
    command: String,
    shown: String,
}

/// Follows the section with this heading, and calls `after` with each command that has finished.
#[track_caller]
pub(super) fn follow(cluster: &mut ThreeHostCluster, heading: &str, after: &dyn Fn(&str)) {
    let found = PAGE.split_once(&format!("# {heading}\n"));
    let (_, rest) = found.unwrap_or_else(|| panic!("the guide has no heading {heading:?}"));
    let section = rest.split("\n#").next().unwrap();
    let parts: Vec<&str> = section.split("```").collect();
    assert!(parts.len() > 2, "{heading:?} has no commands");
    for pair in parts.chunks_exact(2) {
        let (language, block) = pair[1].split_once('\n').unwrap();
        if language != "console" {
            let file = cluster.path(quoted_after(pair[0], "Save this as "));
            std::fs::write(file, block).unwrap();
            continue;
        }
        for step in steps(block) {
            execute(cluster, &step).unwrap();
            after(&step.command);
        }
    }
}

fn steps(block: &str) -> Vec<GuideCommand> {
    let mut steps: Vec<GuideCommand> = Vec::new();
    let is_prompt = |on: &str| on.is_empty() || on == "each" || NAMES.contains(&on);
    for line in block.lines() {
        if let Some((on, command)) = line.split_once("$ ").filter(|(on, _)| is_prompt(on)) {
            steps.push(GuideCommand {
                on: on.to_owned(),
                command: command.trim().to_owned(),
                shown: String::new(),
            });
            continue;
        }
        let step = steps.last_mut().unwrap();
        if step.command.ends_with('\\') {
            step.command += &format!("\n{line}");
        } else {
            step.shown += &format!("{line}\n");
        }
    }
    steps
}

fn execute(cluster: &mut ThreeHostCluster, step: &GuideCommand) -> anyhow::Result<()> {
    let hosts: Vec<&TestHost> = match (step.on.as_str(), step.command.as_str()) {
        ("each", "reboot") => return cluster.reboot(),
        ("each", _) => cluster.hosts.iter().collect(),
        ("", _) => vec![&cluster.outside],
        (name, _) => vec![cluster.host(name)],
    };
    for host in hosts {
        if QUERIES.iter().any(|query| step.command.starts_with(query)) {
            until(|| compare(host, step))?;
        } else {
            compare(host, step)?;
        }
    }
    Ok(())
}

/// The page omits progress and notes, which go to stderr, unless the command ends with an error.
fn compare(host: &TestHost, step: &GuideCommand) -> anyhow::Result<()> {
    let printed = host.run(&step.command)?;
    let both = format!("{}{}", printed.stdout, printed.stderr);
    let is_as_shown = if step.shown.lines().any(|line| line.starts_with("error: ")) {
        printed.code == 1 && matches(&step.shown, &both)
    } else {
        printed.code == 0 && matches(&step.shown, &printed.stdout)
    };
    ensure!(
        is_as_shown,
        "{}$ {}\nthe page shows:\n{}but it exited with {} and printed:\n{both}",
        host.name,
        step.command,
        step.shown,
        printed.code
    );
    Ok(())
}

#[test]
fn a_block_is_split_into_commands_with_their_hosts_and_output() {
    let step = |on: &str, command: &str, shown: &str| GuideCommand {
        on: on.to_owned(),
        command: command.to_owned(),
        shown: shown.to_owned(),
    };
    assert_eq!(
        steps("$ a \\\n  b\ncosts 5$ each\neach$ c\n"),
        [
            step("", "a \\\n  b", "costs 5$ each\n"),
            step("each", "c", "")
        ]
    );
}
