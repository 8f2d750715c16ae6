//! A Raft group on virtual time, with fault injection.

mod faults;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_proto::allot::RaftMessage;
use allotment_raft::member::RaftRole;
use allotment_raft::store::{InitialRaftState, MemoryDirectory, RaftStore};
use allotment_raft::{
    MemberInfo, MembershipChange, RaftEffect, RaftMember, RaftMemberConfig, RaftMemberInput,
    RaftWrite,
};
use allotment_types::{Random, Timestamp};
use bytes::Bytes;

const TICK: Duration = Duration::from_millis(50);
const ELECTION_TICKS: u32 = 12;

/// The probability of each fault in one time step, per thousand.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RaftFaultRates {
    lose: u64,
    repeat: u64,
    delay_max: u64,
    crash: u64,
    stop: u64,
    partition: u64,
    slow_disk: u64,
    resign: u64,
    /// At the start, all members are restored and all partitions heal.
    heals: bool,
}

impl RaftFaultRates {
    pub(crate) fn none() -> Self {
        Self {
            lose: 0,
            repeat: 0,
            delay_max: 2,
            crash: 0,
            stop: 0,
            partition: 0,
            slow_disk: 0,
            resign: 0,
            heals: true,
        }
    }

    pub(crate) fn severe() -> Self {
        Self {
            lose: 60,
            repeat: 60,
            delay_max: 120,
            crash: 12,
            stop: 12,
            partition: 15,
            slow_disk: 50,
            resign: 5,
            heals: false,
        }
    }

    /// Partitioned members stay partitioned.
    pub(crate) fn partitioned() -> Self {
        Self {
            heals: false,
            ..Self::none()
        }
    }
}

#[derive(Debug)]
struct MemberProcess {
    member: RaftMember,
    store: RaftStore,
    writes: Vec<RaftWrite>,
    written_at: Timestamp,
    applied: BTreeMap<u64, Bytes>,
    lease: Option<Timestamp>,
    leading: bool,
    proposed: BTreeSet<Bytes>,
    failed: bool,
}

#[derive(Debug)]
pub(crate) struct RaftTestGroup {
    now: Timestamp,
    random: Random,
    directories: BTreeMap<u64, MemoryDirectory>,
    running: BTreeMap<u64, MemberProcess>,
    stopped: BTreeSet<u64>,
    /// The time at which each crashed or suspended member returns.
    absent_until: BTreeMap<u64, Timestamp>,
    network: BTreeMap<(Timestamp, u64), RaftMessage>,
    sent: u64,
    cut: BTreeSet<(u64, u64)>,
    /// Snapshot outcomes not yet reported to suspended members: from, to, delivered.
    unreported_snapshots: Vec<(u64, u64, bool)>,
    committed: BTreeMap<u64, Bytes>,
    acknowledged: BTreeSet<Bytes>,
    /// The terms that had a leader.
    led: BTreeSet<u64>,
    proposals: u64,
    trace: Vec<String>,
}

fn address(id: u64) -> String {
    format!("m{id}:5050")
}

impl RaftTestGroup {
    /// A group that grew from member 1 to `n`, all voters.
    pub(crate) fn new(n: u64, seed: u64) -> Self {
        let mut group = Self {
            now: Timestamp::from_secs(1000),
            random: Random::new(seed),
            directories: BTreeMap::new(),
            running: BTreeMap::new(),
            stopped: BTreeSet::new(),
            absent_until: BTreeMap::new(),
            network: BTreeMap::new(),
            sent: 0,
            cut: BTreeSet::new(),
            unreported_snapshots: Vec::new(),
            committed: BTreeMap::new(),
            acknowledged: BTreeSet::new(),
            led: BTreeSet::new(),
            proposals: 0,
            trace: Vec::new(),
        };
        let directory = MemoryDirectory::default();
        let first = InitialRaftState::single_member(1, &address(1), Bytes::new());
        RaftStore::create(Box::new(directory.clone()), Some(first)).unwrap();
        group.directories.insert(1, directory);
        group.restart(1);
        group.run(RaftFaultRates::none(), 1);
        for id in 2..=n {
            group.join(id);
            for _ in 0..100 {
                if group.voters().contains(&id) {
                    break;
                }
                group.run(RaftFaultRates::none(), 1);
            }
            assert!(
                group.voters().contains(&id),
                "member {id} never voted\n{}",
                group.describe()
            );
        }
        group
    }

