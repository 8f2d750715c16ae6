//! The output of `condor_watch_q`: a table, a progress bar and a summary.

use std::collections::{BTreeMap, BTreeSet};

use super::logs::WatchedLog;
use super::{now, switch};
use crate::condor::args::CondorArgs;
use crate::condor::log_state::{JobStatusCounts, LoggedJobStatus};
use crate::internal::client::{BatchClientError, CommandOutput, OutputTone};

const WIDTH: usize = 79;
/// The narrowest progress bar that a row gets.
const BAR_WIDTH_MIN: usize = 10;
/// The count columns, and whether each is shown when it is empty.
const COLUMNS: [(&str, LoggedJobStatus, bool); 6] = [
    ("REMOVED", LoggedJobStatus::Removed, false),
    ("HELD", LoggedJobStatus::Held, false),
    ("IDLE", LoggedJobStatus::Idle, true),
    ("RUN", LoggedJobStatus::Running, true),
    ("SUSPENDED", LoggedJobStatus::Suspended, false),
    ("DONE", LoggedJobStatus::Completed, true),
];

#[derive(Debug, Clone, Copy)]
enum WatchGrouping {
    Batch,
    Log,
    Cluster,
}

#[derive(Debug, Default)]
struct WatchRow {
    first_cluster: u32,
    counts: JobStatusCounts,
    /// The first and the last active job of each cluster.
    active: BTreeSet<(u32, u32)>,
}

pub(super) struct WatchScreen<'a> {
    output: &'a dyn CommandOutput,
    args: &'a CondorArgs,
    grouping: WatchGrouping,
    has_percentages: bool,
    has_color: bool,
}

impl<'a> WatchScreen<'a> {
    pub(super) fn from_args(
        output: &'a dyn CommandOutput,
        args: &'a CondorArgs,
    ) -> Result<Self, BatchClientError> {
        let invalid = |option: &str, value: &str, valid: &str| {
            BatchClientError::Usage(format!("invalid -{option} {value:?}; use {valid}"))
        };
        Ok(Self {
            output,
            args,
            grouping: match args.value("groupby").unwrap_or("batch") {
                "batch" => WatchGrouping::Batch,
                "log" => WatchGrouping::Log,
                "cluster" => WatchGrouping::Cluster,
                other => return Err(invalid("groupby", other, "batch, log or cluster")),
            },
            has_percentages: match args.value("summary-type").unwrap_or("totals") {
                "totals" => false,
                "percentages" => true,
                other => return Err(invalid("summary-type", other, "totals or percentages")),
            },
            has_color: switch(args, "color", output.colours_on_stdout()),
        })
    }

    fn shows(&self, part: &str) -> bool {
        switch(self.args, part, true)
    }

