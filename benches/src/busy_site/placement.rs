//! Two million jobs start on an empty cluster. The sizes are those of Nomad's published run, which
//! started real containers on real hosts.

use std::sync::atomic::AtomicBool;

use anyhow::ensure;

use super::load::{self, StopOnDrop};
use super::site::{Site, SiteSize};
use super::wait_for;
use crate::masters::MastersBenchContext;
use crate::report::{BenchFigure, clock};

const AGENTS: usize = 6100;
const JOBS: usize = 2_000_000;

/// The time runs from the first submission until the queue has acknowledged every TASK_RUNNING.
pub(super) fn measure(context: &MastersBenchContext<'_>) -> anyhow::Result<Vec<BenchFigure>> {
    let (n_agents, n_jobs) = (AGENTS / context.shrink, JOBS / context.shrink);
    let size = SiteSize {
        n_agents,
        // One more core each has room for the jobs that equal clusters round up to.
        cores_per_agent: n_jobs.div_ceil(n_agents) + 1,
        n_jobs,
        n_apps: 0,
        do_limits_bind: false,
    };
    let site = Site::start(context, size)?;
    let leader = site.masters.leader_pid()?;
    let (before, stop) = (site.usage(leader)?, AtomicBool::new(false));
    let begun = clock();
    let (n_jobs, took) = std::thread::scope(|scope| {
        let running = StopOnDrop(&stop);
        let reports = scope.spawn(|| load::report_usage(&site, &stop));
        let (cluster_len, n_clusters) = site.submit([1; 10])?;
        wait_for("jobs running", cluster_len * n_clusters, || {
            site.check()?;
            Ok(usize::try_from(site.fleet.n_running_acknowledged())?)
        })?;
        let took = begun.elapsed();
        drop(running);
        load::join(reports)?;
        anyhow::Ok((cluster_len * n_clusters, took))
    })?;
    let after = site.usage(leader)?;
    let books = site.agents.books();
    let (n_started, n_running) = (books.n_jobs_started, books.n_cores_used);
    drop(books);
    ensure!(
        (n_started, n_running) == (n_jobs, n_jobs),
        "of {n_jobs} jobs, {n_started} have started and {n_running} run"
    );
    site.check_accounting()?;
    site.check()?;
    let mut figures = vec![BenchFigure::new(
        &format!("{n_jobs} jobs running on {n_agents} simulated agents after {took:.1?}"),
        format!("{:.0} jobs/s", n_jobs as f64 / took.as_secs_f64()),
        "15000 jobs/s",
        "Nomad, on real hosts: 1500 jobs/s",
    )];
    for (after, before) in after.into_iter().zip(before) {
        let micros = after.cpu.saturating_sub(before.cpu).as_secs_f64() * 1e6 / n_jobs as f64;
        figures.push(BenchFigure::new(
            &format!("{}: CPU for each job; resident memory", after.name),
            format!("{micros:.1} us; {} MiB", after.resident_kib / 1024),
            "",
            "",
        ));
    }
    Ok(figures)
}
