//! Short jobs that are sent ahead, with the real master and agent cores on virtual time.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_batch::internal::core::framework::QueueRequest;
use allotment_batch::internal::core::job::JobKey;
use allotment_batch::internal::core::{
    JobAction, QueueCore, QueueCounters, QueueEffect, QueueInput, QueueRecord, QueueSettings,
    StoredQueue,
};
use allotment_framework_sdk::{Call, Config, Event};
use allotment_proto::internal::allot::{JobContainer, JobSelection, JobSpec};
use allotment_test_cluster::{
    Behavior, CompetingLoad, Fold, FrameworkHandle, LaunchedTask, TestAgentSpec, TestCluster,
    TestEdge, TestEdgeContext, seeds,
};
use allotment_types::Timestamp;

use crate::common;

const SHORT: Duration = Duration::from_millis(2);
const MINUTE: Duration = Duration::from_secs(60);

#[derive(Default)]
struct QueueEdge {
    ended: Vec<JobKey>,
}

impl TestEdge for QueueEdge {
    type Framework = QueueCore;

    fn start(&mut self, _: &mut TestEdgeContext<'_, QueueCore>) -> QueueSettings {
        common::settings()
    }

    fn perform(&mut self, effect: QueueEffect, context: &mut TestEdgeContext<'_, QueueCore>) {
        match effect {
            QueueEffect::Call(call) => context.call(call),
            QueueEffect::CallWith(call, extras) => context.call_with(call, extras),
            QueueEffect::Reply(id, reply) => context.respond(id, reply),
            QueueEffect::Transfer(transfer) => context.notify(QueueInput::Transferred {
                task: transfer.task,
                outcome: Ok(()),
            }),
            QueueEffect::Ended(ended) => self.ended.push(ended.job),
            _ => {}
        }
    }
}

/// The number of starts that each ended job was recorded with.
type RecordedStarts = BTreeMap<JobKey, u32>;

thread_local! {
    static STARTS: std::cell::RefCell<RecordedStarts> = std::cell::RefCell::default();
}

struct ShortJobs {
    cluster: TestCluster,
    queue: FrameworkHandle<QueueEdge>,
}

impl ShortJobs {
    /// One agent with two slots, and a cluster of short jobs.
    fn new(seed: u64, n_jobs: u32) -> Self {
        STARTS.take();
        let mut cluster = TestCluster::new(seed);
        cluster.add_agent(TestAgentSpec::new("here", "cpus:2;mem:1024"));
        cluster.set_behavior(|task| match task.role() {
            "other" => Behavior::runs_until_killed(),
            _ => Behavior::exits(SHORT, 0),
        });
        let config = Config {
            roles: vec!["batch".parse().unwrap()],
            failover_timeout: 60 * MINUTE,
            suppressed: true,
            ..Config::new("127.0.0.1:5050", "batch")
        };
        let store = Fold::new(StoredQueue::default(), |_, record| {
            if let QueueRecord::Ended(key, end) = record {
                STARTS.with_borrow_mut(|starts| starts.insert(key, end.starts));
            }
        });
        let queue = cluster.add_framework_with(config, QueueEdge::default(), store);
        let mut jobs = Self { cluster, queue };
        jobs.submit("u", n_jobs);
        jobs
    }

    fn submit(&mut self, owner: &str, n_jobs: u32) {
        let spec = JobSpec {
            cpus_milli: Some(1000),
            container: Some(JobContainer {
                image: "debian".to_owned(),
                network: Some("host".to_owned()),
                ..JobContainer::default()
            }),
            ..common::spec()
        };
        let mut request = common::cluster(spec, n_jobs);
        request.clusters[0].owner = owner.to_owned();
        (self
            .cluster
            .request(self.queue, QueueRequest::Submit(request)))
        .unwrap();
    }

    fn counts(&self) -> QueueCounters {
        self.cluster.core(self.queue).unwrap().counts()
    }

    /// Runs until at least eight jobs wait in the master.
    fn until_jobs_wait_ahead(&mut self) {
        let queue = self.queue;
        (self.cluster).run_until(MINUTE, |it| it.core(queue).unwrap().running() >= 10);
    }

    fn finish(&mut self) {
        let queue = self.queue;
        (self.cluster).run_until(10 * MINUTE, |it| it.core(queue).unwrap().is_empty());
        self.cluster.run_for(Duration::from_secs(1));
        assert_eq!(self.cluster.n_unacknowledged(), 0);
    }

    /// How many jobs of the first cluster reached the agent from `since` until the first other task.
    fn launches_before_other(&mut self, since: Timestamp) -> usize {
        let is_other = |task: &LaunchedTask| !task.id.as_str().starts_with("1.");
        self.cluster
            .run_until(MINUTE, |it| it.tasks().iter().any(is_other));
        let tasks = self.cluster.tasks().iter();
        let before = tasks.take_while(|task| !is_other(task));
        before.filter(|task| task.launched_at > since).count()
    }

    fn assert_each_ran_once(&self, n_jobs: usize) {
        assert_eq!(self.cluster.tasks().len(), n_jobs);
        assert_eq!(self.cluster.edge(self.queue).ended.len(), n_jobs);
        let starts = STARTS.take();
        assert_eq!(Vec::from_iter(starts.into_values()), vec![1; n_jobs]);
    }
}