    fn chance(&mut self, of_thousand: u64) -> bool {
        self.draw(1000) < of_thousand
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.random.below(below)
    }

    fn draw_bytes(&mut self, below: u64) -> usize {
        usize::try_from(self.draw(below)).unwrap()
    }

    fn note(&mut self, text: String) {
        let at = self.now.as_millis();
        self.trace.push(format!("{at} {text}"));
    }

    pub(crate) fn trace(self) -> Vec<String> {
        self.trace
    }

    pub(crate) fn join(&mut self, id: u64) {
        let directory = MemoryDirectory::default();
        RaftStore::create(Box::new(directory.clone()), None).unwrap();
        self.directories.insert(id, directory);
        self.restart(id);
        let info = MemberInfo {
            address: address(id),
            keep_learner: false,
        };
        let leader = self.leader().expect("somebody leads");
        let now = self.now;
        let process = self.running.get_mut(&leader).unwrap();
        let effects = process
            .member
            .change(now, &MembershipChange::Add { id, info });
        self.perform(leader, effects.unwrap());
    }

    /// The leader removes a member from the group.
    pub(crate) fn remove(&mut self, id: u64) {
        let leader = self.leader().expect("somebody leads");
        let now = self.now;
        let process = self.running.get_mut(&leader).unwrap();
        let effects = process.member.change(now, &MembershipChange::Remove(id));
        self.perform(leader, effects.unwrap());
    }

    /// Stops a removed member and deletes its disk.
    pub(crate) fn leave(&mut self, id: u64) {
        self.crash(id, 0, false);
        self.directories.remove(&id);
    }

    pub(crate) fn restart(&mut self, id: u64) {
        self.note(format!("{id} starts"));
        let directory = self.directories[&id].clone();
        let (store, recovered) = RaftStore::open(Box::new(directory)).unwrap().unwrap();
        let config = RaftMemberConfig {
            id,
            tick: TICK,
            election_ticks: ELECTION_TICKS,
            seed: self.draw(u64::MAX),
            compact_bytes: 2000,
            keep_bytes: 500,
        };
        let (member, effects) = RaftMember::new(config, self.now, recovered).unwrap();
        let process = MemberProcess {
            member,
            store,
            writes: Vec::new(),
            written_at: self.now,
            applied: BTreeMap::new(),
            lease: None,
            leading: false,
            proposed: BTreeSet::new(),
            failed: false,
        };
        self.running.insert(id, process);
        self.perform(id, effects);
    }

    /// Kills a member. `keep` bytes of its unfinished write reach the disk anyway.
    pub(crate) fn crash(&mut self, id: u64, keep: usize, torn: bool) {
        self.note(format!("{id} crashes"));
        let directory = self.directories[&id].clone();
        if let Some(mut process) = self.running.remove(&id)
            && !process.writes.is_empty()
        {
            directory.break_sync();
            let _ = process.store.write(&process.writes);
        }
        directory.crash(keep, torn);
        self.stopped.remove(&id);
    }

    /// SIGSTOP.
    pub(crate) fn stop(&mut self, id: u64) {
        self.note(format!("{id} stops"));
        self.stopped.insert(id);
    }

    pub(crate) fn wake(&mut self, id: u64) {
        self.note(format!("{id} wakes"));
        self.stopped.remove(&id);
        for (from, to, delivered) in std::mem::take(&mut self.unreported_snapshots) {
            self.report_snapshot(from, to, delivered);
        }
    }

    /// Restarts the member with an empty log under its old id.
    pub(crate) fn lose_disk(&mut self, id: u64) {
        self.crash(id, 0, false);
        let directory = MemoryDirectory::default();
        RaftStore::create(Box::new(directory.clone()), None).unwrap();
        self.directories.insert(id, directory);
        self.restart(id);
    }

    /// Makes the leader transfer its leadership, and holds back the messages that it sends.
    pub(crate) fn resign(&mut self) -> Vec<RaftMessage> {
        let leader = self.leader().unwrap();
        let others = std::mem::take(&mut self.network);
        self.input(leader, RaftMemberInput::Resign);
        std::mem::replace(&mut self.network, others)
            .into_values()
            .collect()
    }

