//! The membership of the group: member ids, addresses, and changes to both.

use std::collections::BTreeMap;

use allotment_proto::allot;

/// How many removed members are remembered, so that they are notified rather than ignored.
const REMOVED_KEPT: usize = 100;

/// One member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    /// The `host:port` at which the other members reach it.
    pub address: String,
    /// It stays a learner until it is promoted explicitly.
    pub keep_learner: bool,
}

/// All members, including learners.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftMembers {
    /// The members, by id.
    pub members: BTreeMap<u64, MemberInfo>,
    /// The ids of recently removed members, oldest first.
    pub removed: Vec<u64>,
}

/// A membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a member as a learner. It is promoted automatically unless `keep_learner` is set.
    Add {
        /// The new member's id.
        id: u64,
        /// Its address and settings.
        info: MemberInfo,
    },
    /// A learner becomes a voter.
    Promote(u64),
    /// Removes a member permanently.
    Remove(u64),
    /// Changes a member's address.
    Move {
        /// The member's id.
        id: u64,
        /// The new `host:port`.
        address: String,
    },
}

/// The reason why a membership change was rejected. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Only the leader can change the membership.
    #[error("this master does not lead")]
    NotLeader,
    /// Only one change can be in progress at a time.
    #[error("another membership change is in progress; try again in a moment")]
    Busy,
    /// No such member.
    #[error("member {0:x} not found; see `allot master list`")]
    Unknown(u64),
    /// The member already exists.
    #[error("member {0:x} already exists")]
    Known(u64),
    /// The member is already a voter.
    #[error("member {0:x} is already a voter")]
    Voter(u64),
    /// The learner lags, and as a voter would slow down or block every write.
    #[error(
        "member {id:x} has replicated {matched} of {last} entries and would delay every write as \
         a voter; wait until it has caught up"
    )]
    Behind {
        /// The learner's id.
        id: u64,
        /// The last entry that it has replicated.
        matched: u64,
        /// The last entry in the leader's log.
        last: u64,
    },
    /// The remaining voters would have no quorum.
    #[error(
        "removing it would lose quorum: {left} voters would remain, {active} of them responding, \
         and {needed} are needed; restore the other masters first"
    )]
    Quorum {
        /// The number of voters that would remain.
        left: usize,
        /// How many of them are responding.
        active: usize,
        /// The size of a quorum.
        needed: usize,
    },
}

impl MembershipChange {
    pub(crate) fn to_wire(&self) -> allot::MemberChange {
        use allot::member_change::Kind;
        let (kind, id, address, keep_learner) = match self {
            Self::Add { id, info } => (Kind::Add, *id, info.address.clone(), info.keep_learner),
            Self::Promote(id) => (Kind::Promote, *id, String::new(), false),
            Self::Remove(id) => (Kind::Remove, *id, String::new(), false),
            Self::Move { id, address } => (Kind::Move, *id, address.clone(), false),
        };
        allot::MemberChange {
            kind: kind.into(),
            member: allot::MasterMember {
                id,
                address,
                keep_learner,
            },
        }
    }

    /// Returns `None` for a kind of change from a later version.
    pub(crate) fn from_wire(change: allot::MemberChange) -> Option<Self> {
        use allot::member_change::Kind;
        let allot::MasterMember {
            id,
            address,
            keep_learner,
        } = change.member.clone();
        match change.kind() {
            Kind::Add => Some(Self::Add {
                id,
                info: MemberInfo {
                    address,
                    keep_learner,
                },
            }),
            Kind::Promote => Some(Self::Promote(id)),
            Kind::Remove => Some(Self::Remove(id)),
            Kind::Move => Some(Self::Move { id, address }),
            Kind::Unknown => None,
        }
    }
}

impl RaftMembers {
    pub(crate) fn apply(&mut self, change: &MembershipChange) {
        match change {
            MembershipChange::Add { id, info } => {
                self.removed.retain(|removed| removed != id);
                self.members.insert(*id, info.clone());
            }
            MembershipChange::Promote(id) => {
                if let Some(member) = self.members.get_mut(id) {
                    member.keep_learner = false;
                }
            }
            MembershipChange::Remove(id) => {
                self.members.remove(id);
                self.removed.push(*id);
                if self.removed.len() > REMOVED_KEPT {
                    self.removed.remove(0);
                }
            }
            MembershipChange::Move { id, address } => {
                if let Some(member) = self.members.get_mut(id) {
                    member.address.clone_from(address);
                }
            }
        }
    }

    /// The id of the member at `address`.
    pub fn id_at(&self, address: &str) -> Option<u64> {
        let mut all = self.members.iter();
        all.find(|(_, member)| member.address == address)
            .map(|(id, _)| *id)
    }

    /// Converts to the replicated form.
    pub fn to_wire(&self) -> allot::MasterMembers {
        let members = self.members.iter().map(|(id, member)| allot::MasterMember {
            id: *id,
            address: member.address.clone(),
            keep_learner: member.keep_learner,
        });
        allot::MasterMembers {
            members: members.collect(),
            removed: self.removed.clone(),
        }
    }

    /// Converts from the replicated form.
    pub fn from_wire(members: allot::MasterMembers) -> Self {
        let all = members.members.into_iter().map(|member| {
            let info = MemberInfo {
                address: member.address,
                keep_learner: member.keep_learner,
            };
            (member.id, info)
        });
        Self {
            members: all.collect(),
            removed: members.removed,
        }
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{MembershipChange as Change, RaftMembers as Members};
