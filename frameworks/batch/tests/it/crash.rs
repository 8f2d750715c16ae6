//! Crash tests for the queue and its database: wherever a crash happens, every job is recorded
//! complete exactly once, in the history and in the event log.
//!
//! Successive processes run against the same directory and the same simulated agent. Each one
//! crashes at a random point: before the write, after the write but before the effects, between the
//! effects, or with a torn end of the event log.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::common::{cluster, exited, framework, lost, offer, settings, spec, update};
use allotment_batch::core::{QueueCore, QueueEffect, QueueEffects, QueueInput, QueueRecord};
use allotment_batch::store::QueueStore;
use allotment_framework_sdk::api::{Reason, TaskState};
use allotment_framework_sdk::{Call, Update};
use allotment_proto::allot::JobSpec;
use allotment_types::{Random, TaskId, Timestamp};
use bytes::Bytes;

/// The simulated agent and master, which outlive the queue's process.
#[derive(Default)]
struct SimulatedAgentAndMaster {
    live: BTreeSet<TaskId>,
    /// Updates that wait for their acknowledgement, in order.
    unacknowledged: Vec<Update>,
    sent: u64,
    offers: u32,
    started: BTreeMap<TaskId, u32>,
}

impl SimulatedAgentAndMaster {
    fn send_update(&mut self, mut update: Update) {
        self.sent += 1;
        update.uuid = Some(Bytes::copy_from_slice(&u128::from(self.sent).to_be_bytes()));
        self.unacknowledged.push(update);
    }

    /// Receives a call and returns the updates that the master would send on its own.
    fn on_call(&mut self, call: Call) -> Vec<Update> {
        match call {
            Call::Accept { tasks, .. } => {
                for task in tasks {
                    *self.started.entry(task.id.clone()).or_default() += 1;
                    self.live.insert(task.id.clone());
                    self.send_update(update(&task.id, TaskState::TaskRunning));
                }
            }
            Call::Kill { task, .. } => {
                if self.live.remove(&task) {
                    self.send_update(update(&task, TaskState::TaskKilled));
                }
            }
            Call::Acknowledge { uuid, .. } => {
                self.unacknowledged
                    .retain(|update| update.uuid.as_ref() != Some(&uuid));
            }
            Call::Reconcile(asked) => {
                let known = |task: &TaskId| {
                    self.live.contains(task) || self.unacknowledged.iter().any(|u| u.task == *task)
                };
                let unknown = asked.into_iter().filter(|(task, _)| !known(task));
                return unknown
                    .map(|(task, _)| lost(&task, Reason::Reconciliation))
                    .collect();
            }
            Call::Decline { .. }
            | Call::Revive
            | Call::Suppress
            | Call::Pending { .. }
            | Call::Teardown => {}
            unheard @ (Call::Operate { .. }
            | Call::Demand { .. }
            | Call::Update { .. }
            | Call::Message { .. }
            | Call::ShutdownExecutor { .. }
            | Call::AcceptInverse { .. }
            | Call::DeclineInverse { .. }) => panic!("batch never says {unheard:?}"),
        }
        Vec::new()
    }
}

/// The fault that is injected into one turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InjectedCrash {
    NoCrash,
    LostWrite,
    LostEffects,
    HalfTheEffects,
    TornLog,
}

struct QueueProcess<'a> {
    core: QueueCore,
    store: QueueStore,
    world: &'a mut SimulatedAgentAndMaster,
    random: &'a mut Random,
    now: Timestamp,
    log: &'a Path,
    may_crash: bool,
}

