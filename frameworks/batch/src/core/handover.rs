//! Decides when the leader hands the queue to the replica on a machine that jobs wait for.
//!
//! A leader with nothing to do for its own machine hands over at once. Otherwise the machines take
//! *turns*, in the order of their names, so none starves. Before a handover the leader *drains*: it
//! launches nothing until its file transfers have finished.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_types::Timestamp;

use super::QueueCore;
use super::autoclusters::MatchCache;
use super::job::{BatchJob, BatchJobState, JobSize};
use super::remote_files::needs_machine;
use super::submit_machine::SubmitMachine;

/// A leader is quiet once no run has started or ended for this long. It covers the gap between two
/// nodes of a DAG, and the two seconds in which event logs are synced.
const QUIET: Duration = Duration::from_secs(3);
/// The turn of a busy machine. A handover pauses the queue for about a second.
const TURN: Duration = Duration::from_secs(30);
/// A turn is one second longer for this many jobs, because the next leader must load them.
const JOBS_PER_EXTRA_SECOND: usize = 10_000;
/// The number of turns for a machine whose jobs find no room. The others' jobs probably do not
/// either, so a quick exchange would gain nothing.
const BLOCKED_TURNS: u32 = 4;
/// A transfer that has lasted this long is awaited without a drain, which would idle the agents.
const SLOW_TRANSFER: Duration = Duration::from_secs(5);
/// After a machine has waited this long, slow transfers are interrupted and repeated.
const WAIT_MAX: Duration = Duration::from_secs(15 * 60);

/// An in-sync replica on another machine, and the work that waits for it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HandoverCandidate {
    /// The replica's id.
    pub replica: String,
    /// Its host name.
    pub host: String,
    /// Idle jobs that could start.
    pub has_jobs: bool,
    /// Kept output or event-log text.
    pub has_deliveries: bool,
}

impl HandoverCandidate {
    /// Whether this replica is on `machine`.
    pub fn is_on(&self, machine: &SubmitMachine) -> bool {
        self.replica == machine.replica || self.host == machine.host
    }

    /// Whether anything waits for it.
    pub const fn is_awaited(&self) -> bool {
        self.has_jobs || self.has_deliveries
    }
}

/// The leader's own work.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderWork {
    /// Whether idle jobs that could start need the leader's machine.
    pub has_jobs: bool,
    /// Whether it has launched a job in this term.
    pub has_launched: bool,
    /// The age of the oldest input or output transfer that is in progress.
    pub oldest_transfer: Option<Duration>,
    /// Whether it has stopped launching.
    pub is_draining: bool,
    /// The number of unfinished jobs.
    pub n_jobs: usize,
}

/// The times that a handover depends on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HandoverTimes {
    /// Since the start of the term.
    pub led_for: Duration,
    /// Since a run last started or ended, or else since the start of the term.
    pub quiet_for: Duration,
    /// Since another machine was first awaited.
    pub awaited_for: Duration,
}

/// The leader's next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Handover {
    /// Keep working.
    Stay,
    /// Stop launching.
    Drain,
    /// Hand over to the replica with this id.
    To(String),
}

/// Decides the next step of the leader on `host`.
pub fn decide(
    host: &str,
    work: &LeaderWork,
    times: HandoverTimes,
    candidates: &[HandoverCandidate],
) -> Handover {
    let awaited = || candidates.iter().filter(|it| it.is_awaited());
    let Some(next) = awaited().min_by_key(|it| (it.host.as_str() <= host, &it.host)) else {
        return Handover::Stay;
    };
    let has_deliveries = awaited().any(|it| it.has_deliveries);
    let turn = TURN + Duration::from_secs((work.n_jobs / JOBS_PER_EXTRA_SECOND) as u64);
    let is_due = (times.quiet_for >= QUIET && (!work.has_jobs || has_deliveries))
        || (times.led_for >= turn && (work.has_launched || has_deliveries))
        || times.led_for >= turn * BLOCKED_TURNS;
    match work.oldest_transfer {
        _ if !is_due => Handover::Stay,
        _ if times.awaited_for >= WAIT_MAX => Handover::To(next.replica.clone()),
        Some(age) if age >= SLOW_TRANSFER => Handover::Stay,
        None if work.is_draining => Handover::To(next.replica.clone()),
        Some(_) | None => Handover::Drain,
    }
}

impl QueueCore {
    /// Marks the candidates that parked jobs or kept output wait for.
    pub fn mark_awaited(&self, now: Timestamp, candidates: &mut [HandoverCandidate]) {
        let kept = self.remote.kept.values();
        let with_output: BTreeSet<u32> = kept.map(|key| key.cluster).collect();
        for (id, machine) in self.remote_clusters() {
            if let Some(candidate) = candidates.iter_mut().find(|it| it.is_on(machine)) {
                candidate.has_deliveries |= with_output.contains(&id);
                candidate.has_jobs = candidate.has_jobs
                    || (self.idle.is_parked(id) && self.has_startable_job(now, id));
            }
        }
    }

