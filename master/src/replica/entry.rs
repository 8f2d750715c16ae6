//! The encoding of log entries and snapshots: records, with their time and origin.

use allotment_types::Timestamp;
use bytes::Bytes;
use prost::Message;

use crate::core::registry::{FORMAT, Record, Registry};

/// One proposal of a leader.
#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    /// The leadership of the proposing master, by that master's own count.
    #[prost(uint64, required, tag = "1")]
    pub epoch: u64,
    /// The number of the proposal within that leadership.
    #[prost(uint64, required, tag = "2")]
    pub sequence: u64,
    /// The group's time, in nanoseconds since the Unix epoch.
    #[prost(uint64, required, tag = "3")]
    pub time: u64,
    /// The changes to the registry.
    #[prost(message, repeated, tag = "4")]
    pub records: Vec<Boxed>,
}

/// A record wrapped in its own message.
#[derive(Clone, PartialEq, Message)]
pub struct Boxed {
    /// `None` if a later version wrote a record that this one does not know.
    #[prost(oneof = "Record", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10")]
    pub record: Option<Record>,
}

/// The whole registry.
#[derive(Clone, PartialEq, Message)]
pub struct Snapshot {
    /// The [`FORMAT`] of the master that wrote it.
    #[prost(uint64, required, tag = "1")]
    pub format: u64,
    /// The group's time, in nanoseconds since the Unix epoch.
    #[prost(uint64, required, tag = "2")]
    pub time: u64,
    /// The records that rebuild the registry.
    #[prost(message, repeated, tag = "3")]
    pub records: Vec<Boxed>,
}

/// The reason why an entry or a snapshot cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// The bytes are not valid output of a master.
    #[error("it is unreadable: {0}")]
    Unreadable(#[from] prost::DecodeError),
    /// A later version wrote it.
    #[error(
        "it has format {found}, but this master supports only formats up to {FORMAT}; run the \
         newer version"
    )]
    Newer {
        /// Its format.
        found: u64,
    },
    /// A later version wrote it.
    #[error("it contains a record that this version does not support; run the newer version")]
    UnknownRecord,
}

fn boxed(record: Record) -> Boxed {
    Boxed {
        record: Some(record),
    }
}

fn unboxed(records: Vec<Boxed>) -> Result<Vec<Record>, EntryError> {
    let records = records.into_iter().map(|boxed| boxed.record);
    records
        .collect::<Option<_>>()
        .ok_or(EntryError::UnknownRecord)
}

/// Encodes a log entry.
pub fn encode(epoch: u64, sequence: u64, time: Timestamp, records: Vec<Record>) -> Bytes {
    let entry = Entry {
        epoch,
        sequence,
        time: time.as_nanos(),
        records: records.into_iter().map(boxed).collect(),
    };
    entry.encode_to_vec().into()
}

/// Decodes a log entry into its epoch, sequence, time and records.
///
/// # Errors
/// [`EntryError`].
pub fn decode(data: Bytes) -> Result<(u64, u64, Timestamp, Vec<Record>), EntryError> {
    let entry = Entry::decode(data)?;
    let time = Timestamp::from_nanos(entry.time);
    Ok((entry.epoch, entry.sequence, time, unboxed(entry.records)?))
}

/// Encodes a snapshot. This is slow for a large registry, so do not call it on the loop.
pub fn encode_registry(registry: Registry, time: Timestamp) -> Bytes {
    let snapshot = Snapshot {
        format: FORMAT,
        time: time.as_nanos(),
        records: registry.into_records().into_iter().map(boxed).collect(),
    };
    snapshot.encode_to_vec().into()
}

