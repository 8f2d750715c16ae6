//! How late the jobs of many schedules start, and what the schedules cost while none is due.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use jiff::Timestamp;
use serde_json::json;

use crate::app::{address_of, http, poll};
use crate::cluster::BenchCluster;
use crate::idle::IdleCost;
use crate::report::{BenchFigure, ms, percentile, table};

const N_CLIENTS: usize = 16;
const IDLE_WINDOW: Duration = Duration::from_secs(10);

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct SchedulesBenchArgs {
    /// How many schedules
    #[arg(long, default_value_t = 10_000)]
    schedules: usize,
    /// Their runs are due evenly within this many seconds; 1 makes all due at once
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    spread: u32,
    /// Seconds until the first run, in which the schedules are created and watched idle
    #[arg(long, default_value_t = 25)]
    lead: u32,
}

/// Each job appends its due time and its own clock to `file`.
fn create(
    address: &str,
    args: &SchedulesBenchArgs,
    first: Timestamp,
    file: &Path,
) -> anyhow::Result<()> {
    let script = format!(
        "echo $ALLOT_SCHEDULED_TIME $EPOCHREALTIME >> '{}'",
        file.display()
    );
    let put = |index: usize| {
        let due = first + Duration::from_secs(index as u64 % u64::from(args.spread));
        let body = json!({"expression": format!("R/{due}/P1D"), "job": {"command": ["/bin/bash", "-c", script]}});
        let (status, answer) = http(
            address,
            "PUT",
            &format!("/v1/schedules/s{index}"),
            Some(&body),
        )?;
        ensure!(status == 200, "PUT returned {status}: {answer}");
        Ok(())
    };
    std::thread::scope(|scope| {
        let client =
            |n| scope.spawn(move || (n..args.schedules).step_by(N_CLIENTS).try_for_each(put));
        let clients = Vec::from_iter((0..N_CLIENTS).map(client));
        clients
            .into_iter()
            .try_for_each(|client| client.join().ok().context("a client panicked")?)
    })
}

fn delay(line: &str) -> Option<Duration> {
    let (due, started) = line.split_once(' ')?;
    let due = due.parse::<Timestamp>().ok()?.as_duration().unsigned_abs();
    Duration::from_secs_f64(started.parse().ok()?).checked_sub(due)
}

/// Runs the benchmark.
pub(crate) fn measure(allot: &Path, args: &SchedulesBenchArgs) -> anyhow::Result<()> {
    let cluster = BenchCluster::start(allot, "cpus:256;mem:65536;disk:1000000", "auto")?;
    let starts = tempfile::NamedTempFile::new_in("/var/tmp")?;
    starts
        .as_file()
        .set_permissions(std::fs::Permissions::from_mode(0o666))?;
    let first = Timestamp::from_second(Timestamp::now().as_second() + i64::from(args.lead))?;
    create(address_of(cluster.batch_url()?), args, first, starts.path())?;
    ensure!(
        Timestamp::now() + IDLE_WINDOW < first,
        "creating the schedules took too long; raise --lead"
    );
    let (_, queue) = cluster
        .pids()
        .into_iter()
        .find(|(name, _)| *name == "batch")
        .context("no queue")?;
    let idle = IdleCost::of_process_tree(queue, IDLE_WINDOW)?;
    let last = first + Duration::from_secs(args.spread.into());
    std::thread::sleep(
        Timestamp::now()
            .duration_until(last)
            .try_into()
            .unwrap_or_default(),
    );
    let mut text = String::new();
    poll("every job to start", || {
        text = std::fs::read_to_string(starts.path())?;
        Ok(text.lines().count() >= args.schedules)
    })?;
    let delays: Option<Vec<Duration>> = text.lines().map(delay).collect();
    let mut delays = delays.context("a job started before it was due")?;
    ensure!(delays.len() == args.schedules, "{} jobs ran", delays.len());
    let what = format!("{} schedules", args.schedules);
    let late = format!(
        "{what} due within {} s: start after the due time",
        args.spread
    );
    table(&[
        BenchFigure::new(
            &format!("{late}, p50"),
            ms(percentile(&mut delays, 50)),
            "",
            "",
        ),
        BenchFigure::new(
            &format!("{late}, p99"),
            ms(percentile(&mut delays, 99)),
            "2 s",
            "",
        ),
        BenchFigure::new(
            &format!("{what}: the idle queue's CPU"),
            format!("{:.2} % of a core", idle.cpu_percent),
            "1 %",
            "",
        ),
    ]);
    Ok(())
}