    /// The work that a handover would delay.
    pub fn leader_work(&self, now: Timestamp) -> LeaderWork {
        let is_on_local_disk =
            |machine: &SubmitMachine| machine.directories.iter().any(|it| !it.is_network);
        let has_jobs = self.clusters.iter().any(|(id, cluster)| {
            !self.remote.clusters.contains(id)
                && cluster.machine.as_deref().is_some_and(is_on_local_disk)
                && needs_machine(cluster)
                && self.has_startable_job(now, *id)
        });
        let deliveries = self.remote.kept.iter();
        let deliveries = deliveries.filter(|(_, key)| !self.remote.clusters.contains(&key.cluster));
        let transfers = self.tasks.iter().chain(deliveries);
        let transfers = transfers.filter(|(task, _)| !self.unreachable.contains_key(*task));
        let starts = transfers.filter_map(|(task, key)| {
            let running = self.jobs.get(key).and_then(BatchJob::running)?;
            let run = running.run_of_task(task)?;
            match &running.ending {
                Some(ending) => (!running.transferred).then_some(ending.at),
                None => run.started.is_none().then_some(run.launched),
            }
        });
        LeaderWork {
            has_jobs,
            has_launched: self.counts.launched > 0,
            oldest_transfer: starts.min().map(|start| now.since(start)),
            is_draining: self.remote.is_draining,
            n_jobs: self.jobs.len(),
        }
    }

    fn has_startable_job(&self, now: Timestamp, id: u32) -> bool {
        let mut rejected = BTreeSet::new();
        let jobs = self.jobs.of_cluster(id, 0);
        jobs.filter(|(key, job)| job.state == BatchJobState::Idle && !self.idle.is_deferred(*key))
            .any(|(_, job)| rejected.insert(job.size) && self.could_start(now, job.size))
    }

    /// Whether the queue's limits admit such a job, and an empty agent would fit it. A job that can
    /// start nowhere must not move the queue back and forth.
    pub(crate) fn could_start(&self, now: Timestamp, size: JobSize) -> bool {
        let agents = &self.scheduler.plan().agents;
        let requested = self.autoclusters.resources(size);
        let fits_some_agent = || {
            agents.values().any(|agent| {
                let total = &agent.resources;
                let mut amounts = requested.scalars();
                // Which agents share the job's files is known only on its own machine.
                amounts.all(|(name, amount)| total.scalar(name) >= amount)
                    && MatchCache::new(self.ad_environment(now), agent, total.clone(), true, false)
                        .meets(&self.autoclusters, size.autocluster)
            })
        };
        self.fair_share_rank(now, size).is_some() && (agents.is_empty() || fits_some_agent())
    }

    pub(super) fn on_drain(&mut self, is_draining: bool) {
        self.remote.is_draining = is_draining;
        if !is_draining {
            self.request_reschedule();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn awaited(host: &str) -> HandoverCandidate {
        HandoverCandidate {
            replica: host.to_uppercase(),
            host: host.to_owned(),
            has_jobs: true,
            has_deliveries: false,
        }
    }

    fn after(led_for: u64, quiet_for: u64) -> HandoverTimes {
        HandoverTimes {
            led_for: Duration::from_secs(led_for),
            quiet_for: Duration::from_secs(quiet_for),
            awaited_for: Duration::ZERO,
        }
    }

    fn drained(has_jobs: bool, has_launched: bool) -> LeaderWork {
        LeaderWork {
            has_jobs,
            has_launched,
            is_draining: true,
            ..LeaderWork::default()
        }
    }

    fn to(replica: &str) -> Handover {
        Handover::To(replica.to_owned())
    }

    #[test]
    fn a_quiet_leader_hands_over_only_to_an_awaited_machine() {
        let (work, mut other) = (drained(false, true), [awaited("b")]);
        assert_eq!(decide("a", &work, after(3, 3), &other), to("B"));
        assert_eq!(decide("a", &work, after(9, 1), &other), Handover::Stay);
        other[0].has_jobs = false;
        assert_eq!(decide("a", &work, after(999, 999), &other), Handover::Stay);
    }

    #[test]
    fn busy_machines_take_turns_in_a_cycle() {
        let work = drained(true, true);
        for (host, others, next) in [
            ("a", ["c", "b"], "B"),
            ("b", ["a", "c"], "C"),
            ("c", ["b", "a"], "A"),
        ] {
            let others = others.map(awaited);
            assert_eq!(decide(host, &work, after(29, 0), &others), Handover::Stay);
            assert_eq!(decide(host, &work, after(30, 0), &others), to(next));
        }
    }

    #[test]
    fn a_full_cluster_slows_the_turns_but_not_deliveries() {
        let (work, mut other) = (drained(true, false), [awaited("b")]);
        assert_eq!(decide("a", &work, after(119, 119), &other), Handover::Stay);
        assert_eq!(decide("a", &work, after(120, 120), &other), to("B"));
        other[0].has_deliveries = true;
        assert_eq!(decide("a", &work, after(3, 3), &other), to("B"));
    }

    #[test]
    fn transfers_finish_before_a_handover_unless_they_starve_the_others() {
        let (mut work, other, mut times) = (LeaderWork::default(), [awaited("b")], after(9, 9));
        assert_eq!(decide("a", &work, times, &other), Handover::Drain);
        (work.is_draining, work.oldest_transfer) = (true, Some(Duration::from_secs(1)));
        assert_eq!(decide("a", &work, times, &other), Handover::Drain);
        work.oldest_transfer = Some(SLOW_TRANSFER);
        assert_eq!(decide("a", &work, times, &other), Handover::Stay);
        times.awaited_for = WAIT_MAX;
        assert_eq!(decide("a", &work, times, &other), to("B"));
    }
}
