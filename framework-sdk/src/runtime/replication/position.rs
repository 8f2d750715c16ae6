//! How far a copy has come, and whether a new leader may overwrite a follower's. Pure.
//!
//! The group's record says that an in-sync replica has every acknowledged write. A disk that went
//! back to an older image, or lost its last commit to damage, makes that false. Positions reveal it.

use serde::{Deserialize, Serialize};

use super::group::ReplicaGroup;

/// Where the database file repeats its position. redb leaves the rest of its header's page unused.
pub(super) const HINT_OFFSET: u64 = 1024;
pub(super) const HINT_LEN: usize = 20;

/// The last change in a copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Position {
    /// The term of the leader that made it.
    pub(super) term: u64,
    /// The number of changes in all terms.
    pub(super) sequence: u64,
}

impl Position {
    pub(super) fn next(self, term: u64) -> Self {
        Self {
            term: term.max(self.term),
            sequence: self.sequence + 1,
        }
    }

    pub(super) fn to_hint(self) -> Vec<u8> {
        let mut hint = [self.term, self.sequence].map(u64::to_le_bytes).concat();
        hint.extend(crc32fast::hash(&hint).to_le_bytes());
        hint
    }

    /// A file of an earlier version has no valid hint, and neither has a damaged one.
    pub(super) fn from_hint(hint: &[u8]) -> Self {
        let number = |at: usize| Some(u64::from_le_bytes(*hint.get(at..)?.first_chunk()?));
        let position = number(0).zip(number(8));
        let position = position.map(|(term, sequence)| Self { term, sequence });
        (position.filter(|it| it.to_hint() == hint)).unwrap_or_default()
    }
}

/// A position that was acknowledged. The masters store it, about a second late.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AcknowledgedPosition {
    pub(super) group: String,
    #[serde(flatten)]
    pub(super) position: Position,
}

impl AcknowledgedPosition {
    /// Whether a copy of this group at `position` lacks acknowledged changes.
    pub(super) fn is_beyond(&self, group: &ReplicaGroup, position: Position) -> bool {
        self.group == group.id && position < self.position
    }
}

/// What a follower says about its copy when it connects. One of an earlier version says nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FollowerCopy {
    /// It may count a last change that the follower has only in part.
    pub(super) position: Position,
    pub(super) is_damaged: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FollowerVerdict {
    /// Its copy may be overwritten.
    Admit,
    /// It must not take the place of an in-sync replica that has not been heard.
    Wait,
    /// It has one more change, which may have been acknowledged, so it should lead.
    Ahead,
    /// It has acknowledged changes that the leader lacks.
    LeaderIsReverted,
}

/// The copy with which a leader began its term.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TermStart {
    pub(super) position: Position,
    /// Whether the copy is known to have every acknowledged change.
    pub(super) is_confirmed: bool,
}

impl TermStart {
    /// `remembered` is the last position that this process itself has acknowledged. A process that
    /// has restarted cannot tell whether its disk went back meanwhile.
    pub(super) fn new(position: Position, remembered: Option<Position>) -> Self {
        Self {
            position,
            is_confirmed: remembered.is_some_and(|it| position >= it),
        }
    }

    /// Decides on a follower that connects. With one sick disk, one in-sync follower that is not
    /// ahead confirms the leader: either the follower is healthy, or the leader is.
    pub(super) fn judge(
        &mut self,
        group: &ReplicaGroup,
        (id, url): (&str, &str),
        copy: FollowerCopy,
    ) -> FollowerVerdict {
        let is_ahead = copy.position > self.position && copy.position.term != group.term;
        // A leader starts a change only when the one before it is acknowledged.
        if is_ahead && copy.position.sequence != self.position.sequence + 1 {
            return FollowerVerdict::LeaderIsReverted;
        }
        if group.is_in_sync(id) {
            if is_ahead && !self.is_confirmed && !copy.is_damaged {
                return FollowerVerdict::Ahead;
            }
            self.is_confirmed = true;
        }
        // A member whose address now has another identity has lost its disk.
        let mut witnesses = group.members.iter();
        self.is_confirmed |=
            !witnesses.any(|(id, it)| it.in_sync && *id != group.leader && it.url != url);
        match self.is_confirmed {
            true => FollowerVerdict::Admit,
            false => FollowerVerdict::Wait,
        }
    }
}
