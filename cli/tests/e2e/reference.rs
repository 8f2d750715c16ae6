//! The command groups in `allot --help`, and the generated pages in `docs/reference/`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use crate::common::{ComponentProcess, allot, command, eventually, finish, get, temp_dir, text};

const REGENERATE: &str =
    "ALLOT_WRITE_REFERENCE=1 cargo test -p allotment-cli --test e2e reference::";

/// Compares a committed page with its generated text, or replaces the page on request.
#[track_caller]
fn assert_current(name: &str, generated: &str) {
    let page = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference")).join(name);
    if std::env::var_os("ALLOT_WRITE_REFERENCE").is_some() {
        std::fs::write(&page, generated).unwrap();
    }
    let committed = std::fs::read_to_string(page).unwrap();
    let mut lines = committed.lines().zip(generated.lines());
    assert!(
        committed == generated,
        "docs/reference/{name} is stale; regenerate it with\n\n    {REGENERATE}\n\n\
         first difference (committed, generated): {:#?}",
        lines.find(|(old, new)| old != new)
    );
}

#[test]
fn every_command_is_listed_in_one_group() {
    let help = allot(&["--help"]).ok();
    assert!(
        !help.contains("Commands:"),
        "add the commands under `Commands:` to GROUPS in cli/src/help.rs:\n{help}"
    );
    let (groups, _) = help.split_once("\nOptions:").unwrap();
    let lines = groups.lines().filter_map(|line| line.strip_prefix("  "));
    let names = lines.filter_map(|line| line.split(' ').next());
    let mut listed: Vec<_> = names.filter(|name| !name.is_empty()).collect();
    listed.sort_unstable();

    // Shell completion knows the commands without their groups.
    let mut complete = command(&["--", "allot", ""]);
    let completed = finish(complete.env("ALLOT_COMPLETE", "fish")).ok();
    let names = completed.lines().filter_map(|line| line.split('\t').next());
    let mut all: Vec<_> = names.filter(|name| *name != "help").collect();
    all.sort_unstable();
    assert_eq!(listed, all, "{help}");
}

#[test]
fn the_cli_and_configuration_references_are_current() {
    let out = temp_dir();
    let mut generate = command(&["manual", "--markdown", text(out.path())]);
    // The pages must not depend on the environment.
    generate
        .env("ALLOT_MASTER", "127.0.0.9:1")
        .env("COLUMNS", "40");
    finish(&mut generate).ok();
    for name in ["cli.md", "configuration.md"] {
        assert_current(
            name,
            &std::fs::read_to_string(out.path().join(name)).unwrap(),
        );
    }
}

#[test]
fn every_command_that_takes_arguments_has_an_example() {
    // Another test checks that this page is current.
    let page = include_str!("../../../docs/reference/cli.md");
    let commands = page.split("\n#").filter(|part| part.contains("\nUsage: "));
    let takes_arguments = |command: &&str| {
        let mut rows = command
            .lines()
            .filter(|line| line.starts_with("| `") || line.starts_with("As in "));
        rows.any(|row| !row.contains("`--watch")) || command.contains("Its flags are in")
    };
    let commands: Vec<_> = commands.filter(takes_arguments).collect();
    assert!(commands.len() > 50, "the page's format has changed");
    for command in commands {
        assert!(command.contains("Example"), "add an example to {command}");
    }
}

const METRICS_INTRODUCTION: &str = "\
# Metrics reference

<!-- Generated from /metrics by cli/tests/e2e/reference.rs. Do not edit. -->

Each component serves these metrics at `/metrics`. [Monitoring](../monitoring.md) has the Prometheus setup and recommended alerts.

- Master and agent metrics follow Mesos' names, with `_` for `/`. Memory and disk are in MiB.
- On the master, other scalar resources, such as `gpus`, get `_total`, `_used` and `_percent` gauges like those of `cpus`.
- A metric with labels appears only while it has a value.
- On a secured cluster, every component also has the gauge `certificate_expiry_timestamp_seconds` with its prefix, and masters have `master_ca_expiry_timestamp_seconds`, the earliest expiry among the CA certificates. Both are in Unix time.
- A master or replica whose disk is [sick](../emergencies.md#a-disk-is-sick) has the gauge `disk_fault` with its prefix, and the labels `machine` and `fault`. It is 1, and then 0 for an hour. A replica also reports the others' faults.
- While the ingress serves HTTPS, the leading master has the gauge `ingress_certificate_expiry_timestamp_seconds` for each `host`, in Unix time.
";

#[test]
fn the_metrics_reference_is_current() {
    let data = temp_dir();
    let resources = "--resources=cpus:2;mem:1024;disk:1024";
    let mut local = ComponentProcess::start(&[
        "local",
        "--port=0",
        "--ingress-port=0",
        resources,
        "--data",
        text(data.path()),
    ]);
    let components = [
        "Master",
        "Agent",
        "Services",
        "Batch",
        "Spark",
        "Pools",
        "Functions",
    ];
    let urls = components.map(|name| local.ready(&name.to_lowercase()));

    let ingress = local.ready("ingress");

    // The metrics of roles need a quota and a running task, and those of routes a request.
    let app = data.path().join("app.json");
    std::fs::write(&app, r#"{"id": "/app", "cmd": "sleep 1000", "labels": {"ALLOT_INGRESS_HOSTS": "*", "ALLOT_WAIT_FOR_PORT": "false"}}"#).unwrap();
    let run = |args: &[&str]| allot(&[&["--master", &urls[0]], args].concat()).ok();
    run(&[
        "role",
        "quota",
        "set",
        "eng",
        "--limit=cpus=2",
        "--guarantee=cpus=1",
    ]);
    run(&["app", "add", text(&app), "--wait"]);
    eventually("the master has counted a request", || {
        get(&ingress)?;
        let (_, served) = get(&format!("{}/metrics", urls[0]))?;
        served.contains("ingress_requests_total{").then_some(())
    });

    let mut page = METRICS_INTRODUCTION.to_owned();
    for (component, url) in components.iter().zip(&urls) {
        let (status, served) = get(&format!("{url}/metrics")).unwrap();
        assert_eq!(status, 200, "{served}");
        writeln!(page, "\n## {component}\n").unwrap();
        page.push_str("| name | type | labels | description |\n|---|---|---|---|\n");
        page.extend(metric_rows(&served).into_values());
    }
    assert_eq!(local.terminate(), 0);
    assert_current("metrics.md", &page);
}

/// One table row for each metric family in an OpenMetrics text, by name.
fn metric_rows(served: &str) -> BTreeMap<&str, String> {
    let families = served.split("# HELP ").skip(1);
    let rows = families.map(|family| {
        let mut lines = family.lines();
        let (_, help) = lines.next().unwrap().split_once(' ').unwrap();
        let (_, kind) = lines.next().unwrap().rsplit_once(' ').unwrap();
        let sample = lines.find(|line| !line.starts_with('#')).unwrap();
        let (series, _value) = sample.rsplit_once(' ').unwrap();
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let name = name
            .strip_suffix("_sum")
            .filter(|_| kind == "histogram")
            .unwrap_or(name);
        let help = help.trim_end_matches('.');
        let labels = labels.split(',').filter_map(|label| label.split_once('='));
        let labels: Vec<_> = labels.map(|(label, _)| format!("`{label}`")).collect();
        let labels = labels.join(", ");
        (
            name,
            format!("| `{name}` | {kind} | {labels} | {help}. |\n"),
        )
    });
    rows.collect()
}
