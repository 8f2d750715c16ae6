//! A full cluster with a long queue, in which jobs end and services are updated.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use allotment_client::apps::AppsRequest;
use anyhow::{Context as _, ensure};

use super::load::{self, StopOnDrop};
use super::site::{ProcessUsage, Site, SiteSize};
use super::teams::MIXED_WIDTHS;
use super::{BusySiteArgs, wait_for};
use crate::masters::MastersBenchContext;
use crate::report::{BenchFigure, clock, ms, note, percentile};

const AGENTS: usize = 10_000;
const CORES_PER_AGENT: usize = 16;
const WAITING_JOBS: usize = 1_000_000;
const APPS: usize = 5000;
/// This many fit the limit of a request's body.
const APPS_PER_REQUEST: usize = 2500;
/// The cluster counts as full when this much of its cores is used. The rest may be held for wide jobs.
const FULL_PERCENT: usize = 97;
/// The load runs this long before anything is measured.
const WARM_UP: Duration = Duration::from_secs(3);

/// The results at one size.
#[derive(Debug)]
pub(super) struct SteadyResults {
    description: String,
    /// From the request that creates the services until every agent has them.
    first_table: Duration,
    launches: Vec<Duration>,
    /// The same, while one `allot why` follows the other.
    launches_during_whys: Vec<Duration>,
    whys: Vec<Duration>,
    window: MeasuredWindow,
    used_percent: f64,
}

/// The resources used while `allot why` was not running.
#[derive(Debug)]
struct MeasuredWindow {
    length: Duration,
    processes: Vec<ProcessUsage>,
    /// This includes the warm-up. The first update is of the app that every agent uses, and only a
    /// small site has sent all of it when the warm-up ends.
    n_table_bytes: usize,
}

pub(super) fn measure(
    context: &MastersBenchContext<'_>,
    args: &BusySiteArgs,
) -> anyhow::Result<SteadyResults> {
    let [n_agents, n_waiting, n_apps] = [AGENTS, WAITING_JOBS, APPS].map(|n| n / context.shrink);
    let n_cores = n_agents * CORES_PER_AGENT;
    let size = SiteSize {
        n_agents,
        cores_per_agent: CORES_PER_AGENT,
        // Enough to fill the cluster, and to replace the jobs that end.
        n_jobs: n_waiting + n_cores,
        n_apps,
        do_limits_bind: true,
    };
    let site = Site::start(context, size)?;
    let apps = Vec::from_iter((0..n_apps).map(|app| site.teams.app(app, 0)));
    let begun = clock();
    for some in apps.chunks(APPS_PER_REQUEST) {
        site.ask_services(AppsRequest::put_all(), &some.into())?;
    }
    site.wait_for_tables(n_apps)?;
    let first_table = begun.elapsed();
    wait_for_deployments(&site)?;
    let clusters @ (cluster_len, n_clusters) = site.submit(MIXED_WIDTHS)?;
    wait_for("cores in use", n_cores * FULL_PERCENT / 100, || {
        site.check()?;
        Ok(site.agents.books().n_cores_used)
    })?;

    wait_for_names(&site)?;
    site.wait_for_tables(n_apps)?;

    let (leader, n_leaderships) = (site.masters.leader_pid()?, site.fleet.n_leaderships());
    let n_bytes_before = site.agents.books().n_table_bytes;
    let stop = AtomicBool::new(false);
    let (window, whys, measured, n_updates) = std::thread::scope(|scope| {
        let running = StopOnDrop(&stop);
        let jobs = scope.spawn(|| load::end_jobs(&site, &stop));
        let reports = scope.spawn(|| load::report_usage(&site, &stop));
        let updates = scope.spawn(|| load::update_apps(&site, n_apps, &stop));
        std::thread::sleep(WARM_UP);
        let n_warm = site.agents.books().latencies().len();
        note("measuring");
        let window = measure_window(
            &site,
            leader,
            Duration::from_secs(args.seconds),
            n_bytes_before,
        )?;
        let measured = n_warm..site.agents.books().latencies().len();
        let whys = ask_why(&site, clusters, args.whys)?;
        drop(running);
        load::join(jobs)?;
        load::join(reports)?;
        anyhow::Ok((window, whys, measured, load::join(updates)?))
    })?;
    wait_for("agents refilled", n_agents, || {
        Ok(site.agents.books().n_refilled())
    })?;
    let books = site.agents.books();
    let mut launches = books.latencies();
    let launches_during_whys = launches.split_off(measured.end);
    let launches = launches.split_off(measured.start);
    let (n_cores_used, n_left) = (
        books.n_cores_used,
        cluster_len * n_clusters - books.n_jobs_started,
    );
    drop(books);
    ensure!(
        !launches.is_empty() && !launches_during_whys.is_empty(),
        "no job ended in time; raise --seconds and --whys"
    );
    ensure!(
        n_left >= n_waiting,
        "only {n_left} jobs still wait; lower --seconds or --whys"
    );
    ensure!(
        site.fleet.n_leaderships() == n_leaderships,
        "the leader changed during the measurement"
    );
    check_updates(&site, n_apps, n_updates)?;
    site.check_accounting()?;
    check_skipped_jobs(&site)?;
    site.check()?;
    Ok(SteadyResults {
        description: format!(
            "{n_agents} simulated agents, {} teams, {n_left} waiting jobs of {} shapes, {n_apps} \
             services, {n_updates} updates",
            site.teams.len,
            site.teams.n_shapes()
        ),
        first_table,
        launches,
        launches_during_whys,
        whys,
        window,
        used_percent: n_cores_used as f64 * 100.0 / n_cores as f64,
    })
}

