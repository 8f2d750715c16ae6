//! Crash tests for the queue and its database: wherever a crash happens, every job is recorded
//! complete exactly once, in the history and in the event log.
//!
//! Successive processes run against the same directory and the same test cluster. Each one crashes
//! at a random point: before the write, after the write but before the effects, between the
//! effects, or with a torn end of the event log.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use allotment_batch::internal::core::{
    QueueCore, QueueEffect, QueueInput, QueueRecord, QueueSettings, StoredQueue,
};
use allotment_batch::internal::store::QueueStore;
use allotment_framework_sdk::store::limits::{Cause, LimitError};
use allotment_framework_sdk::{Call, Config, Extras};
use allotment_proto::internal::allot::JobSpec;
use allotment_test_cluster::{
    Behavior, ContainerEvent, TestAgentSpec, TestCluster, TestEdge, TestEdgeContext, TestStorage,
};
use allotment_types::{Random, Timestamp};

use crate::common::{cluster, exited, framework, offer, settings, spec};

const TURN: Duration = Duration::from_secs(1);

/// The queue's real database and event log, in a process that crashes.
struct QueueProcess {
    data_dir: PathBuf,
    log: PathBuf,
    /// `None` from a crash until the next start.
    store: Option<QueueStore>,
    recovered: StoredQueue,
    /// As in the runtime, the steps of one turn share a write, which precedes their effects.
    unwritten: Vec<QueueRecord>,
    random: Random,
    lives: u32,
}

impl QueueProcess {
    /// Crashes in one of `n` calls. Returns whether it did.
    fn may_crash(&mut self, n: u64) -> bool {
        self.lives <= 30 && self.random.below(n) == 0 && self.store.take().is_some()
    }

    fn write(&mut self) {
        let records = std::mem::take(&mut self.unwritten);
        if records.is_empty() || self.may_crash(40) {
            return;
        }
        let Some(store) = &mut self.store else {
            return;
        };
        let log_len = || std::fs::metadata(&self.log).map_or(0, |it| it.len());
        let before = log_len();
        store.commit(records).unwrap();
        let n_appended = log_len() - before;
        if n_appended > 0 && self.may_crash(30) {
            // Power was lost during the write, so any part of the text may be in the file.
            let keep = before + self.random.below(n_appended + 1);
            let file = std::fs::OpenOptions::new().write(true).open(&self.log);
            file.unwrap().set_len(keep).unwrap();
        }
        // A crash here loses all effects of the write.
        self.may_crash(40);
    }
}

/// The process as both the storage and the edge of the queue.
#[derive(Clone)]
struct SharedProcess(Rc<RefCell<QueueProcess>>);

impl TestStorage<QueueCore> for SharedProcess {
    fn load(&self) -> StoredQueue {
        self.0.borrow().recovered.clone()
    }

    fn commit(&mut self, groups: Vec<Vec<QueueRecord>>, _: Cause) -> Result<(), LimitError> {
        self.0
            .borrow_mut()
            .unwritten
            .extend(groups.into_iter().flatten());
        Ok(())
    }
}

impl TestEdge for SharedProcess {
    type Framework = QueueCore;

    fn start(&mut self, context: &mut TestEdgeContext<'_, QueueCore>) -> QueueSettings {
        let process = &mut *self.0.borrow_mut();
        let (store, recovered) = QueueStore::open(&process.data_dir, 1000).unwrap();
        if recovered.next_cluster < 2 {
            let template = JobSpec {
                log: Some(process.log.to_string_lossy().into_owned()),
                output: Some("/nowhere/o".to_owned()),
                max_retries: Some(3),
                ..spec()
            };
            let request = cluster(template, 25);
            context.notify(QueueInput::Submit { ticket: 0, request });
        }
        (process.store, process.recovered) = (Some(store), recovered);
        process.lives += 1;
        settings()
    }

    fn perform(&mut self, effect: QueueEffect, context: &mut TestEdgeContext<'_, QueueCore>) {
        let process = &mut *self.0.borrow_mut();
        process.write();
        if process.store.is_none() || process.may_crash(200) {
            return;
        }
        match effect {
            QueueEffect::Call(call) => context.call(call),
            QueueEffect::CallWith(call, extras) => context.call_with(call, extras),
            QueueEffect::Transfer(transfer) => context.notify(QueueInput::Transferred {
                task: transfer.task,
                outcome: Ok(()),
            }),
            _ => {}
        }
    }
}

