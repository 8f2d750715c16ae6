//! One master's replica of the registry, as a state machine: the Raft member, and the registry that
//! results from the log.
//!
//! It determines the lifetime of the master's core. [`ReplicaEffect::Lead`] hands over the registry
//! and the group's time. From then on the core's records arrive as [`ReplicaInput::Propose`] and
//! take effect after [`ReplicaEffect::Committed`]. [`ReplicaEffect::Follow`] ends the core. The
//! replica uses no socket, clock or thread.
//!
//! An *epoch* numbers this process' periods as the leader; unlike a Raft term, it is local to one
//! master. The *group's time* is the Raft group's clock, on which the deadlines in the log are
//! measured.

pub mod entry;
pub mod leadership;

use allotment_proto::allot;
use allotment_raft as raft;
use allotment_raft::store::RecoveredRaftState;
use allotment_raft::{ChangeError, MemberError, MembershipChange, RaftMember};
use allotment_types::Timestamp;
use bytes::Bytes;

use super::core::registry::{MasterRegistry, RegistryRecord};

/// An input of the replica.
#[derive(Debug, Clone, PartialEq)]
pub enum ReplicaInput {
    /// An input for the Raft member.
    Raft(raft::RaftMemberInput),
    /// The core proposes records to persist.
    Propose {
        /// From [`ReplicaEffect::Lead`]. Proposals of an earlier leadership are dropped.
        epoch: u64,
        /// Increases within the leadership.
        sequence: u64,
        /// The records of one or more turns, committed atomically.
        records: Vec<RegistryRecord>,
    },
}

/// An action for the edge to perform, in order.
#[derive(Debug, Clone, PartialEq)]
pub enum ReplicaEffect {
    /// Send a message to another master. It may be lost.
    Send(Box<allot::RaftMessage>),
    /// Persist the write, then report [`raft::RaftMemberInput::Persisted`].
    Write(raft::RaftWrite),
    /// Encode this registry with [`entry::encode_registry`], then report
    /// [`raft::RaftMemberInput::SnapshotMade`].
    Encode(Box<MasterRegistry>, Timestamp),
    /// This master is the leader: create a core.
    Lead {
        /// Identifies this leadership.
        epoch: u64,
        /// The Raft term, which fences messages from earlier leaders.
        term: u64,
        /// The core's initial state.
        registry: Box<MasterRegistry>,
        /// The group's current time.
        time: Timestamp,
    },
    /// This master is not the leader: drop the core and its pending effects.
    Follow,
    /// All proposals up to this one are committed and durable.
    Committed {
        /// The leadership that made the proposals.
        epoch: u64,
        /// The last committed proposal.
        sequence: u64,
    },
    /// The time until which the core may act, on the clock of the inputs.
    Lease(Timestamp),
    /// The leader or the membership changed.
    Changed,
    /// An invalid message was rejected. Log the reason.
    MessageRejected(String),
    /// The master must stop.
    Failed(MemberError),
}

/// A Raft member and its registry.
#[derive(Debug)]
pub struct RegistryReplica {
    member: RaftMember,
    registry: MasterRegistry,
    /// Counts leaderships. Identifies the current one while `leading`.
    epoch: u64,
    leading: bool,
    failed: bool,
}

impl RegistryReplica {
    /// Creates a replica at `now` from the state that its store recovered.
    ///
    /// # Errors
    /// [`MemberError`] if the store is inconsistent.
    pub fn new(
        config: raft::RaftMemberConfig,
        now: Timestamp,
        recovered: RecoveredRaftState,
    ) -> Result<(Self, Vec<ReplicaEffect>), MemberError> {
        let (member, effects) = RaftMember::new(config, now, recovered)?;
        let mut replica = Self {
            member,
            registry: MasterRegistry::default(),
            epoch: 0,
            leading: false,
            failed: false,
        };
        let mut out = Vec::new();
        replica.on_raft_effects(now, effects, &mut out);
        Ok((replica, out))
    }

    /// When [`raft::RaftMemberInput::Tick`] is due.
    pub fn next_deadline(&self) -> Timestamp {
        self.member.next_deadline()
    }

    /// Whether this master is the leader and has a core.
    pub fn is_leading(&self) -> bool {
        self.leading
    }

    /// The Raft member, for inspection.
    pub fn member(&self) -> &RaftMember {
        &self.member
    }

    /// The registry as of the last entry applied.
    pub fn registry(&self) -> &MasterRegistry {
        &self.registry
    }

