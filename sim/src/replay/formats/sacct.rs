//! The output of Slurm's `sacct`, with its header: `--parsable2`, `--parsable` or fixed widths,
//! and any columns in any order.

use std::collections::BTreeMap;

use allotment_types::resources::SizeSyntax;

use super::numbers::is_number;
use super::table::{TextRow, TextTable};
use super::times::TimeNotation;
use crate::replay::error::TraceError;
use crate::replay::trace::{
    NEVER_RAN, ReplaySize, TraceFormat, TraceJob, WorkloadTrace, number, round_up,
};

const MIB: f64 = 1024.0 * 1024.0;
/// What `sacct` prints instead of a time or a limit.
const NO_VALUE: [&str; 7] = [
    "unknown",
    "none",
    "unlimited",
    "partition_limit",
    "partition_+",
    "partition+",
    "invalid",
];
/// Each list starts with the column that is preferred.
const TRES: [&str; 2] = ["alloctres", "reqtres"];
const CPUS: [&str; 3] = ["alloccpus", "ncpus", "reqcpus"];
const NODES: [&str; 3] = ["allocnodes", "nnodes", "reqnodes"];
const TIMES: [&str; 4] = ["submit", "eligible", "start", "end"];
const DURATIONS: [&str; 2] = ["elapsed", "timelimit"];
const RAW_DURATIONS: [&str; 2] = ["elapsedraw", "timelimitraw"];
/// Only a job has a value in these columns. Its steps have none.
const OWNER: [&str; 2] = ["user", "partition"];
/// Every column that is read.
pub(super) const COLUMNS: &[&str] = &[
    "jobid",
    "jobidraw",
    "jobname",
    "user",
    "uid",
    "account",
    "partition",
    "state",
    "submit",
    "eligible",
    "start",
    "end",
    "elapsed",
    "elapsedraw",
    "timelimit",
    "timelimitraw",
    "alloctres",
    "reqtres",
    "alloccpus",
    "ncpus",
    "reqcpus",
    "allocnodes",
    "nnodes",
    "reqnodes",
    "reqmem",
    "allocgres",
    "reqgres",
];

pub(super) fn is_sacct(table: &TextTable<'_>) -> bool {
    let columns = ["jobid", "jobidraw", "submit", "elapsed", "alloctres"];
    columns.iter().any(|column| table.has(column))
}

pub(super) fn read(table: &TextTable<'_>) -> Result<WorkloadTrace, TraceError> {
    let any = |columns: &[&str]| columns.iter().any(|column| table.has(column));
    let has_run = any(&["elapsed", "elapsedraw"]) || (table.has("start") && table.has("end"));
    for (is_present, columns) in [
        (any(&["submit", "eligible"]), "Submit"),
        (has_run, "Elapsed, or Start and End"),
        (any(&TRES) || any(&CPUS), "AllocTRES or AllocCPUS"),
    ] {
        if !is_present {
            return Err(TraceError::MissingSacctColumn { columns });
        }
    }
    let numeric = [&TIMES[..], &DURATIONS, &RAW_DURATIONS, &CPUS, &NODES].concat();
    let notation = &TimeNotation::of(table, &TIMES, table.decimal_mark(&numeric)?)?;
    notation.check_durations(table, &DURATIONS)?;
    let job_lines = job_lines(table);
    let rows = table.rows().map(|(line, row)| {
        let job = row.and_then(|row| {
            let row = SacctRow {
                row,
                table,
                notation,
            };
            if row.is_step(line, &job_lines) {
                return Err("is a step of a job".to_owned());
            }
            row.job()
        });
        (line, job)
    });
    Ok(WorkloadTrace::from_rows(TraceFormat::Sacct, rows))
}

fn id<'a>(row: &'a TextRow<'_>) -> Option<&'a str> {
    let mut ids = ["jobid", "jobidraw"].iter().filter_map(|it| row.get(it));
    ids.find(|id| id.contains('.') || !id.ends_with('+'))
}

fn has_owner(row: &TextRow<'_>) -> bool {
    OWNER.iter().any(|column| row.get(column).is_some())
}

