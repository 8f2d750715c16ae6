//! The activity of a busy site. Each kind runs at a fixed rate, however fast the cluster responds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use allotment_client::apps::AppsRequest;

use super::site::Site;
use super::teams::MIXED_WIDTHS;
use crate::masters::observer::FleetCommand;
use crate::report::clock;

/// Jobs end on each agent this often on average, so that they run for about ten minutes.
const FREED_EVERY: Duration = Duration::from_secs(200);
/// Each app is updated this often.
const UPDATED_EVERY: Duration = Duration::from_secs(1000);
/// Each agent reports its usage this often, which is the highest rate of a real one.
const REPORTED_EVERY: Duration = Duration::from_secs(10);
/// The shortest sleep between two actions. Those that are due meanwhile happen together.
const TICK: Duration = Duration::from_millis(5);
const SEED: u64 = 1;

/// Ends the load when it is dropped.
pub(super) struct StopOnDrop<'a>(pub(super) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Calls `act` with 0, 1, ... until `stop` is set, `n` times in each `period`. Returns the number of
/// calls.
fn repeat(
    stop: &AtomicBool,
    (n, period): (usize, Duration),
    mut act: impl FnMut(usize) -> anyhow::Result<()>,
) -> anyhow::Result<usize> {
    let (begun, mut n_done) = (clock(), 0);
    while !stop.load(Ordering::Relaxed) {
        if begun.elapsed() < period.mul_f64(n_done as f64 / n as f64) {
            std::thread::sleep(TICK);
        } else {
            act(n_done)?;
            n_done += 1;
        }
    }
    Ok(n_done)
}

/// Ends jobs on random agents. Each time at least the cores of the widest job become free, so any
/// waiting job fits, and nothing is a reason to leave the room idle.
pub(super) fn end_jobs(site: &Site<'_>, stop: &AtomicBool) -> anyhow::Result<usize> {
    let (n_agents, mut random) = (site.size.n_agents, fastrand::Rng::with_seed(SEED));
    let widest = MIXED_WIDTHS.into_iter().max().unwrap_or(1);
    repeat(stop, (n_agents, FREED_EVERY), |_| {
        // An agent that runs only services has no jobs to end.
        let first = random.usize(..n_agents);
        let mut agents = (first..n_agents).chain(0..first);
        let freed = agents.find_map(|it| Some((it, site.agents.books().free_room(it, widest)?)));
        if let Some((agent, jobs)) = freed {
            (jobs.into_iter()).for_each(|job| site.fleet.command(agent, FleetCommand::Finish(job)));
        }
        Ok(())
    })
}

/// Updates one app after the other. Returns the number of updates.
pub(super) fn update_apps(
    site: &Site<'_>,
    n_apps: usize,
    stop: &AtomicBool,
) -> anyhow::Result<usize> {
    repeat(stop, (n_apps, UPDATED_EVERY), |n| {
        let (app, release) = (n % n_apps, 1 + n / n_apps);
        let request = AppsRequest::put(&site.teams.app_id(app));
        site.ask_services(request, &site.teams.app(app, release))
            .map(drop)
    })
}

/// Lets one agent after the other report its usage.
pub(super) fn report_usage(site: &Site<'_>, stop: &AtomicBool) -> anyhow::Result<usize> {
    let n_agents = site.size.n_agents;
    repeat(stop, (n_agents, REPORTED_EVERY), |n| {
        let (agent, now) = (
            n % n_agents,
            u64::try_from(jiff::Timestamp::now().as_second())?,
        );
        let report = site.agents.books().usage_report(agent, now, REPORTED_EVERY);
        if let Some(report) = report {
            site.fleet.command(agent, FleetCommand::Report(report));
        }
        Ok(())
    })
}

/// The result of a thread of the load.
pub(super) fn join(
    thread: std::thread::ScopedJoinHandle<'_, anyhow::Result<usize>>,
) -> anyhow::Result<usize> {
    (thread.join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