    /// Processes one input. `now` starts at the machine's time and is monotonic from then on.
    pub fn step(&mut self, now: Timestamp, input: ReplicaInput) -> Vec<ReplicaEffect> {
        let mut out = Vec::new();
        if self.failed {
            return out;
        }
        let input = match input {
            ReplicaInput::Raft(input) => input,
            ReplicaInput::Propose {
                epoch,
                sequence,
                records,
            } => {
                if !self.leading || epoch != self.epoch {
                    return out;
                }
                let time = self.member.group_time(now);
                raft::RaftMemberInput::Propose(entry::encode(epoch, sequence, time, records))
            }
        };
        let effects = self.member.step(now, input);
        self.on_raft_effects(now, effects, &mut out);
        out
    }

    /// Proposes a membership change. [`ReplicaEffect::Changed`] reports when it has taken effect.
    ///
    /// # Errors
    /// [`ChangeError`] if the change is not possible now.
    pub fn change(
        &mut self,
        now: Timestamp,
        change: &MembershipChange,
    ) -> Result<Vec<ReplicaEffect>, ChangeError> {
        let effects = self.member.change(now, change)?;
        let mut out = Vec::new();
        self.on_raft_effects(now, effects, &mut out);
        Ok(out)
    }

    /// As [`RaftMember::rewrite_store`].
    pub fn rewrite_store(&mut self, now: Timestamp) -> Vec<ReplicaEffect> {
        let (effects, mut out) = (self.member.rewrite_store(now), Vec::new());
        self.on_raft_effects(now, effects, &mut out);
        out
    }

    /// The registry and the time for a backup; see [`RaftMember::backup_frame`].
    pub fn for_backup(&self, now: Timestamp) -> (MasterRegistry, Timestamp) {
        (self.registry.clone(), self.member.group_time(now))
    }

    fn on_raft_effects(
        &mut self,
        now: Timestamp,
        effects: Vec<raft::RaftEffect>,
        out: &mut Vec<ReplicaEffect>,
    ) {
        for effect in effects {
            match effect {
                raft::RaftEffect::Send(message) => out.push(ReplicaEffect::Send(message)),
                raft::RaftEffect::Write(write) => out.push(ReplicaEffect::Write(write)),
                raft::RaftEffect::Apply { index, data } => self.apply(now, index, data, out),
                raft::RaftEffect::Restore { index, data } => self.restore(now, index, data, out),
                raft::RaftEffect::MakeSnapshot => {
                    let time = self.member.group_time(now);
                    out.push(ReplicaEffect::Encode(Box::new(self.registry.clone()), time));
                }
                raft::RaftEffect::Lead { term } => self.lead(now, term, out),
                raft::RaftEffect::Follow { .. } => {
                    self.end_leadership(out);
                    out.push(ReplicaEffect::Changed);
                }
                raft::RaftEffect::Lease(until) => out.push(ReplicaEffect::Lease(until)),
                // The core can no longer learn the outcome of its proposals.
                raft::RaftEffect::Dropped => self.end_leadership(out),
                raft::RaftEffect::MembersChanged => out.push(ReplicaEffect::Changed),
                raft::RaftEffect::MessageRejected(reason) => {
                    out.push(ReplicaEffect::MessageRejected(reason))
                }
                raft::RaftEffect::Failed(error) => self.fail(error, out),
            }
        }
    }

    fn lead(&mut self, now: Timestamp, term: u64, out: &mut Vec<ReplicaEffect>) {
        self.epoch += 1;
        self.leading = true;
        out.push(ReplicaEffect::Changed);
        out.push(ReplicaEffect::Lead {
            epoch: self.epoch,
            term,
            registry: Box::new(self.registry.clone()),
            time: self.member.group_time(now),
        });
    }

    fn end_leadership(&mut self, out: &mut Vec<ReplicaEffect>) {
        if std::mem::take(&mut self.leading) {
            out.push(ReplicaEffect::Follow);
        }
    }

    fn apply(&mut self, now: Timestamp, index: u64, data: Bytes, out: &mut Vec<ReplicaEffect>) {
        let (epoch, sequence, time, records) = match entry::decode(data) {
            Ok(entry) => entry,
            Err(error) => {
                let reason = error.to_string();
                return self.fail(MemberError::Entry { index, reason }, out);
            }
        };
        self.member.on_logged_time(now, time);
        for record in records {
            self.registry.apply(record);
        }
        // While this master is the leader, no other master's entries are applied, and its own
        // earlier leaderships have other epochs.
        if self.leading && epoch == self.epoch {
            out.push(ReplicaEffect::Committed { epoch, sequence });
        }
    }