/// For each numeric id, the line that has an owner, or else its first line.
fn job_lines(table: &TextTable<'_>) -> BTreeMap<String, usize> {
    let mut lines = BTreeMap::new();
    for (line, row) in table.valid_rows() {
        if let Some(id) = id(&row).filter(|id| is_number(id)) {
            let known = lines.entry(id.to_owned()).or_insert(line);
            if has_owner(&row) {
                *known = line;
            }
        }
    }
    lines
}

struct SacctRow<'a> {
    notation: &'a TimeNotation,
    row: TextRow<'a>,
    table: &'a TextTable<'a>,
}

impl SacctRow<'_> {
    /// Parses a field. `None` if it is missing or has no value.
    fn parse<T>(
        &self,
        column: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let has_value = |text: &&str| !NO_VALUE.iter().any(|it| it.eq_ignore_ascii_case(text));
        match self.row.get(column).filter(has_value) {
            None => Ok(None),
            Some(text) if text.ends_with('+') => Err(format!(
                "sacct has truncated its {column} column; use --parsable2"
            )),
            Some(text) => (parse(text).map(Some)).ok_or_else(|| format!("has an invalid {column}")),
        }
    }

    /// The first of these columns with a count above zero. Large counts may have a suffix.
    fn count(&self, columns: &[&str]) -> Result<Option<f64>, String> {
        for column in columns {
            // A pending job may have a range of nodes.
            let least = |text: &str| {
                let least = text.split('-').next()?;
                self.notation
                    .mark
                    .number(least)
                    .or_else(|| amount(least, 1.0))
            };
            if let Some(count) = self.parse(column, least)?.filter(|count| *count > 0.0) {
                return Ok(Some(count));
            }
        }
        Ok(None)
    }

    fn is_step(&self, line: usize, job_lines: &BTreeMap<String, usize>) -> bool {
        let is_empty = |column| self.table.has(column) && self.row.get(column).is_none();
        let lacks_owner = OWNER.into_iter().any(is_empty);
        let Some(id) = id(&self.row) else {
            return lacks_owner;
        };
        let Some(job_line) = job_lines.get(id) else {
            return id.contains('.');
        };
        // A spreadsheet saves the step `7.0` as `7`, and a data frame saves the job `7` as `7.0`.
        let is_repeated = *job_line != line && !has_owner(&self.row);
        // The id `7,001` has a thousands separator if its row has an owner.
        let is_of_job = |(job, step): (&str, &str)| {
            job_lines.contains_key(job) && (step.len() < 3 || !has_owner(&self.row))
        };
        is_repeated
            || id
                .split_once(['.', ','])
                .is_some_and(|parts| lacks_owner || is_of_job(parts))
    }

    fn job(&self) -> Result<TraceJob, String> {
        // A job that is held or depends on another cannot start before it is eligible.
        let submit = (self.parse("eligible", |it| self.notation.time(it))?)
            .or(self.parse("submit", |it| self.notation.time(it))?)
            .ok_or("has no submit time")?;
        let start = self.parse("start", |it| self.notation.time(it))?;
        let run = self.run(start)?;
        let (size, nodes) = self.size(run.is_some())?;
        let minutes = self.parse("timelimitraw", |it| self.notation.mark.number(it))?;
        let job = TraceJob {
            submit,
            run,
            requested: (self.parse("timelimit", |it| self.notation.duration(it))?)
                .or_else(|| Some(minutes? * 60.0)),
            recorded_wait: start.map(|start| (start - submit).max(0.0)),
            size,
            nodes,
            ..TraceJob::default()
        };
        let user = self.row.get("user").or_else(|| self.row.get("uid"));
        Ok(job.of_user(user.unwrap_or_default(), self.row.get("account")))
    }

    fn run(&self, start: Option<f64>) -> Result<Option<f64>, String> {
        let between = (self.parse("end", |it| self.notation.time(it))?.zip(start))
            .map(|(end, start)| end - start);
        let run = (self.parse("elapsedraw", |it| self.notation.mark.number(it))?)
            .or(self.parse("elapsed", |it| self.notation.duration(it))?)
            .or(between);
        if run.is_some_and(|run| run < 0.0) {
            return Err("ends before it starts".to_owned());
        }
        // Older versions give a job that is cancelled in the queue a start, equal to its end.
        let state = self
            .row
            .get("state")
            .unwrap_or_default()
            .to_ascii_uppercase();
        let has_not_started = (self.table.has("start") && start.is_none())
            || state.starts_with("PENDING")
            || (state.starts_with("CANCELLED") && run == Some(0.0));
        Ok(run.filter(|_| !has_not_started))
    }

    fn size(&self, has_run: bool) -> Result<(ReplaySize, u32), String> {
        let mut tres = Tres::default();
        for column in TRES {
            if let Some(found) = self.parse(column, Tres::parse)? {
                tres = found;
                break;
            }
        }
        let cpus = match tres.cpus {
            Some(cpus) => Some(cpus),
            None => self.count(&CPUS)?,
        };
        // A job that never started was allocated nothing.
        let cpus = cpus.ok_or(if has_run {
            "has no CPU count"
        } else {
            NEVER_RAN
        })?;
        let nodes = match tres.nodes {
            Some(nodes) => nodes,
            None => self.count(&NODES)?.unwrap_or(1.0),
        };
        let mib = match tres.mib {
            Some(mib) => Some(mib),
            None => self.parse("reqmem", |text| requested_mib(text, cpus, nodes))?,
        };
        let gpus = match tres.gpus {
            Some(gpus) => Some(gpus),
            None => (self.parse("allocgres", gres_gpus)?)
                .or(self.parse("reqgres", |text| Some(gres_gpus(text)? * nodes))?),
        };
        let size = ReplaySize::of_job(
            round_up(cpus * 1000.0),
            mib.map_or(0, round_up),
            gpus.map_or(0, round_up).saturating_mul(1000),
        );
        Ok((size, u32::try_from(round_up(nodes)).unwrap_or(u32::MAX)))
    }
}