    /// Advances time for one member, and loses the messages that it sends meanwhile.
    pub(crate) fn tick_unheard(&mut self, id: u64, ticks: u32) {
        let earlier = std::mem::take(&mut self.network);
        for _ in 0..ticks {
            self.now = self.now + TICK;
            self.input(id, RaftMemberInput::Tick);
        }
        self.network = earlier;
    }

    /// Partitions this member from all others, in both directions.
    pub(crate) fn cut_off(&mut self, id: u64) {
        for other in self
            .directories
            .keys()
            .copied()
            .filter(|other| *other != id)
        {
            self.cut.extend([(id, other), (other, id)]);
        }
    }

    /// Delivers messages that were held back.
    pub(crate) fn deliver_held(&mut self, messages: Vec<RaftMessage>) {
        for message in messages {
            self.input(message.to, RaftMemberInput::Message(Box::new(message)));
        }
    }

    pub(crate) fn needs_ticks(&self, id: u64) -> bool {
        self.running[&id].member.needs_ticks()
    }

    pub(crate) fn has_failed(&self, id: u64) -> bool {
        self.running[&id].failed
    }

    pub(crate) fn has_lease(&self, id: u64) -> bool {
        let process = &self.running[&id];
        process.leading && process.lease.is_some_and(|until| self.now < until)
    }

    /// The leader that holds a lease.
    pub(crate) fn leader(&self) -> Option<u64> {
        let mut all = self.running.keys().copied();
        all.find(|id| self.has_lease(*id) && !self.stopped.contains(id))
    }

    pub(crate) fn voters(&self) -> Vec<u64> {
        let Some(leader) = self.leader() else {
            return Vec::new();
        };
        let peers = self.running[&leader].member.status().peers;
        peers.iter().filter(|p| p.voter).map(|p| p.id).collect()
    }

    pub(crate) fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    /// Proposes an entry on a member that considers itself the leader.
    pub(crate) fn propose_anywhere(&mut self) {
        let leading: Vec<u64> = self
            .running
            .iter()
            .filter(|(id, p)| p.leading && !self.stopped.contains(id))
            .map(|(id, _)| *id)
            .collect();
        for id in leading {
            self.proposals += 1;
            let padding = "x".repeat(self.draw_bytes(120));
            let data = Bytes::from(format!("{}-{padding}", self.proposals));
            let process = self.running.get_mut(&id).unwrap();
            process.proposed.insert(data.clone());
            self.input(id, RaftMemberInput::Propose(data));
        }
    }

    fn input(&mut self, id: u64, input: RaftMemberInput) {
        let now = self.now;
        let effects = self.running.get_mut(&id).unwrap().member.step(now, input);
        self.perform(id, effects);
    }

    fn perform(&mut self, id: u64, effects: Vec<RaftEffect>) {
        for effect in effects {
            match effect {
                RaftEffect::Send(message) => {
                    self.sent += 1;
                    self.network.insert((self.now, self.sent), *message);
                }
                RaftEffect::Write(write) => self.running.get_mut(&id).unwrap().writes.push(write),
                RaftEffect::Apply { index, data } => self.apply(id, index, data),
                RaftEffect::Restore { index, data } => self.restore(id, index, &data),
                RaftEffect::MakeSnapshot => {
                    let applied = &self.running[&id].applied;
                    let lines: Vec<String> = applied
                        .iter()
                        .map(|(index, data)| format!("{index} {}", text(data)))
                        .collect();
                    self.input(id, RaftMemberInput::SnapshotMade(lines.join("\n").into()));
                }
                RaftEffect::Lead { term } => {
                    self.note(format!("{id} leads in term {term}"));
                    assert!(self.led.insert(term), "term {term} is led twice");
                    let process = self.running.get_mut(&id).unwrap();
                    process.leading = true;
                    process.lease = None;
                }
                RaftEffect::Follow { .. } => {
                    let process = self.running.get_mut(&id).unwrap();
                    process.leading = false;
                    // The outcome is unknown, so nothing is acknowledged.
                    process.proposed.clear();
                }
                RaftEffect::Lease(until) => {
                    self.running.get_mut(&id).unwrap().lease = Some(until);
                }
                RaftEffect::Failed(_) => {
                    let process = self.running.get_mut(&id).unwrap();
                    process.failed = true;
                    process.leading = false;
                }
                RaftEffect::Dropped | RaftEffect::MembersChanged => {}
                RaftEffect::MessageRejected(reason) => panic!("{reason}"),
            }
        }
    }

