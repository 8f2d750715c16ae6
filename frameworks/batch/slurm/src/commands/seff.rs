//! `seff`: how much of its cores and memory a job has used.

use std::ffi::OsString;

use allotment_batch::summary::JobPhase;

use super::allocation;
use crate::args::{Options, OptionsEnd};
use crate::listing::account_fields::job_cpu_millis;
use crate::listing::jobs::{self, JobRecord};
use crate::step_records::StepRecord;
use crate::times::long_duration;
use crate::{CLUSTER_NAME, Invocation, SlurmError};

const OPTIONS: &str = "help|h";

pub(super) async fn run(
    invocation: &Invocation<'_>,
    arguments: Vec<OsString>,
) -> anyhow::Result<u8> {
    let options = Options::parse(arguments, &[OPTIONS], OptionsEnd::Dashes)?;
    if invocation.answers_itself(&options, &[OPTIONS])? {
        return Ok(0);
    }
    let [id] = jobs::parse_ids(options.words()?.iter().map(String::as_str))?[..] else {
        return Err(SlurmError::Usage("specify one job, such as 12 or 12_3".to_owned()).into());
    };
    let pool = invocation.pool()?;
    let mut batch = pool.connect_for_retries().await?;
    let job = allocation::find(&*pool, &mut batch, id).await?;
    let steps = jobs::steps(&batch, std::slice::from_ref(&job))
        .await?
        .concat();
    (invocation.output.line(&report(&job, &steps).join("\n"))).map(|()| 0)
}

#[expect(clippy::cast_precision_loss, reason = "two decimals")]
fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 {
        0.0
    } else {
        part as f64 / whole as f64
    }
}

fn size(bytes: u64) -> String {
    let mut units = [("TB", 40), ("GB", 30)].into_iter();
    let (unit, shift) = units.find(|it| bytes >> it.1 > 0).unwrap_or(("MB", 20));
    format!("{:.2} {unit}", ratio(bytes, 1 << shift))
}

fn report(job: &JobRecord, steps: &[StepRecord]) -> Vec<String> {
    let (cluster, row) = (job.cluster(), &job.row);
    let mut lines = vec![format!("Job ID: {}", job.raw_id())];
    lines.extend(
        cluster
            .array
            .as_ref()
            .map(|_| format!("Array Job ID: {}", job.id())),
    );
    let code = row.end.map(|_| format!(" (exit code {})", job.exit().0));
    lines.extend([
        format!("Cluster: {CLUSTER_NAME}"),
        format!("User/Group: {}/{}", cluster.owner, job.unix_account()[2]),
        format!("State: {}{}", job.state().0, code.unwrap_or_default()),
    ]);
    let nodes = cluster.nodes.max(1);
    let (cpus, memory) = (row.cpus / nodes, row.memory << 20);
    match row.cpus {
        1 => lines.push("Cores: 1".to_owned()),
        _ => lines.extend([format!("Nodes: {nodes}"), format!("Cores per node: {cpus}")]),
    }
    if row.phase() == JobPhase::Pending {
        lines.push("Efficiency not available for jobs in the PENDING state.".to_owned());
        return lines;
    }
    // As Slurm's does, it takes every task of a step to be as large as the largest.
    let of_steps = steps
        .iter()
        .filter_map(|step| Some((step.total_usage()?.rss << 10).saturating_mul(step.tasks.into())));
    let of_first_node = row.exit.as_ref().map(|it| it.max_rss_bytes);
    let peak = of_steps.chain(of_first_node).max().unwrap_or(0);
    let [user, system] = job_cpu_millis(job, steps);
    let (busy, allocated) = (
        user.saturating_add(system) / 1000,
        job.elapsed() * u64::from(row.cpus),
    );
    lines.extend([
        format!("CPU Utilized: {}", long_duration(busy)),
        format!(
            "CPU Efficiency: {:.2}% of {} core-walltime",
            100.0 * ratio(busy, allocated),
            long_duration(allocated)
        ),
        format!("Job Wall-clock time: {}", long_duration(job.elapsed())),
        format!("Memory Utilized: {}", size(peak)),
        format!(
            "Memory Efficiency: {:.2}% of {}",
            100.0 * ratio(peak, memory),
            size(memory)
        ),
    ]);
    if steps
        .iter()
        .any(|it| it.end.is_some() && it.usage().is_none())
    {
        let text = "WARNING: Steps with a container, a terminal or PMIx are not fully measured.";
        lines.push(text.to_owned());
    }
    if row.end.is_none() {
        lines.push("WARNING: Efficiency statistics may be misleading for RUNNING jobs.".to_owned());
    }
    lines
}
