//! Requests, commits and crashes, with a framework that stores what it is sent.

use allotment_framework_sdk::runtime::{
    Action, Entries, Explanation, Framework, Input, InputOf, KeyValue, Query, Start, StepOf,
};
use allotment_framework_sdk::store::VALUE_LEN_MAX;
use allotment_framework_sdk::{Config, FrameworkId, Timestamp};
use allotment_test_cluster::{Actions, Fold, FrameworkCrashPoint, FrameworkHandle, TestCluster};

use crate::secs;

/// Responds with the number of records that it has seen.
struct RecordCounter(usize);

impl Framework for RecordCounter {
    type Settings = ();
    type Stored = Entries;
    type Request = KeyValue;
    type Response = usize;
    type Notice = KeyValue;
    type Record = KeyValue;
    type Effect = Action<usize>;

    fn load((): (), _: Start, stored: Entries) -> anyhow::Result<Self> {
        Ok(Self(stored.len()))
    }

    fn id(&self) -> Option<&FrameworkId> {
        None
    }

    fn step(&mut self, _: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        let (record, id) = match input {
            Input::Request(id, record) => (record, Some(id)),
            Input::Notice(record) => (record, None),
            _ => return StepOf::<Self>::none(),
        };
        self.0 += 1;
        StepOf::<Self> {
            persist: vec![record],
            then: Vec::from_iter(id.map(|id| Action::Respond(id, self.0))),
        }
    }

    fn explain(&mut self, _: Timestamp, _: &Query) -> Vec<Explanation> {
        Vec::new()
    }
}

fn config() -> Config {
    Config::new("127.0.0.1:5050", "notes")
}

fn start() -> (TestCluster, FrameworkHandle<Actions<RecordCounter>>) {
    let mut cluster = TestCluster::new(1);
    let notes = cluster.add_framework::<RecordCounter>(config(), ());
    (cluster, notes)
}

fn put(key: &str, len: usize) -> KeyValue {
    (key.to_owned(), Some(vec![0; len]))
}

#[test]
fn a_crash_keeps_exactly_what_was_committed() {
    for (point, n_kept) in [
        (FrameworkCrashPoint::DuringCommit, 0),
        (FrameworkCrashPoint::AfterCommit, 1),
    ] {
        let (mut cluster, notes) = start();
        cluster.crash(notes, point, secs(1));
        let failure = cluster.request(notes, put("a", 1)).unwrap_err();
        assert_eq!(failure.status, 503);
        assert_eq!(cluster.request(notes, put("b", 1)), Ok(n_kept + 1));
    }
}

#[test]
fn an_oversized_value_fails_its_request_and_is_forgotten() {
    let (mut cluster, notes) = start();
    let before = cluster.send(notes, put("before", 1));
    let result = cluster.request(notes, put("big", VALUE_LEN_MAX + 1));
    assert_eq!(result.unwrap_err().status, 413);
    assert_eq!(cluster.take_response(notes, before), Some(Ok(1)));
    assert_eq!(cluster.request(notes, put("after", 1)), Ok(2));
}

#[test]
fn the_masters_store_commits_only_with_a_master() {
    let (mut cluster, notes) = start();
    cluster.fail_over_master(secs(5));
    let id = cluster.send(notes, put("a", 1));
    cluster.run_for(secs(4));
    assert!(!cluster.is_answered(notes, id) && cluster.stored(notes).is_empty());
    cluster.run_until(secs(2), |it| it.is_answered(notes, id));
}

#[test]
fn a_fold_is_loaded_again_after_a_crash() {
    let mut cluster = TestCluster::new(1);
    let log = Fold::new(Entries::new(), |log, (key, value): KeyValue| {
        log.push((key, value.unwrap_or_default()));
    });
    let notes = cluster.add_framework_with(config(), Actions::<RecordCounter>::new(()), log);
    cluster.notify(notes, put("a", 2 * VALUE_LEN_MAX));
    cluster.run_for(secs(1));
    cluster.restart(notes);
    assert_eq!(cluster.request(notes, put("a", 1)), Ok(2));
    assert_eq!(cluster.n_starts(notes), 2);
}