/// Decodes a snapshot into the registry and the time of the snapshot.
///
/// # Errors
/// [`EntryError`].
pub fn decode_registry(data: Bytes) -> Result<(Registry, Timestamp), EntryError> {
    let mut registry = Registry::default();
    if data.is_empty() {
        return Ok((registry, Timestamp::ZERO));
    }
    let snapshot = Snapshot::decode(data)?;
    if snapshot.format > FORMAT {
        let found = snapshot.format;
        return Err(EntryError::Newer { found });
    }
    for record in unboxed(snapshot.records)? {
        registry.apply(record);
    }
    Ok((registry, Timestamp::from_nanos(snapshot.time)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::registry::{
        AgentRecord, FrameworkRecord, MaintenanceRecord, QuotaRecord, StoreChange, StoreRecord,
        StoredEntry, WeightRecord,
    };
    use allotment_proto::mesos;

    fn records() -> Vec<Record> {
        let change = |key: &str, value: Option<&'static [u8]>| StoreChange {
            key: key.to_owned(),
            value: value.map(Bytes::from_static),
            lease_ms: value.map(|_| 5000),
        };
        let commit = |version, changes| {
            Record::Store(StoreRecord {
                namespace: "services".to_owned(),
                version,
                changes,
            })
        };
        vec![
            Record::Agent(AgentRecord {
                info: mesos::AgentInfo {
                    id: Some(mesos::AgentId {
                        value: "a-S0".to_owned(),
                    }),
                    ..Default::default()
                },
                url: "http://a:1".to_owned(),
                version: "1".to_owned(),
                unreachable_since: Some(3),
                ..Default::default()
            }),
            Record::AgentRemoved("a-S1".to_owned()),
            Record::Framework(FrameworkRecord {
                info: mesos::FrameworkInfo {
                    id: Some(mesos::FrameworkId {
                        value: "f-0".to_owned(),
                    }),
                    ..Default::default()
                },
                disconnected_since: Some(4),
                removed_at: None,
            }),
            Record::FrameworkForgotten("f-1".to_owned()),
            commit(7, vec![change("a", Some(b"1")), change("b", Some(b"2"))]),
            commit(9, vec![change("b", None)]),
            Record::Weight(WeightRecord {
                role: "web".to_owned(),
                thousandths: 2500,
            }),
            Record::Preemption(crate::core::registry::PreemptionRecord { after_ms: Some(5) }),
            Record::Machines(crate::core::registry::MachinesRecord {
                windows: vec![mesos::maintenance::Window::default()],
                down: vec![mesos::MachineId::default()],
            }),
            Record::Quota(QuotaRecord {
                role: "web".to_owned(),
                guarantees: [("cpus".to_owned(), 4000)].into(),
                limits: [("mem".to_owned(), 64_000)].into(),
            }),
            Record::Maintenance(MaintenanceRecord {
                agent: "a-S0".to_owned(),
                draining: true,
                grace: Some(5),
                ..Default::default()
            }),
        ]
    }

    /// A new kind of record breaks this match. Add an example to `records` and its tag to
    /// [`Boxed`].
    fn tag(record: &Record) -> u32 {
        match record {
            Record::Agent(_) => 1,
            Record::AgentRemoved(_) => 2,
            Record::Framework(_) => 3,
            Record::FrameworkForgotten(_) => 4,
            Record::Store(_) => 5,
            Record::Weight(_) => 6,
            Record::Quota(_) => 7,
            Record::Maintenance(_) => 8,
            Record::Preemption(_) => 9,
            Record::Machines(_) => 10,
        }
    }

    #[test]
    fn every_record_survives_the_log() {
        let tags: std::collections::BTreeSet<u32> = records().iter().map(tag).collect();
        assert!(tags.into_iter().eq(1..=10));
        let time = Timestamp::from_secs(5);
        let (epoch, sequence, at, read) = decode(encode(1, 2, time, records())).unwrap();
        assert_eq!((epoch, sequence, at), (1, 2, time));
        assert_eq!(read, records());
    }

    #[test]
    fn a_registry_survives_its_snapshot_with_the_version_of_what_was_deleted() {
        let mut registry = Registry::default();
        for record in records() {
            registry.apply(record);
        }
        let time = Timestamp::from_secs(5);
        let (read, at) = decode_registry(encode_registry(registry.clone(), time)).unwrap();
        assert_eq!((read, at), (registry.clone(), time));
        assert_eq!(registry.store_version, 9);
        let kept = StoredEntry {
            version: 7,
            value: Bytes::from_static(b"1"),
            lease_ms: Some(5000),
        };
        assert_eq!(registry.store["services"]["a"], kept);
    }

    #[test]
    fn what_a_later_version_wrote_is_refused_rather_than_guessed_at() {
        let newer = Snapshot {
            format: FORMAT + 1,
            time: 0,
            records: vec![],
        };
        let error = decode_registry(newer.encode_to_vec().into());
        assert_eq!(error, Err(EntryError::Newer { found: FORMAT + 1 }));
        let entry = Entry {
            epoch: 1,
            sequence: 1,
            time: 0,
            records: vec![Boxed { record: None }],
        };
        let error = decode(entry.encode_to_vec().into());
        assert_eq!(error, Err(EntryError::UnknownRecord));
    }
}
