//! The encoding of log entries and snapshots: records, with their time and origin.

use allotment_types::Timestamp;
use bytes::Bytes;
use prost::Message;

use crate::internal::core::registry::{FORMAT, MasterRegistry, RegistryRecord};

/// One proposal of a leader.
#[derive(Clone, PartialEq, Message)]
pub struct RegistryLogEntry {
    /// The proposing master's epoch: its local count of the periods in which it was the leader.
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
    pub records: Vec<RecordEnvelope>,
}

/// A record wrapped in its own message.
#[derive(Clone, PartialEq, Message)]
pub struct RecordEnvelope {
    /// `None` if a later version wrote a record that this one does not know.
    #[prost(oneof = "RegistryRecord", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10")]
    pub record: Option<RegistryRecord>,
}

/// The whole registry.
#[derive(Clone, PartialEq, Message)]
pub struct RegistrySnapshot {
    /// The [`FORMAT`] of the master that wrote it.
    #[prost(uint64, required, tag = "1")]
    pub format: u64,
    /// The group's time, in nanoseconds since the Unix epoch.
    #[prost(uint64, required, tag = "2")]
    pub time: u64,
    /// The records that rebuild the registry.
    #[prost(message, repeated, tag = "3")]
    pub records: Vec<RecordEnvelope>,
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

fn wrap_record(record: RegistryRecord) -> RecordEnvelope {
    RecordEnvelope {
        record: Some(record),
    }
}

fn unwrap_records(records: Vec<RecordEnvelope>) -> Result<Vec<RegistryRecord>, EntryError> {
    let records = records.into_iter().map(|envelope| envelope.record);
    records
        .collect::<Option<_>>()
        .ok_or(EntryError::UnknownRecord)
}

/// Encodes a log entry.
pub fn encode(epoch: u64, sequence: u64, time: Timestamp, records: Vec<RegistryRecord>) -> Bytes {
    let entry = RegistryLogEntry {
        epoch,
        sequence,
        time: time.as_nanos(),
        records: records.into_iter().map(wrap_record).collect(),
    };
    entry.encode_to_vec().into()
}

/// Decodes a log entry into its epoch, sequence, time and records.
///
/// # Errors
/// [`EntryError`].
pub fn decode(data: Bytes) -> Result<(u64, u64, Timestamp, Vec<RegistryRecord>), EntryError> {
    let entry = RegistryLogEntry::decode(data)?;
    let time = Timestamp::from_nanos(entry.time);
    Ok((
        entry.epoch,
        entry.sequence,
        time,
        unwrap_records(entry.records)?,
    ))
}

/// Encodes a snapshot. This is slow for a large registry, so do not call it on the loop.
pub fn encode_registry(registry: MasterRegistry, time: Timestamp) -> Bytes {
    let snapshot = RegistrySnapshot {
        format: FORMAT,
        time: time.as_nanos(),
        records: registry
            .into_records()
            .into_iter()
            .map(wrap_record)
            .collect(),
    };
    snapshot.encode_to_vec().into()
}

/// Decodes a snapshot into the registry and the time of the snapshot.
///
/// # Errors
/// [`EntryError`].
pub fn decode_registry(data: Bytes) -> Result<(MasterRegistry, Timestamp), EntryError> {
    let mut registry = MasterRegistry::default();
    if data.is_empty() {
        return Ok((registry, Timestamp::ZERO));
    }
    let snapshot = RegistrySnapshot::decode(data)?;
    if snapshot.format > FORMAT {
        let found = snapshot.format;
        return Err(EntryError::Newer { found });
    }
    for record in unwrap_records(snapshot.records)? {
        registry.apply(record);
    }
    Ok((registry, Timestamp::from_nanos(snapshot.time)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::internal::core::registry::{
        AgentRecord, FrameworkRecord, MaintenanceRecord, QuotaRecord, StoreChange, StoreRecord,
        StoredEntry, WeightRecord,
    };
    use allotment_proto::mesos;

    fn records() -> Vec<RegistryRecord> {
        let change = |key: &str, value: Option<&'static [u8]>| StoreChange {
            key: key.to_owned(),
            value: value.map(Bytes::from_static),
            lease_ms: value.map(|_| 5000),
        };
        let commit = |version, changes| {
            RegistryRecord::Store(StoreRecord {
                namespace: "services".to_owned(),
                version,
                changes,
            })
        };
        vec![
            RegistryRecord::Agent(AgentRecord {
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
            RegistryRecord::AgentRemoved("a-S1".to_owned()),
            RegistryRecord::Framework(FrameworkRecord {
                info: mesos::FrameworkInfo {
                    id: Some(mesos::FrameworkId {
                        value: "f-0".to_owned(),
                    }),
                    ..Default::default()
                },
                disconnected_since: Some(4),
                removed_at: None,
            }),
            RegistryRecord::FrameworkForgotten("f-1".to_owned()),
            commit(7, vec![change("a", Some(b"1")), change("b", Some(b"2"))]),
            commit(9, vec![change("b", None)]),
            RegistryRecord::Weight(WeightRecord {
                role: "web".to_owned(),
                thousandths: 2500,
            }),
            RegistryRecord::Preemption(crate::internal::core::registry::PreemptionRecord {
                after_ms: Some(5),
            }),
            RegistryRecord::Machines(crate::internal::core::registry::MachinesRecord {
                windows: vec![mesos::maintenance::Window::default()],
                down: vec![mesos::MachineId::default()],
            }),
            RegistryRecord::Quota(QuotaRecord {
                role: "web".to_owned(),
                guarantees: [("cpus".to_owned(), 4000)].into(),
                limits: [("mem".to_owned(), 64_000)].into(),
            }),
            RegistryRecord::Maintenance(MaintenanceRecord {
                agent: "a-S0".to_owned(),
                draining: true,
                grace: Some(5),
                ..Default::default()
            }),
        ]
    }

    /// A new kind of record breaks this match. Add an example to `records` and its tag to
    /// [`RecordEnvelope`].
    fn tag(record: &RegistryRecord) -> u32 {
        match record {
            RegistryRecord::Agent(_) => 1,
            RegistryRecord::AgentRemoved(_) => 2,
            RegistryRecord::Framework(_) => 3,
            RegistryRecord::FrameworkForgotten(_) => 4,
            RegistryRecord::Store(_) => 5,
            RegistryRecord::Weight(_) => 6,
            RegistryRecord::Quota(_) => 7,
            RegistryRecord::Maintenance(_) => 8,
            RegistryRecord::Preemption(_) => 9,
            RegistryRecord::Machines(_) => 10,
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
    fn a_snapshot_round_trips_including_the_versions_of_deleted_keys() {
        let mut registry = MasterRegistry::default();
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
    fn data_from_a_later_version_is_rejected() {
        let newer = RegistrySnapshot {
            format: FORMAT + 1,
            time: 0,
            records: vec![],
        };
        let error = decode_registry(newer.encode_to_vec().into());
        assert_eq!(error, Err(EntryError::Newer { found: FORMAT + 1 }));
        let entry = RegistryLogEntry {
            epoch: 1,
            sequence: 1,
            time: 0,
            records: vec![RecordEnvelope { record: None }],
        };
        let error = decode(entry.encode_to_vec().into());
        assert_eq!(error, Err(EntryError::UnknownRecord));
    }
}
