//! Client code that frameworks, agents and the CLI share: finding the leading master and connecting
//! to it.
//!
//! - [`leader`]: queries one master until there is a leader, and finds the cluster that masters
//!   belong to.
//! - [`members`]: the masters of each cluster. [`updates`]: follows changes of masters and CAs.
//! - [`channel`]: common connection settings, and the cause of a failed connection.
//! - [`enroll`]: obtains certificates, with a token or with an older certificate.
//! - [`host`]: the machine's disk and MTU. [`disk`]: the faults of a component's disk.
//! - [`guard`]: authenticates and authorizes the callers of a serving component.
//! - [`mesos`]: code that the Mesos HTTP APIs of masters and agents share.
//!
//! Frameworks, agents and the CLI search for the leader in the same way. Each implements [`Seeker`]
//! to define which masters it trusts, how long it waits, and its error if there is no leader.

pub mod apps;
pub mod audit;
pub mod channel;
pub mod disk;
pub mod enroll;
pub mod guard;
pub mod host;
pub mod leader;
pub mod members;
pub mod mesos;
pub mod secrets;
pub mod updates;

/// For Allotment's own crates. It is not offered, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::disk::spare::store_renewed;
}

/// The former name of [`FoundLeader`].
pub use self::FoundLeader as Found;
pub use leader::{FoundLeader, NoAnswer, Seeker};
