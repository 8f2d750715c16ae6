//! One group commit to the registry's log: `cargo bench -p allotment-raft --bench log`.
//!
//! A single member proposes 64 records of 256 bytes, writes them as one block and learns that they
//! are committed. It runs in memory, and on the disk below the current directory, where the sync
//! takes nearly all of the time. `master/benches/registry.rs` compares with redb and measures three
//! masters.

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::time::Duration;

use allotment_raft::store::{
    DiskDirectory, InitialRaftState, MemoryDirectory, RaftStore, StoreDirectory,
};
use allotment_raft::{RaftEffect, RaftMember, RaftMemberConfig, RaftMemberInput};
use allotment_types::Timestamp;
use bytes::Bytes;
use criterion::{Criterion, criterion_group, criterion_main};

const RECORDS: usize = 64;
const RECORD_LEN: usize = 256;

struct BenchLog {
    member: RaftMember,
    store: RaftStore,
}

impl BenchLog {
    fn new(directory: Box<dyn StoreDirectory>) -> Self {
        let first = InitialRaftState::single_member(1, "bench:1", Bytes::new());
        let (store, recovered) = RaftStore::create(directory, Some(first)).unwrap();
        let config = RaftMemberConfig {
            id: 1,
            tick: Duration::from_millis(50),
            election_ticks: 12,
            seed: 1,
            compact_bytes: 16 * 1024 * 1024,
            keep_bytes: 4 * 1024 * 1024,
        };
        let (member, effects) = RaftMember::new(config, Timestamp::ZERO, recovered).unwrap();
        let mut log = Self { member, store };
        log.perform(effects);
        log
    }

    fn step(&mut self, input: RaftMemberInput) -> Vec<RaftEffect> {
        self.member.step(Timestamp::ZERO, input)
    }

    /// Performs the member's effects, and returns the number of records that were committed.
    fn perform(&mut self, mut effects: Vec<RaftEffect>) -> usize {
        let mut committed = 0;
        while !effects.is_empty() {
            let mut writes = Vec::new();
            let mut next = Vec::new();
            for effect in effects {
                match effect {
                    RaftEffect::Write(write) => writes.push(write),
                    RaftEffect::MakeSnapshot => {
                        next.extend(self.step(RaftMemberInput::SnapshotMade(Bytes::new())))
                    }
                    RaftEffect::Apply { .. } => committed += 1,
                    _ => {}
                }
            }
            if let Some(last) = writes.last() {
                self.store.write(&writes).unwrap();
                next.extend(self.step(RaftMemberInput::Persisted(last.number)));
            }
            effects = next;
        }
        committed
    }

    fn commit(&mut self, record: &Bytes) {
        let mut effects = Vec::new();
        for _ in 0..RECORDS {
            effects.extend(self.step(RaftMemberInput::Propose(record.clone())));
        }
        assert_eq!(self.perform(effects), RECORDS);
    }
}

fn commits(criterion: &mut Criterion) {
    let record = Bytes::from(vec![7; RECORD_LEN]);
    let mut group = criterion.benchmark_group("commit 64 records");
    let mut log = BenchLog::new(Box::new(MemoryDirectory::default()));
    group.bench_function("in memory", |bench| bench.iter(|| log.commit(&record)));
    let directory = tempfile::Builder::new().prefix("bench-").tempdir_in(".");
    let directory = directory.unwrap();
    let mut log = BenchLog::new(Box::new(DiskDirectory::open(directory.path()).unwrap()));
    group.bench_function("on disk", |bench| bench.iter(|| log.commit(&record)));
    group.finish();
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1));
    targets = commits
}
criterion_main!(benches);