/// Waits until the first jobs have their names, or the table takes no more.
fn wait_for_names(site: &Site<'_>) -> anyhow::Result<()> {
    let mut n_before = None;
    wait_for("table complete", 1, || {
        std::thread::sleep(WARM_UP);
        let n_endpoints = site.agents.books().table().map(|it| it.n_endpoints());
        Ok((std::mem::replace(&mut n_before, n_endpoints) == n_endpoints).into())
    })
}

fn wait_for_deployments(site: &Site<'_>) -> anyhow::Result<()> {
    let n_running = site.n_deployments()?;
    wait_for("deployments finished", n_running, || {
        std::thread::sleep(Duration::from_millis(200));
        Ok(n_running.saturating_sub(site.n_deployments()?))
    })
}

/// Checks that each update replaced exactly one instance, and that every agent knows the result.
fn check_updates(site: &Site<'_>, n_apps: usize, n_updates: usize) -> anyhow::Result<()> {
    // The last updates need room too.
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let running = StopOnDrop(&stop);
        let jobs = scope.spawn(|| load::end_jobs(site, &stop));
        wait_for_deployments(site)?;
        drop(running);
        load::join(jobs)
    })?;
    site.wait_for_tables(n_apps)?;
    let books = site.agents.books();
    let (n_started, n_ended) = (books.n_instances_started, books.n_instances_ended);
    ensure!(
        (n_started, n_ended) == (n_apps + n_updates, n_updates),
        "{n_updates} updates of {n_apps} apps started {n_started} instances and ended {n_ended}"
    );
    Ok(())
}

/// Checks that no launch was lost. A job whose offer was rescinded must wait again.
fn check_skipped_jobs(site: &Site<'_>) -> anyhow::Result<()> {
    let skipped = site.agents.books().skipped_jobs();
    for job in skipped {
        explain_waiting(site, job)?;
    }
    Ok(())
}

/// The output of `allot why` for a job that no agent has got. `None` if it has started meanwhile.
fn explain_waiting(
    site: &Site<'_>,
    (cluster, process): (usize, usize),
) -> anyhow::Result<Option<String>> {
    let job = format!("{cluster}.{process}");
    let answer = site.masters.run_allot(&["why", &job])?;
    if answer.contains("it requests") {
        return Ok(Some(answer));
    }
    std::thread::sleep(WARM_UP);
    ensure!(
        site.agents.books().has_started(cluster, process),
        "job {job} has reached no agent, but `allot why` does not say that it waits:\n{answer}"
    );
    Ok(None)
}