/// The totals in a list such as `cpu=4,gres/gpu:a100=2,gres/gpu=2,mem=16G,node=1`.
#[derive(Debug, Default)]
struct Tres {
    cpus: Option<f64>,
    mib: Option<f64>,
    nodes: Option<f64>,
    gpus: Option<f64>,
}

impl Tres {
    fn parse(text: &str) -> Option<Self> {
        let (mut tres, mut typed_gpus) = (Self::default(), None);
        for item in text.split(',') {
            let (name, value) = item.split_once('=')?;
            match name.trim() {
                "cpu" => tres.cpus = Some(amount(value, 1.0)?),
                "mem" => tres.mib = Some(amount(value, MIB)? / MIB),
                "node" => tres.nodes = Some(amount(value, 1.0)?),
                "gres/gpu" => tres.gpus = Some(amount(value, 1.0)?),
                _ if name.starts_with("gres/gpu:") => {
                    *typed_gpus.get_or_insert(0.0) += amount(value, 1.0)?;
                }
                _ => {}
            }
        }
        tres.gpus = tres.gpus.or(typed_gpus);
        Some(tres)
    }
}

/// A number with an optional suffix K, M, G, T or P, in powers of 1024.
fn amount(text: &str, default_unit: f64) -> Option<f64> {
    let value = SizeSyntax::Binary.parse(text, default_unit);
    value.filter(|value| value.is_finite() && *value >= 0.0)
}

/// `16G` in total, `4Gn` per node or `500Mc` per CPU. `0?` is unknown.
fn requested_mib(text: &str, cpus: f64, nodes: f64) -> Option<f64> {
    let (text, times) = match (text.strip_suffix('c'), text.strip_suffix('n')) {
        (Some(each), _) => (each, cpus),
        (_, Some(each)) => (each, nodes),
        _ => (text.trim_end_matches('?'), 1.0),
    };
    Some(amount(text, MIB)? / MIB * times)
}

/// The GPUs in a list of older versions, such as `gpu:2` or `gpu:v100:2,mic:1`.
fn gres_gpus(text: &str) -> Option<f64> {
    let items = text.split(',').map(|item| item.split(':'));
    let gpus = items.filter(|parts| parts.clone().any(|part| part == "gpu"));
    let counts = gpus.map(|mut parts| parts.next_back().and_then(number).unwrap_or(1.0));
    Some(counts.sum())
}