/// Runs until all jobs have ended, and restarts the queue after each crash.
fn run_jobs(seed: u64, process: &SharedProcess) {
    let (mut world, mut random) = (TestCluster::new(seed), Random::new(!seed));
    // Updates of the same instant share a write, and the writes take most of this test's time.
    world.disable_latency();
    world.set_behavior(|_| Behavior::runs_until_killed().starting_after(Duration::ZERO));
    world.add_agent(TestAgentSpec::new("here", "cpus:5; mem:2048"));
    let config = Config {
        suppressed: true,
        ..Config::new("127.0.0.1:5050", "batch")
    };
    let queue = world.add_framework_with(config, process.clone(), process.clone());
    let has_crashed = || process.0.borrow().store.is_none();
    for _ in 0..1000 {
        world.try_run_until(TURN, |_| has_crashed());
        process.0.borrow_mut().write();
        if has_crashed() {
            world.restart(queue);
            world.run_until(TURN, |it| it.core(queue).is_some());
        } else if world.core(queue).unwrap().is_empty() && world.n_unacknowledged() == 0 {
            return assert_task_ids_are_unique(world.calls(queue));
        }
        // Tasks end, some with failures, and occasionally the agent loses one.
        for task in Vec::from_iter(world.running_tasks().map(|it| it.id.clone())) {
            let end = match random.below(7) {
                0..4 => ContainerEvent::Exited(0),
                4 => ContainerEvent::Exited(1),
                5 => ContainerEvent::Lost,
                _ => continue,
            };
            assert!(world.script_task(&task, end));
        }
    }
    panic!("the jobs do not end: {:?}", world.explain(queue, None));
}

fn assert_task_ids_are_unique(calls: &[(Call, Extras)]) {
    let mut ids = BTreeSet::new();
    for (call, _) in calls {
        if let Call::Accept { tasks, .. } = call {
            for task in tasks {
                assert!(ids.insert(&task.id), "{} was launched twice", task.id);
            }
        }
    }
    assert!(ids.len() >= 25);
}

/// The number of 005 events of each job in the log.
fn completions(log: &str) -> BTreeMap<String, u32> {
    let mut counts = BTreeMap::new();
    for line in log.lines().filter(|line| line.starts_with("005 ")) {
        let job = line.split(['(', ')']).nth(1).unwrap();
        *counts.entry(job.to_owned()).or_default() += 1;
    }
    counts
}

fn run_with_crashes(seed: u64) -> u32 {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("jobs.log");
    let process = SharedProcess(Rc::new(RefCell::new(QueueProcess {
        data_dir: directory.path().join("data"),
        log: log.clone(),
        store: None,
        recovered: StoredQueue::default(),
        unwritten: Vec::new(),
        random: Random::new(seed),
        lives: 0,
    })));
    run_jobs(seed, &process);
    let process = process.0.borrow();
    let reader = process.store.as_ref().unwrap().reader();
    let (past, more) = reader.history(&Default::default(), 1000).unwrap();
    assert!(!more);
    let jobs: BTreeSet<_> = past.iter().map(|past| past.key).collect();
    assert_eq!((past.len(), jobs.len()), (25, 25), "seed {seed}");
    let text = std::fs::read_to_string(&log).unwrap();
    let counts = completions(&text);
    assert_eq!(counts.len(), 25, "seed {seed}: {counts:?}");
    assert!(counts.values().all(|n| *n == 1), "seed {seed}: {counts:?}");
    for event in text.split("...\n") {
        let whole = event.is_empty() || event.starts_with(|c: char| c.is_ascii_digit());
        assert!(whole, "seed {seed}: a torn event: {event:?}");
    }
    let submissions = text.lines().filter(|line| line.starts_with("000 ")).count();
    assert_eq!(submissions, 25, "seed {seed}");
    process.lives
}

#[test]
fn each_job_completes_exactly_once_despite_crashes() {
    let lives: u32 = (0..30).map(run_with_crashes).sum();
    assert!(lives > 90, "only {lives} lives: the crashes must bite");
}

#[test]
fn a_second_process_on_the_same_directory_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let (_store, _) = QueueStore::open(directory.path(), 10).unwrap();
    let error = QueueStore::open(directory.path(), 10)
        .unwrap_err()
        .to_string();
    assert!(error.contains("in use by another process"), "{error}");
}

