//! The web UI in a real browser: its first render on a local cluster, and its lists on a large one.

use std::time::Duration;

use allotment_benches::browser::Browser;
use anyhow::Context as _;
use serde_json::json;

use super::processes::MasterTrio;
use super::state_recovery::fill_cluster;
use super::{MastersBenchContext, number};
use crate::cluster::BenchProcess;
use crate::cpu;
use crate::report::{BenchFigure, clock, ms, percentile};

const AGENTS: usize = 10_000;
const LOADS: usize = 7;
const WATCHED: Duration = Duration::from_secs(5);

/// The time from the start of navigation until the screen is rendered, with nothing cached, and the
/// bytes transferred.
fn first_render(browser: &mut Browser, url: &str) -> anyhow::Result<(String, f64)> {
    let mut times = Vec::new();
    for _ in 0..LOADS {
        browser.open("about:blank")?;
        browser.call("Network.clearBrowserCache", json!({}))?;
        // Let the server's cache expire, as for the first visitor of the day.
        std::thread::sleep(Duration::from_millis(1500));
        browser.bytes = 0.0;
        browser.open(url)?;
        let drawn = browser.until(
            "document.querySelector('section') && \
             performance.getEntriesByName('first-contentful-paint')[0]?.startTime",
        )?;
        times.push(Duration::from_secs_f64(
            drawn.as_f64().context("no time")? / 1000.0,
        ));
    }
    Ok((ms(percentile(&mut times, 50)), browser.bytes))
}

/// The fraction of one core that a process uses.
fn load(pid: u32) -> anyhow::Result<String> {
    let (before, begun) = (cpu::times(pid)?, clock());
    std::thread::sleep(WATCHED);
    let used = cpu::times(pid)?.since(before).own;
    Ok(format!(
        "{:.1} %",
        used.div_duration_f64(begun.elapsed()) * 100.0
    ))
}

pub(super) fn measure(context: &MastersBenchContext<'_>) -> anyhow::Result<Vec<BenchFigure>> {
    let mut browser = Browser::start()?;
    let directory = tempfile::tempdir()?;
    let data = format!("--data={}", directory.path().display());
    let local = BenchProcess::start(context.allot, &["local", "--port=0", &data], 5)?;
    let (time, bytes) = first_render(&mut browser, local.url("master")?)?;
    let mut numbers = vec![
        number("first paint of a local cluster", time, "300 ms", ""),
        number(
            "bytes transferred for it",
            format!("{:.0} KB", bytes / 1000.0),
            "300 KB",
            "",
        ),
    ];
    browser.open("about:blank")?;
    drop(local);

    let trio = MasterTrio::start(context)?;
    let n_agents = (AGENTS / context.shrink).max(1);
    let (_fleet, _clients, n_tasks) = fill_cluster(&trio, n_agents)?;
    let (leader, pid) = (&trio.addresses()[trio.leader()?], trio.leader_pid()?);
    numbers.push(number(
        "the leader's CPU, web UI closed",
        load(pid)?,
        "",
        "",
    ));
    for screen in ["", "agents?sort=fullest", "tasks", "tasks?text=lasting+77"] {
        let (time, _) = first_render(&mut browser, &format!("http://{leader}/ui/#/{screen}"))?;
        let what = format!("first paint of #/{screen}, {n_agents} agents, {n_tasks} tasks");
        numbers.push(number(&what, time, "", ""));
    }
    numbers.push(number(
        "the leader's CPU, that search stays open",
        load(pid)?,
        "",
        "",
    ));
    Ok(numbers)
}
