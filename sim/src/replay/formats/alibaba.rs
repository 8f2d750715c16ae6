//! The pod and node lists of Alibaba's `cluster-trace-gpu-v2023`. Some of its pod lists have no
//! times and no `gpu_spec`.

use super::numbers::DecimalMark;
use super::table::{TextRow, TextTable};
use crate::replay::error::TraceError;
use crate::replay::setup::{GPU_MODEL, ReplayAgent};
use crate::replay::trace::{ReplaySize, TraceFormat, TraceJob, WorkloadTrace, round_up};

/// The first two columns of each list hold text, and the others numbers.
pub(super) const POD_COLUMNS: &[&str] = &[
    "name",
    "gpu_spec",
    "cpu_milli",
    "memory_mib",
    "num_gpu",
    "gpu_milli",
    "creation_time",
    "deletion_time",
    "scheduled_time",
];
const NODE_COLUMNS: &[&str] = &["sn", "model", "cpu_milli", "memory_mib", "gpu"];

pub(super) fn is_pod_list(table: &TextTable<'_>) -> bool {
    table.has("num_gpu") || table.has("gpu_milli")
}

fn require(table: &TextTable<'_>, columns: &[&'static str]) -> Result<(), TraceError> {
    match columns.iter().find(|column| !table.has(column)) {
        Some(column) => Err(TraceError::MissingColumn { column }),
        None => Ok(()),
    }
}

pub(super) fn read_pods(table: &TextTable<'_>) -> Result<WorkloadTrace, TraceError> {
    require(table, &["cpu_milli", "num_gpu"])?;
    let has_times = table.has("creation_time") && table.has("deletion_time");
    let mark = table.decimal_mark(&POD_COLUMNS[2..])?;
    let rows = table.rows().map(|(line, row)| {
        let job = row.and_then(|row| pod(&row, mark, has_times, table.has("scheduled_time")));
        (line, job)
    });
    Ok(WorkloadTrace {
        has_times,
        ..WorkloadTrace::from_rows(TraceFormat::Alibaba, rows)
    })
}

fn pod(
    row: &TextRow<'_>,
    mark: DecimalMark,
    has_times: bool,
    has_starts: bool,
) -> Result<TraceJob, String> {
    // Exports of data frames write missing values in several ways.
    let text = |column| {
        row.get(column)
            .filter(|it| *it != "nan" && mark.signed(it) != Some(-1.0))
    };
    let optional = |column| {
        let value = text(column)
            .map(|it| mark.number(it).ok_or(column))
            .transpose();
        value.map_err(|column| format!("has an invalid {column}"))
    };
    let required = |column| optional(column)?.ok_or_else(|| format!("has no {column}"));
    let devices = round_up(required("num_gpu")?);
    let share = optional("gpu_milli")?.map_or(1000, round_up);
    let gpus_milli = match (devices, share) {
        (0, _) => 0,
        (1, 1..=1000) => share,
        (_, 1000) => devices.saturating_mul(1000),
        _ => return Err("asks neither for whole GPUs nor for a share of one".to_owned()),
    };
    let models = text("gpu_spec").into_iter().flat_map(|it| it.split('|'));
    let mut job = TraceJob {
        size: ReplaySize::of_job(
            round_up(required("cpu_milli")?),
            optional("memory_mib")?.map_or(0, round_up),
            gpus_milli,
        ),
        gpu_models: models.map(|model| model.trim().to_owned()).collect(),
        ..TraceJob::default()
    };
    job.gpu_models.sort();
    job.gpu_models.dedup();
    if has_times {
        job.submit = required("creation_time")?;
        let scheduled = optional("scheduled_time")?;
        let start = scheduled.or_else(|| (!has_starts).then_some(job.submit));
        job.run = (optional("deletion_time")?.zip(start)).map(|(end, start)| end - start);
        if job.run.is_some_and(|run| run < 0.0) {
            return Err("ends before it starts".to_owned());
        }
        job.recorded_wait = scheduled.map(|start| (start - job.submit).max(0.0));
    }
    Ok(job.of_user("pods", None))
}

/// Reads the node list. A bad row is an error, because it would change the cluster's capacity.
pub(in crate::replay) fn read_nodes(text: &str) -> Result<Vec<ReplayAgent>, TraceError> {
    super::input::check_lines(text)?;
    let table = TextTable::new(text, NODE_COLUMNS);
    require(&table, &["sn", "cpu_milli", "memory_mib", "gpu"])?;
    let mark = table.decimal_mark(&NODE_COLUMNS[2..])?;
    let agents = table.rows().map(|(line, row)| {
        let invalid = |field, value: &str| TraceError::InvalidAgent {
            agent: format!("on line {line}"),
            field,
            value: value.to_owned(),
        };
        let row = row.map_err(|reason| TraceError::InvalidRow { line, reason })?;
        let amount = |column| {
            let text = row.get(column).unwrap_or_default();
            let value = mark
                .number(text)
                .filter(|it| it.fract() == 0.0 && *it <= 1e9);
            value.map(round_up).ok_or_else(|| invalid(column, text))
        };
        let model = row.get("model").map(|it| (GPU_MODEL.into(), it.into()));
        Ok(ReplayAgent {
            name: (row.get("sn")).map_or_else(|| format!("line-{line}"), str::to_owned),
            size: ReplaySize {
                cpus_milli: amount("cpu_milli")?,
                memory_mib: amount("memory_mib")?,
                gpus_milli: amount("gpu")? * 1000,
            },
            attributes: model.into_iter().collect(),
        })
    });
    agents.collect()
}
