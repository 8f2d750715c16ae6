//! The cost of certificates and TLS: each measurement alternates between plaintext and encrypted
//! runs.

use std::time::Duration;

use anyhow::Context as _;

use super::processes::MasterTrio;
use super::{MastersBenchContext, number, rate, writes};
use crate::cluster::BenchProcess;
use crate::report::{BenchFigure, clock, note};

/// The number of pairs of runs. The median is reported.
const PAIRS: usize = 3;

pub(super) fn measure(
    context: &MastersBenchContext<'_>,
    seconds: u64,
) -> anyhow::Result<Vec<BenchFigure>> {
    Ok(vec![
        ratio(context, "registry writes, 64 clients", |context| {
            writes::rate(context, seconds)
        })?,
        ratio(context, "tasks through the leader", |context| {
            Ok(rate::rate(context, seconds)?.0)
        })?,
        joined(context)?,
    ])
}

/// The encrypted throughput as a fraction of the plaintext throughput.
fn ratio(
    context: &MastersBenchContext<'_>,
    what: &str,
    ask: impl Fn(&MastersBenchContext<'_>) -> anyhow::Result<f64>,
) -> anyhow::Result<BenchFigure> {
    let of = |is_secured| {
        ask(&MastersBenchContext {
            is_secured,
            ..*context
        })
    };
    let mut ratios = Vec::new();
    for pair in 1..=PAIRS {
        let (clear, encrypted) = (of(false)?, of(true)?);
        note(&format!(
            "{what}, {pair} of {PAIRS}: {clear:.2} plaintext, {encrypted:.2} encrypted"
        ));
        ratios.push(encrypted / clear);
    }
    ratios.sort_by(f64::total_cmp);
    let middle = ratios.get(PAIRS / 2).context("a middle one")?;
    let what = format!("{what}: encrypted relative to plaintext");
    Ok(number(&what, format!("{middle:.2} x"), "0.80 x", ""))
}

/// The time from a machine's join command to the end of its first task.
fn joined(context: &MastersBenchContext<'_>) -> anyhow::Result<BenchFigure> {
    let context = MastersBenchContext {
        is_secured: true,
        ..*context
    };
    let trio = MasterTrio::start(&context)?;
    let token = trio.token(&["agent"])?;
    let work = tempfile::tempdir_in(context.directory)?;
    let work_dir = work.path().display().to_string();
    let begun = clock();
    let agent = [
        "agent",
        "--port=0",
        "--work-dir",
        &work_dir,
        "--join",
        &token,
    ];
    let agent = BenchProcess::start(context.allot, &agent, 1)?;
    trio.run_allot(&["run", "--cpus=0.1", "--mem=16", "--", "true"])?;
    let took: Duration = begun.elapsed();
    drop(agent);
    let took = format!("{:.2} s", took.as_secs_f64());
    Ok(number(
        "a machine joins: from the command to the end of its first task",
        took,
        "2 s",
        "",
    ))
}
