//! The names that methods and variants had in release 0.1.0. Each one stands for its successor.

use allotment_types::Timestamp;
use bytes::Bytes;

use crate::member::BackupFrame;
use crate::store::InitialRaftState;
use crate::{MemberStatus, RaftEffect, RaftMember, RaftMembers};

#[doc(hidden)]
impl BackupFrame {
    pub fn seal(self, application: Bytes, clusters: Vec<String>) -> Vec<u8> {
        self.encode(application, clusters)
    }
}

#[doc(hidden)]
impl RaftMember {
    pub fn on_past_time(&mut self, now: Timestamp, group: Timestamp) {
        self.on_logged_time(now, group);
    }

    pub fn standing(&self) -> MemberStatus {
        self.status()
    }
}

#[doc(hidden)]
impl RaftMembers {
    pub fn at(&self, address: &str) -> Option<u64> {
        self.id_at(address)
    }
}

#[doc(hidden)]
impl InitialRaftState {
    pub fn alone(id: u64, address: &str, application: Bytes) -> Self {
        Self::single_member(id, address, application)
    }

    pub fn of_backup(backup: Vec<u8>) -> Result<(Bytes, Vec<String>), String> {
        Self::decode_backup(backup).map_err(|error| error.to_string())
    }
}

#[doc(hidden)]
#[expect(non_upper_case_globals, reason = "it was a variant")]
impl RaftEffect {
    pub const Members: Self = Self::MembersChanged;
}