#[test]
fn a_short_job_costs_one_update_and_a_fraction_of_an_offer() {
    const JOBS: usize = 1000;
    let mut jobs = ShortJobs::new(1, 1000);
    jobs.finish();
    jobs.assert_each_ran_once(JOBS);
    let events = jobs.cluster.events(jobs.queue).iter();
    let n_offers = events.filter(|it| matches!(it, Event::Offers(_))).count();
    let calls = jobs.cluster.calls(jobs.queue).iter();
    let (acknowledgements, others): (Vec<_>, Vec<_>) =
        calls.partition(|(call, _)| matches!(call, Call::Acknowledge { .. }));
    assert_eq!(acknowledgements.len(), JOBS);
    assert!(n_offers <= JOBS / 4, "{n_offers}");
    assert!(others.len() <= JOBS / 2, "{}", others.len());
    let tasks = jobs.cluster.tasks();
    for task in tasks {
        let overlaps = |other: &&LaunchedTask| {
            other.launched_at <= task.launched_at && Some(task.launched_at) < other.ended_at
        };
        assert!(tasks.iter().filter(overlaps).count() <= 2, "{}", task.id);
    }
}

#[test]
fn jobs_that_wait_ahead_are_not_charged() {
    let mut jobs = ShortJobs::new(1, 1000);
    let (start, queue) = (jobs.cluster.now(), jobs.queue);
    (jobs.cluster).run_until(MINUTE, |it| it.core(queue).unwrap().is_empty());
    assert!(jobs.counts().sent_ahead > 700);
    let accounts = jobs.cluster.core(queue).unwrap().accounts();
    let cores = accounts[0].core_seconds / jobs.cluster.now().since(start).as_secs_f64();
    assert!((1.7..2.2).contains(&cores), "{cores}");
}

#[test]
#[ignore = "slow"]
fn another_framework_gets_the_next_slot() {
    for seed in seeds(5) {
        let mut jobs = ShortJobs::new(seed, 1000);
        jobs.until_jobs_wait_ahead();
        let since = jobs.cluster.now();
        jobs.cluster
            .add_load(CompetingLoad::new("other", "cpus:1;mem:64", 1));
        let n_launches = jobs.launches_before_other(since);
        assert!(n_launches <= 4, "seed {seed}: {n_launches}");
        jobs.finish();
        assert_eq!(jobs.counts().completed, 1000);
        assert_eq!(jobs.counts().lost, 0);
    }
}

#[test]
#[ignore = "slow"]
fn another_user_gets_the_next_slot() {
    for seed in seeds(5) {
        let mut jobs = ShortJobs::new(seed, 1000);
        jobs.until_jobs_wait_ahead();
        let since = jobs.cluster.now();
        jobs.submit("v", 1);
        let n_launches = jobs.launches_before_other(since);
        assert!(n_launches <= 4, "seed {seed}: {n_launches}");
        jobs.finish();
        assert!(jobs.counts().returned > 0);
        jobs.assert_each_ran_once(1001);
    }
}

#[test]
fn jobs_behind_long_ones_move_to_another_agent() {
    let mut jobs = ShortJobs::new(1, 300);
    jobs.until_jobs_wait_ahead();
    jobs.cluster
        .set_behavior(|task| match task.hostname.as_str() {
            "here" => Behavior::runs_until_killed(),
            _ => Behavior::exits(SHORT, 0),
        });
    jobs.cluster
        .add_agent(TestAgentSpec::new("there", "cpus:2;mem:1024"));
    jobs.cluster.run_for(MINUTE);
    assert_eq!(jobs.counts().completed, 298);
    assert!(jobs.counts().returned > 0);
    assert!(STARTS.take().values().all(|starts| *starts == 1));
}

#[test]
fn removed_jobs_do_not_start() {
    let mut jobs = ShortJobs::new(1, 1000);
    jobs.until_jobs_wait_ahead();
    let remove = QueueRequest::Act {
        action: JobAction::Remove,
        selection: JobSelection {
            clusters: vec![1],
            ..JobSelection::default()
        },
        reason: None,
    };
    jobs.cluster.request(jobs.queue, remove).unwrap();
    let n_before = jobs.cluster.tasks().len();
    jobs.finish();
    assert!(jobs.cluster.tasks().len() <= n_before + 4);
    assert_eq!(jobs.cluster.running_tasks().count(), 0);
}

#[test]
fn every_job_completes_once_through_a_failover_and_a_reboot() {
    for seed in seeds(4) {
        let mut jobs = ShortJobs::new(seed, 400);
        jobs.until_jobs_wait_ahead();
        if seed % 2 == 0 {
            jobs.cluster.fail_over_master(Duration::from_secs(1));
        } else {
            jobs.cluster.power_off_agent("here");
            jobs.cluster.run_for(Duration::from_secs(5));
            jobs.cluster.power_on_agent("here");
        }
        jobs.finish();
        let mut ended = jobs.cluster.edge(jobs.queue).ended.clone();
        ended.sort_unstable();
        assert_eq!(ended, Vec::from_iter((0..400).map(|n| common::key(1, n))));
    }
}