impl QueueProcess<'_> {
    fn turn(&mut self, inputs: Vec<QueueInput>) -> Result<Vec<QueueInput>, ()> {
        let mut effects = QueueEffects::none();
        for input in inputs {
            self.now = self.now + std::time::Duration::from_millis(10);
            effects.append(self.core.step(self.now, input));
        }
        let fate = match self.random.below(40) {
            0 if self.may_crash => InjectedCrash::LostWrite,
            1 if self.may_crash => InjectedCrash::LostEffects,
            2 if self.may_crash => InjectedCrash::HalfTheEffects,
            3 if self.may_crash => InjectedCrash::TornLog,
            _ => InjectedCrash::NoCrash,
        };
        if fate == InjectedCrash::LostWrite {
            return Err(());
        }
        let before = std::fs::metadata(self.log).map_or(0, |m| m.len());
        self.store.commit(effects.persist).unwrap();
        if fate == InjectedCrash::TornLog {
            // Power was lost during the write, so any part of the text may be in the file.
            let after = std::fs::metadata(self.log).map_or(0, |m| m.len());
            if after > before {
                let keep = before + self.random.below(after - before + 1);
                let file = std::fs::OpenOptions::new().write(true).open(self.log);
                file.unwrap().set_len(keep).unwrap();
            }
            return Err(());
        }
        if fate == InjectedCrash::LostEffects {
            return Err(());
        }
        let mut next = Vec::new();
        let half = effects.then.len() / 2;
        for (n, effect) in effects.then.into_iter().enumerate() {
            if fate == InjectedCrash::HalfTheEffects && n >= half {
                return Err(());
            }
            match effect {
                QueueEffect::Call(call) | QueueEffect::CallWith(call, _) => {
                    next.extend(self.world.on_call(call).into_iter().map(QueueInput::Update));
                }
                QueueEffect::Transfer(transfer) => next.push(QueueInput::Transferred {
                    task: transfer.task,
                    outcome: Ok(()),
                }),
                QueueEffect::Reply(..)
                | QueueEffect::Ended(_)
                | QueueEffect::Dropped(..)
                | QueueEffect::RunEnded(_)
                | QueueEffect::Discard(_) => {}
            }
        }
        Ok(next)
    }

    /// Runs until all jobs have ended, or until the crash.
    fn run(&mut self, submit: bool) -> Result<(), ()> {
        let mut inputs = vec![QueueInput::Subscribed(framework())];
        if submit {
            let template = JobSpec {
                log: Some(self.log.to_string_lossy().into_owned()),
                output: Some("/nowhere/o".to_owned()),
                max_retries: Some(3),
                ..spec()
            };
            let request = cluster(template, 25);
            inputs.push(QueueInput::Submit { ticket: 0, request });
        }
        let mut quiet = 0;
        loop {
            inputs = self.turn(inputs)?;
            if self.core.is_empty() && inputs.is_empty() {
                quiet += 1;
                if quiet > 3 {
                    return Ok(());
                }
            }
            // Tasks end, some with failures, and occasionally the agent loses one.
            let live: Vec<TaskId> = self.world.live.iter().cloned().collect();
            for task in live {
                match self.random.below(12) {
                    0..4 => {
                        self.world.live.remove(&task);
                        self.world.send_update(exited(&task, 0));
                    }
                    4 => {
                        self.world.live.remove(&task);
                        self.world.send_update(exited(&task, 1));
                    }
                    5 => {
                        self.world.live.remove(&task);
                        self.world.unacknowledged.retain(|u| u.task != task);
                        inputs.push(QueueInput::Update(lost(&task, Reason::AgentRemoved)));
                    }
                    _ => {}
                }
            }
            // The first unacknowledged update of each task is retried.
            let mut seen = BTreeSet::new();
            for update in &self.world.unacknowledged {
                if seen.insert(update.task.clone()) && self.random.below(2) == 0 {
                    inputs.push(QueueInput::Update(update.clone()));
                }
            }
            self.world.offers += 1;
            let offer = offer(self.world.offers, "A1", "cpus:5; mem:2048");
            inputs.push(QueueInput::Offers(vec![offer]));
        }
    }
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
    let mut world = SimulatedAgentAndMaster::default();
    let mut random = Random::new(seed);
    let mut now = Timestamp::from_secs(1_000_000_000);
    let mut lives = 0;
    loop {
        let (store, durable) = QueueStore::open(&directory.path().join("data"), 1000).unwrap();
        let submit = durable.next_cluster < 2;
        let mut life = QueueProcess {
            core: QueueCore::recover(settings(), durable, now),
            store,
            world: &mut world,
            random: &mut random,
            now,
            log: &log,
            may_crash: lives < 30,
        };
        let done = life.run(submit);
        now = life.now;
        lives += 1;
        if done.is_ok() {
            let reader = life.store.reader();
            let (past, more) = reader.history(&Default::default(), 1000).unwrap();
            assert!(!more);
            let jobs: BTreeSet<_> = past.iter().map(|past| past.key).collect();
            assert_eq!((past.len(), jobs.len()), (25, 25), "seed {seed}");
            break;
        }
    }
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
    let twice = world.started.values().find(|n| **n > 1);
    assert_eq!(twice, None, "seed {seed}: a task id was launched twice");
    lives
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
