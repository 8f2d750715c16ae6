//! The room of delayed restarts, in a reserved namespace of the store.
//!
//! A new leader offers an agent as soon as it registers, which may be before the service's framework
//! has stated anything. An older master ignores the namespace.

use std::collections::BTreeMap;

use allotment_proto::{allot, convert, mesos};
use allotment_types::{AgentId, FrameworkId, Role, Timestamp};
use bytes::Bytes;
use prost::Message;

use super::{KeptRoom, NOTICE_TIME, RoomOwner};
use crate::internal::core::demand::{ClusterDemand, DemandEntryId};
use crate::internal::core::registry::StoreNamespace;

pub(crate) const NAMESPACE: &str = "allotment/kept-room";
/// Keeps one commit far below the size of a log entry.
const BATCH_MAX: usize = 100;

/// The value of a key, which is a decimal number.
#[derive(Clone, PartialEq, Message)]
struct StoredRoom {
    #[prost(string, tag = "1")]
    framework: String,
    #[prost(string, tag = "2")]
    role: String,
    #[prost(string, tag = "3")]
    demand_key: String,
    #[prost(string, tag = "4")]
    agent: String,
    #[prost(message, repeated, tag = "5")]
    resources: Vec<mesos::Resource>,
    /// Nanoseconds since the Unix epoch.
    #[prost(uint64, tag = "6")]
    expires_at: u64,
}

/// The changes that are not committed yet.
#[derive(Debug, Default)]
pub(super) struct KeptRoomWrites {
    last_number: u64,
    pending: BTreeMap<u64, Option<Bytes>>,
}

impl KeptRoomWrites {
    /// Stores a room, once.
    pub(super) fn put(&mut self, room: &mut KeptRoom) {
        if room.stored_as.is_some() {
            return;
        }
        self.last_number += 1;
        room.stored_as = Some(self.last_number);
        let stored = StoredRoom {
            framework: room.entry.framework.to_string(),
            role: room.entry.role.to_string(),
            demand_key: room.entry.key.to_string(),
            agent: room.agent.to_string(),
            resources: convert::resources_to_wire(&room.resources, None),
            expires_at: room.expires_at.as_nanos(),
        };
        self.pending
            .insert(self.last_number, Some(stored.encode_to_vec().into()));
    }

    pub(super) fn delete(&mut self, number: Option<u64>) {
        self.pending.extend(number.map(|number| (number, None)));
    }
}

fn read_room(now: Timestamp, number: u64, value: &[u8]) -> Option<KeptRoom> {
    let stored = StoredRoom::decode(value).ok()?;
    Some(KeptRoom {
        entry: DemandEntryId {
            framework: FrameworkId::parse(&stored.framework).ok()?,
            role: Role::parse(&stored.role).ok()?,
            key: stored.demand_key.into(),
        },
        agent: AgentId::parse(&stored.agent).ok()?,
        resources: convert::resources_from_wire(&stored.resources).ok()?,
        released_at: now + NOTICE_TIME,
        expires_at: Timestamp::from_nanos(stored.expires_at),
        is_awaited: false,
        stored_as: Some(number),
    })
}

impl ClusterDemand {
    /// Keeps the rooms of the last leader until their frameworks have had time to return.
    pub(in crate::internal::core) fn restore_kept_rooms(
        &mut self,
        now: Timestamp,
        stored: &StoreNamespace,
    ) {
        let kept = &mut self.kept;
        for (number, entry) in stored
            .iter()
            .filter_map(|(key, it)| Some((key.parse().ok()?, it)))
        {
            kept.writes.last_number = kept.writes.last_number.max(number);
            let Some(room) = read_room(now, number, &entry.value) else {
                kept.writes.delete(Some(number));
                continue;
            };
            let owner = RoomOwner::Restored(number);
            kept.by_entry
                .entry(room.entry.clone())
                .or_default()
                .insert(owner.clone());
            kept.rooms
                .insert((room.entry.framework.clone(), owner), room);
        }
    }

    pub(in crate::internal::core) fn take_kept_room_commit(
        &mut self,
    ) -> Option<allot::StoreCommitRequest> {
        let writes = std::iter::from_fn(|| self.kept.writes.pending.pop_first());
        let operations = writes
            .take(BATCH_MAX)
            .map(|(number, value)| allot::StoreOperation {
                key: number.to_string(),
                value,
                ..Default::default()
            });
        let operations = Vec::from_iter(operations);
        (!operations.is_empty()).then(|| allot::StoreCommitRequest {
            namespace: NAMESPACE.to_owned(),
            operations,
        })
    }
}
