//! The results of `allot sim replay` as tables.

use allotment_sim::replay::{
    FillReport, FillResult, ReplayReport, ReplayResult, ResultSource, SkippedRows,
};

use crate::output::{self, TableCell};

/// Further teams and users appear only in JSON and YAML.
const GROUPS_SHOWN: usize = 8;

fn percent(part: f64) -> String {
    format!("{:.1} %", part * 100.0)
}

fn time(seconds: f64) -> String {
    match seconds {
        864_000.0.. => format!("{:.1} d", seconds / 86_400.0),
        7200.0.. => format!("{:.1} h", seconds / 3600.0),
        120.0.. => format!("{:.1} m", seconds / 60.0),
        _ => format!("{seconds:.1} s"),
    }
}

fn line(text: &str) -> anyhow::Result<()> {
    output::line(&output::sanitize(text))
}

fn table(columns: &[&str], rows: impl Iterator<Item = Vec<String>>) -> anyhow::Result<()> {
    let rows = rows.map(|row| row.into_iter().map(TableCell::from).collect());
    output::line("")?;
    output::cells(columns, &rows.collect::<Vec<_>>())
}

fn print_skipped(label: &str, skipped: &[SkippedRows]) -> anyhow::Result<()> {
    skipped.iter().try_for_each(|rows| {
        let (count, reason, first) = (rows.count, &rows.reason, rows.first_row);
        line(&format!("{label} {count}, first in row {first}: {reason}"))
    })
}

pub(super) fn print_replay(report: &ReplayReport) -> anyhow::Result<()> {
    let load = report.recorded_load.map(percent);
    let load = load.map(|load| format!(", a load of {load} on the baseline's agents"));
    line(&format!(
        "{}: {} jobs, recorded over {}{}",
        report.format,
        report.jobs,
        time(report.arrival_span),
        load.unwrap_or_default()
    ))?;
    print_skipped("Skipped", &report.skipped)?;
    report.notes.iter().try_for_each(|note| line(note))?;

    let any = |test: fn(&ReplayResult) -> bool| report.results.iter().any(test);
    type Column = (&'static str, fn(&ReplayResult) -> String);
    let gpus: Column = (">GPUS", |it| {
        it.utilisation.gpus.map_or_else(|| "-".to_owned(), percent)
    });
    let preempted: Column = (">PREEMPTED", |it| it.jobs_preempted.to_string());
    let columns: [Option<Column>; 10] = [
        Some(("SETTINGS", |it| it.name.clone())),
        Some((">AGENTS", |it| it.agents.to_string())),
        Some((">JOBS", |it| it.jobs_run.to_string())),
        any(|it| it.jobs_preempted > 0).then_some(preempted),
        Some((">CPUS", |it| percent(it.utilisation.cpus))),
        any(|it| it.utilisation.gpus.is_some()).then_some(gpus),
        Some((">MEAN WAIT", |it| time(it.wait.mean))),
        Some((">P95", |it| time(it.wait.p95))),
        Some((">LONGEST", |it| time(it.wait.max))),
        Some((">SLOWDOWN", |it| format!("{:.1}", it.bounded_slowdown))),
    ];
    let (names, cells): (Vec<_>, Vec<_>) = columns.into_iter().flatten().unzip();
    let row = |result| cells.iter().map(|cell| cell(result)).collect();
    table(&names, report.results.iter().map(row))?;
    for result in &report.results {
        print_skipped(&format!("{} did not run", result.name), &result.not_run)?;
    }
    print_groups(report)
}

fn print_groups(report: &ReplayReport) -> anyhow::Result<()> {
    let groups = report.results.first().map_or(&[][..], |it| &it.groups);
    if groups.len() < 2 {
        return Ok(());
    }
    let rows = groups.iter().take(GROUPS_SHOWN).flat_map(|listed| {
        let results = report.results.iter();
        let results = results.filter(|it| it.source != ResultSource::Reference);
        results.filter_map(|result| {
            let group = result.groups.iter().find(|it| it.name == listed.name)?;
            Some(vec![
                group.name.clone(),
                result.name.clone(),
                group.jobs_run.to_string(),
                percent(group.share),
                time(group.wait.mean),
                time(group.wait.max),
            ])
        })
    });
    let columns = [
        "TEAM OR USER",
        "SETTINGS",
        ">JOBS",
        ">SHARE",
        ">MEAN WAIT",
        ">LONGEST",
    ];
    table(&columns, rows)?;
    match groups.len().saturating_sub(GROUPS_SHOWN) {
        0 => Ok(()),
        more => line(&format!("and {more} more; use --output json to list them")),
    }
}

pub(super) fn print_fill(report: &FillReport) -> anyhow::Result<()> {
    let options = &report.options;
    line(&format!(
        "{}: drawn from {} jobs until {:.0} % of {} GPUs; seeds: {}",
        report.format,
        report.jobs,
        options.demand * 100.0,
        report.gpus,
        options.seeds.len()
    ))?;
    line(&format!(
        "Jobs reach the queue in groups of {}, and the references one at a time. A job that does \
         not start at its turn {}.",
        options.group.map_or(1, |group| group.get()),
        if options.keeps_waiting {
            "stays in the queue"
        } else {
            "is removed"
        }
    ))?;
    print_skipped("Skipped", &report.skipped)?;
    report.notes.iter().try_for_each(|note| line(note))?;

    let row = |result: &FillResult| {
        let seeds = || result.allocated_by_seed.iter().copied();
        vec![
            result.name.clone(),
            result.agents.to_string(),
            format!("{:.2} %", result.allocated * 100.0),
            percent(seeds().fold(1.0, f64::min)),
            percent(seeds().fold(0.0, f64::max)),
        ]
    };
    let columns = ["SETTINGS", ">AGENTS", ">GPUS ALLOCATED", ">MIN", ">MAX"];
    table(&columns, report.results.iter().map(row))?;

    let classes = report.results.iter().take(1).flat_map(|it| &it.classes);
    let classes: Vec<String> = classes.map(|it| format!(">{}", it.gpus)).collect();
    let mut columns = vec!["JOBS PLACED, BY GPUS"];
    columns.extend(classes.iter().map(String::as_str));
    let row = |result: &FillResult| {
        let classes = result.classes.iter();
        let placed = classes.map(|it| percent(it.placed as f64 / it.drawn as f64));
        std::iter::once(result.name.clone()).chain(placed).collect()
    };
    table(&columns, report.results.iter().map(row))
}
