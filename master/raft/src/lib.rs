//! The masters' replicated log: Raft as a pure state machine, and the files that store it.
//!
//! - [`member`]: one member of the group. It turns inputs into effects, with no socket, clock,
//!   thread or randomness of its own. It wraps `raft`'s `RawNode` and adds what that leaves open: a
//!   lease on monotonic time, members with addresses, promotion of learners, compaction.
//! - [`store`]: checksummed blocks in files, group commit, snapshots. A torn tail is truncated, and
//!   a damaged block is reported. The files are behind a trait, so that a simulator can inject torn
//!   writes.
//! - [`wire`]: Raft's messages in our own encoding.
//!
//! Entries are opaque bytes here. The application defines their meaning.

mod clock;
#[cfg_attr(clippy, deprecated = "only for released programs; use `internal`")]
mod compat;
mod lease;
mod log;
pub mod member;
pub mod members;
pub mod store;
pub mod wire;

pub use member::{
    MemberError, MemberStatus, RaftEffect, RaftMember, RaftMemberConfig, RaftMemberInput, RaftWrite,
};
pub use members::{ChangeError, MemberInfo, MembershipChange, RaftMembers};

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    MemberStatus as Standing, MembershipChange as Change, RaftEffect as Effect,
    RaftMember as Member, RaftMemberConfig as Config, RaftMemberInput as Input,
    RaftMembers as Members, RaftWrite as Write,
};