    fn restore(&mut self, now: Timestamp, index: u64, data: Bytes, out: &mut Vec<ReplicaEffect>) {
        match entry::decode_registry(data) {
            Ok((registry, time)) => {
                self.registry = registry;
                self.member.on_logged_time(now, time);
            }
            Err(error) => {
                let reason = error.to_string();
                self.fail(MemberError::Entry { index, reason }, out);
            }
        }
    }

    fn fail(&mut self, error: MemberError, out: &mut Vec<ReplicaEffect>) {
        self.end_leadership(out);
        self.failed = true;
        out.push(ReplicaEffect::Failed(error));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::core::registry::{StoreChange, StoreRecord};
    use allotment_raft::store::{InitialRaftState, MemoryDirectory, RaftStore};
    use std::time::Duration;

    /// A single master whose writes complete when the test chooses.
    struct SingleMaster {
        replica: RegistryReplica,
        store: RaftStore,
        writes: Vec<raft::RaftWrite>,
    }

    impl SingleMaster {
        fn start(directory: &MemoryDirectory) -> (Self, Vec<ReplicaEffect>) {
            let (store, recovered) = RaftStore::open(Box::new(directory.clone()))
                .unwrap()
                .unwrap();
            let config = raft::RaftMemberConfig {
                id: 1,
                tick: Duration::from_millis(50),
                election_ticks: 12,
                seed: 1,
                compact_bytes: 1 << 20,
                keep_bytes: 1 << 20,
            };
            let (replica, effects) =
                RegistryReplica::new(config, Timestamp::from_secs(1), recovered).unwrap();
            let mut alone = Self {
                replica,
                store,
                writes: Vec::new(),
            };
            let effects = alone.queue_writes(effects);
            (alone, effects)
        }

        /// Queues the writes and returns the other effects.
        fn queue_writes(&mut self, effects: Vec<ReplicaEffect>) -> Vec<ReplicaEffect> {
            let mut rest = Vec::new();
            for effect in effects {
                match effect {
                    ReplicaEffect::Write(write) => self.writes.push(write),
                    effect => rest.push(effect),
                }
            }
            rest
        }

        fn complete_writes(&mut self) -> Vec<ReplicaEffect> {
            let mut all = Vec::new();
            while !self.writes.is_empty() {
                let writes = std::mem::take(&mut self.writes);
                self.store.write(&writes).unwrap();
                let number = writes.last().unwrap().number;
                let input = ReplicaInput::Raft(raft::RaftMemberInput::Persisted(number));
                let effects = self.replica.step(Timestamp::from_secs(2), input);
                all.extend(self.queue_writes(effects));
            }
            all
        }

        fn propose(&mut self, epoch: u64, sequence: u64, key: &str) -> Vec<ReplicaEffect> {
            let change = StoreChange {
                key: key.to_owned(),
                value: Some("v".into()),
                lease_ms: None,
            };
            let record = RegistryRecord::Store(StoreRecord {
                namespace: "n".to_owned(),
                version: sequence,
                changes: vec![change],
            });
            let input = ReplicaInput::Propose {
                epoch,
                sequence,
                records: vec![record],
            };
            let effects = self.replica.step(Timestamp::from_secs(2), input);
            self.queue_writes(effects)
        }
    }

    #[test]
    fn a_proposal_is_committed_once_it_is_on_the_disk_and_not_before() {
        let directory = MemoryDirectory::default();
        let first = InitialRaftState::single_member(1, "a:1", Bytes::new());
        RaftStore::create(Box::new(directory.clone()), Some(first)).unwrap();
        let (mut alone, effects) = SingleMaster::start(&directory);
        let leads = |effects: &[ReplicaEffect]| {
            effects
                .iter()
                .any(|e| matches!(e, ReplicaEffect::Lead { .. }))
        };
        assert!(
            !leads(&effects),
            "before its vote for itself is on the disk"
        );
        assert!(leads(&alone.complete_writes()));
        assert!(alone.propose(1, 1, "k").is_empty());
        let committed = ReplicaEffect::Committed {
            epoch: 1,
            sequence: 1,
        };
        assert_eq!(alone.complete_writes(), [committed]);
        assert!(alone.propose(0, 2, "of an earlier leadership").is_empty());
        assert!(alone.writes.is_empty());

        // The next leadership receives the committed records, but not those that never reached the
        // disk.
        alone.propose(1, 2, "lost");
        directory.crash(0, false);
        let (mut alone, _) = SingleMaster::start(&directory);
        let effects = alone.complete_writes();
        let handed = effects.into_iter().find_map(|effect| match effect {
            ReplicaEffect::Lead { registry, .. } => Some(registry),
            _ => None,
        });
        let keys: Vec<_> = handed.unwrap().store["n"].keys().cloned().collect();
        assert_eq!(keys, ["k".into()]);
    }
}