#[test]
fn the_history_prunes_oldest_entries_except_of_unfinished_clusters() {
    let directory = tempfile::tempdir().unwrap();
    let (mut store, durable) = QueueStore::open(directory.path(), 5).unwrap();
    let now = Timestamp::from_secs(1);
    let mut core = QueueCore::recover(settings(), durable, now);
    let mut step = |core: &mut QueueCore, input| {
        let effects = core.step(now, input);
        store.commit(effects.persist).unwrap();
        effects.then
    };
    step(&mut core, QueueInput::Subscribed(framework()));
    for _ in 0..2 {
        let request = cluster(spec(), 10);
        step(&mut core, QueueInput::Submit { ticket: 0, request });
    }
    for n in 0..19 {
        let offered = QueueInput::Offers(vec![offer(n, "A1", "cpus:1; mem:128")]);
        let task = step(&mut core, offered)
            .into_iter()
            .find_map(|effect| match effect {
                QueueEffect::Call(Call::Accept { mut tasks, .. }) => tasks.pop(),
                _ => None,
            });
        let mut end = exited(&task.unwrap().id, 0);
        end.sandbox = Some(crate::common::files(&[]));
        step(&mut core, QueueInput::Update(end));
    }
    // Cluster 1 has ended and is pruned. All nine entries of cluster 2 stay until its last job has
    // ended.
    let (past, _) = store.reader().history(&Default::default(), 100).unwrap();
    assert_eq!(past.len(), 9);
    assert!(past.iter().all(|past| past.key.cluster == 2));
    drop((store, core));
    let (_, durable) = QueueStore::open(directory.path(), 5).unwrap();
    assert_eq!((durable.clusters.len(), durable.ended.len()), (1, 9));
}

#[test]
fn a_log_shared_with_another_writer_is_not_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("l");
    let (mut store, _) = QueueStore::open(&directory.path().join("data"), 5).unwrap();
    let text = |text: &str| QueueRecord::Log {
        user: None,
        machine: None,
        path: log.to_string_lossy().into_owned(),
        text: text.to_owned(),
    };
    store.commit(vec![text("one\n...\n")]).unwrap();
    std::fs::write(&log, "one\n...\nforeign\n...\n").unwrap();
    store.commit(vec![text("two\n...\n")]).unwrap();
    drop(store);
    drop(QueueStore::open(&directory.path().join("data"), 5).unwrap());
    let now = std::fs::read_to_string(&log).unwrap();
    assert_eq!(now, "one\n...\nforeign\n...\ntwo\n...\n");
}

#[test]
fn a_log_in_the_spool_gets_back_the_text_that_it_lost_before_its_sync() {
    let texts = ["submitted\n...\n", "executing\n...\n", "terminated\n...\n"];
    let whole = texts.concat();
    let lengths = (0..whole.len()).step_by(7).map(Some).chain([None]);
    for length in lengths {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        std::fs::create_dir_all(root.join("files/1-a")).unwrap();
        let (mut store, _) = QueueStore::open(&root, 5).unwrap();
        let mut log = |name: &str, text: &str| {
            let record = QueueRecord::Log {
                user: None,
                machine: None,
                path: root.join(name).to_string_lossy().into_owned(),
                text: text.to_owned(),
            };
            store.commit(vec![record]).unwrap();
        };
        // The others are a log of a cluster that has left the queue, and a user's own.
        let names = ["files/1-a.1.0.log", "files/2-a.2.0.log", "own.log"];
        for name in names {
            texts.iter().for_each(|text| log(name, text));
        }
        match length {
            Some(length) => std::fs::write(root.join(names[0]), &whole[..length]).unwrap(),
            None => std::fs::remove_file(root.join(names[0])).unwrap(),
        }
        std::fs::remove_file(root.join(names[1])).unwrap();
        std::fs::write(root.join(names[2]), "").unwrap();
        // This fills the outbox, so the next commit empties it.
        log("large.log", &"x".repeat(4 << 20));
        log("large.log", "x");
        let found = names.map(|name| std::fs::read_to_string(root.join(name)).ok());
        assert_eq!(found, [Some(whole.clone()), None, Some(String::new())]);
    }
}
