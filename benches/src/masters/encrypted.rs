//! The cost of certificates and TLS: each measurement alternates between plaintext and encrypted
//! runs.

use std::time::Duration;

use anyhow::Context as _;

use super::trio::Trio;
use super::{Place, number, rate, writes};
use crate::cluster::Role;
use crate::report::{Number, clock, note};

/// The number of pairs of runs. The median is reported.
const PAIRS: usize = 3;

pub(super) fn measure(place: &Place<'_>, seconds: u64) -> anyhow::Result<Vec<Number>> {
    Ok(vec![
        ratio(place, "registry writes, 64 clients", |place| {
            writes::rate(place, seconds)
        })?,
        ratio(place, "tasks through the leader", |place| {
            Ok(rate::rate(place, seconds)?.0)
        })?,
        joined(place)?,
    ])
}

/// The encrypted throughput as a fraction of the plaintext throughput.
fn ratio(
    place: &Place<'_>,
    what: &str,
    ask: impl Fn(&Place<'_>) -> anyhow::Result<f64>,
) -> anyhow::Result<Number> {
    let of = |is_secured| {
        ask(&Place {
            is_secured,
            ..*place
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
fn joined(place: &Place<'_>) -> anyhow::Result<Number> {
    let place = Place {
        is_secured: true,
        ..*place
    };
    let trio = Trio::start(&place)?;
    let token = trio.token(&["agent"])?;
    let work = tempfile::tempdir_in(place.folder)?;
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
    let agent = Role::start(place.allot, &agent, 1)?;
    trio.ask(&["run", "--cpus=0.1", "--mem=16", "--", "true"])?;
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