    pub(super) fn text(&self, logs: &[WatchedLog], counts: &JobStatusCounts) -> String {
        let parts = [
            self.shows("table").then(|| self.table(logs, counts)),
            self.shows("progress").then(|| bar(counts, WIDTH) + "\n"),
            self.shows("summary").then(|| self.summary(counts)),
            self.shows("updated-at")
                .then(|| format!("Updated at {}\n", now())),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join("\n")
    }

    fn rows(&self, logs: &[WatchedLog]) -> Vec<(String, WatchRow)> {
        let current_dir = std::env::current_dir().unwrap_or_default();
        let mut rows: BTreeMap<String, WatchRow> = BTreeMap::new();
        for log in logs.iter().filter(|log| log.is_shown()) {
            for (id, cluster) in &log.state.clusters {
                let name = match (self.grouping, log.path.strip_prefix(&current_dir)) {
                    (WatchGrouping::Batch, _) => log.batch_name(*id, self.output),
                    (WatchGrouping::Cluster, _) => id.to_string(),
                    (WatchGrouping::Log, Ok(relative)) => format!("./{}", relative.display()),
                    (WatchGrouping::Log, Err(_)) => log.path.display().to_string(),
                };
                let row = rows.entry(name).or_insert_with(|| WatchRow {
                    first_cluster: *id,
                    ..WatchRow::default()
                });
                row.counts.add(&cluster.counts);
                let mut active = cluster.jobs.iter().filter(|(_, status)| status.is_active());
                let ends = [active.next(), active.next_back()].into_iter().flatten();
                row.active.extend(ends.map(|(proc, _)| (*id, *proc)));
            }
        }
        let mut rows: Vec<_> = rows.into_iter().collect();
        rows.sort_by_key(|(_, row)| row.first_cluster);
        rows
    }

    fn table(&self, logs: &[WatchedLog], all: &JobStatusCounts) -> String {
        let rows = self.rows(logs);
        let columns = COLUMNS
            .iter()
            .filter(|(_, status, always)| *always || all.of(*status) > 0);
        let key = match self.grouping {
            WatchGrouping::Batch => "BATCH",
            WatchGrouping::Log => "LOG",
            WatchGrouping::Cluster => "CLUSTER",
        };
        let header = columns.clone().map(|(name, ..)| *name);
        let header = [key].into_iter().chain(header).chain(["TOTAL", "JOB_IDS"]);
        let mut lines: Vec<Vec<String>> = vec![header.map(str::to_owned).collect()];
        for (name, row) in &rows {
            let counts = columns.clone().map(|(_, status, _)| row.counts.of(*status));
            let counts = counts.chain([row.counts.total()]).map(|n| match n {
                0 => "- ".to_owned(),
                n => format!("{n} "),
            });
            let cells = [format!("{name} ")].into_iter().chain(counts);
            lines.push(cells.chain([job_ids(row) + " "]).collect());
        }
        let mut lines = aligned(&lines).into_iter();
        let mut text = format!("{}\n", lines.next().unwrap_or_default().trim_end());
        for (mut line, (_, row)) in lines.zip(&rows) {
            let bar_width = (WIDTH + 1).saturating_sub(line.chars().count());
            if self.shows("row-progress") && bar_width >= BAR_WIDTH_MIN {
                line += &bar(&row.counts, bar_width);
            }
            text += &self.output.paint(&line, tone(&row.counts), self.has_color);
            text.push('\n');
        }
        text
    }

    fn summary(&self, counts: &JobStatusCounts) -> String {
        let total = counts.total();
        let parts = [
            ("completed", LoggedJobStatus::Completed),
            ("removed", LoggedJobStatus::Removed),
            ("idle", LoggedJobStatus::Idle),
            ("running", LoggedJobStatus::Running),
            ("held", LoggedJobStatus::Held),
            ("suspended", LoggedJobStatus::Suspended),
        ];
        let parts = parts.into_iter().filter_map(|(name, status)| {
            let n = counts.of(status);
            if self.has_percentages {
                Some(format!("{}% {name}", (n * 100 + total / 2) / total.max(1)))
            } else {
                (n > 0).then(|| format!("{n} {name}"))
            }
        });
        let parts: Vec<String> = parts.collect();
        format!("Total: {total} jobs; {}\n", parts.join(", "))
    }
}

fn job_ids(row: &WatchRow) -> String {
    let id = |(cluster, proc): &(u32, u32)| format!("{cluster}.{proc}");
    let Some((first, last)) = row.active.first().zip(row.active.last()) else {
        return String::new();
    };
    match row.counts.active() {
        1 => id(first),
        2 => format!("{}, {}", id(first), id(last)),
        _ => format!("{} ... {}", id(first), id(last)),
    }
}

/// Aligns the first and the last column to the left, and the others to the right.
fn aligned(lines: &[Vec<String>]) -> Vec<String> {
    let n_columns = lines.first().map_or(0, Vec::len);
    let width = |column: usize| lines.iter().map(|line| line[column].chars().count()).max();
    let widths: Vec<usize> = (0..n_columns).filter_map(width).collect();
    let join = |line: &Vec<String>| {
        let cells = line.iter().zip(&widths).enumerate();
        let cells = cells.map(|(column, (cell, width))| {
            if column == 0 || column + 1 == n_columns {
                format!("{cell:<width$}")
            } else {
                format!("{cell:>width$}")
            }
        });
        cells.collect::<Vec<_>>().join("  ")
    };
    lines.iter().map(join).collect()
}

/// `#` is completed, `=` running, `-` idle and `!` anything else.
fn bar(counts: &JobStatusCounts, width: usize) -> String {
    let (inner, total) = (width.saturating_sub(2), counts.total().max(1));
    let (mut bar, mut n_jobs) = (String::new(), 0);
    for (mark, status) in [
        ("#", LoggedJobStatus::Completed),
        ("=", LoggedJobStatus::Running),
        ("-", LoggedJobStatus::Idle),
        ("!", LoggedJobStatus::Held),
        ("!", LoggedJobStatus::Suspended),
        ("!", LoggedJobStatus::Removed),
    ] {
        n_jobs += counts.of(status);
        bar += &mark.repeat(n_jobs * inner / total - bar.len());
    }
    format!("[{bar:<inner$}]")
}

fn tone(counts: &JobStatusCounts) -> OutputTone {
    if counts.of(LoggedJobStatus::Held) > 0 {
        OutputTone::Bad
    } else if counts.of(LoggedJobStatus::Completed) == counts.total() {
        OutputTone::Good
    } else if counts.of(LoggedJobStatus::Running) > 0 {
        OutputTone::Busy
    } else {
        OutputTone::Plain
    }
}