fn measure_window(
    site: &Site<'_>,
    leader: u32,
    length: Duration,
    n_bytes_before: usize,
) -> anyhow::Result<MeasuredWindow> {
    let (begun, before) = (clock(), site.usage(leader)?);
    std::thread::sleep(length);
    let mut processes = site.usage(leader)?;
    for (after, before) in processes.iter_mut().zip(before) {
        after.cpu = after.cpu.saturating_sub(before.cpu);
    }
    Ok(MeasuredWindow {
        length: begun.elapsed(),
        processes,
        n_table_bytes: site.agents.books().n_table_bytes - n_bytes_before,
    })
}

/// Times the command `allot why` for the last jobs of random clusters, one after the other.
fn ask_why(
    site: &Site<'_>,
    (cluster_len, n_clusters): (usize, usize),
    n: u16,
) -> anyhow::Result<Vec<Duration>> {
    let (mut random, process) = (fastrand::Rng::with_seed(1), cluster_len - 1);
    let mut times = Vec::new();
    while times.len() < usize::from(n) {
        // The first half of a cluster has not started, so its last job rarely starts meanwhile.
        let clusters = std::iter::repeat_with(|| random.usize(1..=n_clusters)).take(1000);
        let cluster = { clusters }
            .find(|cluster| site.agents.books().next_process(*cluster) <= process / 2)
            .context("no job waits")?;
        let begun = clock();
        let Some(answer) = explain_waiting(site, (cluster, process))? else {
            continue;
        };
        let time = begun.elapsed();
        ensure!(
            answer.contains("idle jobs are ahead of it"),
            "`allot why {cluster}.{process}` does not give the job's position:\n{answer}"
        );
        if times.is_empty() {
            note(answer.trim_end());
        }
        times.push(time);
    }
    Ok(times)
}

impl SteadyResults {
    /// The figures, with CPU and memory relative to those at a `tenth` of the size.
    pub(super) fn figures(&self, tenth: Option<&Self>) -> Vec<BenchFigure> {
        let used = format!("{:.1} % of the cores in use", self.used_percent);
        let mut figures = vec![
            BenchFigure::new(&self.description, used, "", ""),
            BenchFigure::new(
                "all services created, until every agent has them",
                format!("{:.1?}", self.first_table),
                "20 s",
                "",
            ),
        ];
        for (what, times, target) in [
            ("freed room to the next launch", &self.launches, "150 ms"),
            (
                "the same during `allot why`",
                &self.launches_during_whys,
                "",
            ),
            ("`allot why` on a waiting job", &self.whys, "1000 ms"),
        ] {
            let times = &mut times.clone();
            for (name, p, target) in [("p50", 50, ""), ("p99", 99, target), ("maximum", 100, "")] {
                let what = format!("{what}, {name} of {}", times.len());
                figures.push(BenchFigure::new(
                    &what,
                    ms(percentile(times, p)),
                    target,
                    "",
                ));
            }
        }
        let smaller = tenth.map(|tenth| tenth.window.amounts());
        for (at, (what, amount, unit)) in self.window.amounts().into_iter().enumerate() {
            let growth = smaller
                .as_ref()
                .map(|it| format!(" ({:.1} x a tenth)", amount / it[at].1));
            let target = if growth.is_some() { "10 x" } else { "" };
            let measured = format!("{amount:.1} {unit}{}", growth.unwrap_or_default());
            figures.push(BenchFigure::new(&what, measured, target, ""));
        }
        figures
    }
}

impl MeasuredWindow {
    /// Each amount's name, value and unit.
    fn amounts(&self) -> Vec<(String, f64, &'static str)> {
        let cpu = self.processes.iter().map(|it| {
            let percent = it.cpu.div_duration_f64(self.length) * 100.0;
            (format!("CPU: {}", it.name), percent, "% of a core")
        });
        let memory = self.processes.iter().map(|it| {
            (
                format!("resident memory: {}", it.name),
                it.resident_kib as f64 / 1024.0,
                "MiB",
            )
        });
        let rate = self.n_table_bytes as f64 / 1e6 / (WARM_UP + self.length).as_secs_f64();
        let traffic = ("endpoint table sent to all agents".to_owned(), rate, "MB/s");
        cpu.chain(memory).chain([traffic]).collect()
    }
}