    fn apply(&mut self, id: u64, index: u64, data: Bytes) {
        let known = self.committed.entry(index).or_insert_with(|| data.clone());
        assert_eq!(*known, data, "entry {index} differs on member {id}");
        let process = self.running.get_mut(&id).unwrap();
        let last = process.applied.last_key_value().map(|(index, _)| *index);
        assert!(
            last < Some(index),
            "entry {index} is applied after {last:?}"
        );
        process.applied.insert(index, data.clone());
        if process.proposed.remove(&data) {
            self.acknowledged.insert(data);
        }
    }

    fn restore(&mut self, id: u64, _index: u64, data: &Bytes) {
        let applied: BTreeMap<u64, Bytes> = text(data)
            .lines()
            .map(|line| {
                let (index, data) = line.split_once(' ').unwrap();
                (index.parse().unwrap(), Bytes::from(data.to_owned()))
            })
            .collect();
        for (index, data) in &applied {
            assert_eq!(self.committed.get(index), Some(data), "in a snapshot");
        }
        self.running.get_mut(&id).unwrap().applied = applied;
    }

    /// Advances time by `ticks`.
    pub(crate) fn run(&mut self, faults: RaftFaultRates, ticks: u32) {
        if faults.heals {
            self.cut.clear();
            let stopped = std::mem::take(&mut self.absent_until);
            for id in stopped.keys() {
                self.recover_member(*id);
            }
        }
        for step in 0..ticks * 10 {
            self.now = self.now + TICK / 10;
            self.inject_faults(faults);
            if step % 25 == 0 {
                self.propose_anywhere();
            }
            self.deliver(faults);
            self.complete_writes(faults);
            let due: Vec<u64> = self
                .running
                .iter()
                .filter(|(id, p)| {
                    !self.stopped.contains(id)
                        && p.member.needs_ticks()
                        && p.member.next_deadline() <= self.now
                })
                .map(|(id, _)| *id)
                .collect();
            for id in due {
                self.input(id, RaftMemberInput::Tick);
            }
            let leases: Vec<u64> = self
                .running
                .keys()
                .copied()
                .filter(|id| self.has_lease(*id))
                .collect();
            assert!(leases.len() <= 1, "{leases:?} lead at once");
        }
    }

    /// Expects that all members run, one is the leader, and all have applied every entry.
    pub(crate) fn expect_agreement(&mut self) {
        for _ in 0..400 {
            if self.leader().is_some() && self.all_equal() {
                break;
            }
            self.run(RaftFaultRates::none(), 1);
        }
        assert!(self.leader().is_some(), "nobody leads");
        let ids: Vec<u64> = self.running.keys().copied().collect();
        for id in ids {
            let process = &self.running[&id];
            let role = process.member.status().role;
            assert_ne!(role, RaftRole::Candidate, "member {id}");
            let have: BTreeSet<&Bytes> = process.applied.values().collect();
            for data in &self.acknowledged {
                assert!(
                    have.contains(data),
                    "member {id} lost {data:?}\n{}",
                    self.describe()
                );
            }
        }
    }

    /// Describes the group's state for a failure message.
    fn describe(&self) -> String {
        let members = self.running.iter().map(|(id, process)| {
            let standing = process.member.status();
            let (applied, failed) = (process.applied.len(), process.failed);
            format!("{id}: applied {applied}, failed {failed}, {standing:?}")
        });
        members.collect::<Vec<_>>().join("\n")
    }

    fn all_equal(&self) -> bool {
        let mut last = self.running.values().map(|p| p.applied.len());
        let first = last.next();
        self.running.len() == self.directories.len() && last.all(|n| Some(n) == first)
    }
}

fn text(data: &Bytes) -> &str {
    std::str::from_utf8(data).unwrap()
}
