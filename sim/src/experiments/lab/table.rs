//! Formats the report as a human-readable table.

use std::fmt::Write as _;

use super::report::LabReport;

/// Roles beyond this number appear only in JSON and YAML.
const ROLES_SHOWN: usize = 20;

pub(super) fn table(report: &LabReport) -> String {
    let mut text = String::new();
    let _ = writeln!(
        text,
        "{} agents, {} frameworks, allocator {}, seed {}; jobs arrived for {}, the report ends \
         at {}",
        report.agents,
        report.frameworks,
        report.allocator,
        report.seed,
        time(report.time),
        time(report.ended_at)
    );
    let _ = writeln!(
        text,
        "\nIN USE  {:>8} {:>16} {:>8}",
        "mean", "while jobs wait", "peak"
    );
    for of in &report.utilisation {
        let _ = writeln!(
            text,
            "{:<7} {:>8} {:>16} {:>8}",
            of.resource,
            percent(of.mean),
            percent(of.mean_while_waiting),
            percent(of.peak)
        );
    }
    groups(&mut text, report);
    starved(&mut text, report);
    roles(&mut text, report);
    let _ = writeln!(
        text,
        "\nJain's fairness index while jobs wait (1: equal): roles {}, frameworks of one role {}",
        index(report.fairness.roles_mean, report.fairness.roles_least),
        index(
            report.fairness.frameworks_mean,
            report.fairness.frameworks_least
        )
    );
    text
}

fn groups(text: &mut String, report: &LabReport) {
    let width = report.groups.iter().map(|g| g.name.len()).max();
    let width = width.unwrap_or(0).max(10);
    let _ = writeln!(
        text,
        "\n{:<width$} {:>13} {:>9} {:>9}   {:>8} {:>8} {:>8} {:>8}   {:>8} {:>8}",
        "FRAMEWORKS",
        "jobs done",
        "tasks run",
        "waiting",
        "wait p50",
        "p90",
        "p99",
        "longest",
        "job p50",
        "p90"
    );
    for group in &report.groups {
        let _ = writeln!(
            text,
            "{:<width$} {:>13} {:>9} {:>9}   {:>8} {:>8} {:>8} {:>8}   {:>8} {:>8}",
            group.name,
            format!("{}/{}", group.jobs_done, group.jobs),
            group.tasks_run,
            group.tasks_waiting,
            time(group.wait.p50),
            time(group.wait.p90),
            time(group.wait.p99),
            time(group.longest_wait),
            time(group.job.p50),
            time(group.job.p90)
        );
    }
}

/// Prints the longest waits despite available resources, if the scenario enables that measurement.
fn starved(text: &mut String, report: &LabReport) {
    let starved = report.groups.iter();
    let starved = starved.filter_map(|g| Some(format!("{} {}", g.name, time(g.longest_starved?))));
    let starved: Vec<String> = starved.collect();
    if !starved.is_empty() {
        let starved = starved.join(", ");
        let _ = writeln!(
            text,
            "\nlongest wait while resources were available: {starved}"
        );
    }
}

fn roles(text: &mut String, report: &LabReport) {
    let listed = report.roles.iter().take(ROLES_SHOWN);
    let width = listed.clone().map(|r| r.name.len()).max();
    let width = width.unwrap_or(0).max(10);
    let _ = writeln!(
        text,
        "\n{:<width$} {:>7} {:>11} {:>14} {:>8} {:>15}",
        "ROLES", "weight", "share mean", "while waiting", "peak", "offered unused"
    );
    for role in listed {
        let _ = writeln!(
            text,
            "{:<width$} {:>7} {:>11} {:>14} {:>8} {:>15}",
            role.name,
            role.weight,
            percent(role.share_mean),
            role.share_while_waiting
                .map_or_else(|| "-".to_owned(), percent),
            percent(role.share_peak),
            percent(role.offered_unused)
        );
    }
    if report.roles.len() > ROLES_SHOWN {
        let more = report.roles.len() - ROLES_SHOWN;
        let _ = writeln!(
            text,
            "and {more} more roles; use --output json to list them"
        );
    }
}

fn percent(part: f64) -> String {
    format!("{:.1} %", part * 100.0)
}

fn index(mean: Option<f64>, min: Option<f64>) -> String {
    match (mean, min) {
        (Some(mean), Some(min)) => format!("{mean:.3} (minimum {min:.3})"),
        _ => "- (never two waiting at once)".to_owned(),
    }
}

fn time(seconds: f64) -> String {
    if seconds >= 7200.0 {
        format!("{:.1} h", seconds / 3600.0)
    } else if seconds >= 120.0 {
        format!("{:.1} m", seconds / 60.0)
    } else if seconds >= 1.0 {
        format!("{seconds:.1} s")
    } else {
        format!("{:.0} ms", seconds * 1000.0)
    }
}
