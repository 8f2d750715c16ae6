//! Which of several masters leads, and a connection to it.
//!
//! - [`leader`]: asks one master until somebody leads, and which cluster masters belong to.
//! - [`members`]: the masters of each cluster. [`updates`]: follows changes of masters and CAs.
//! - [`channel`]: what all connections have in common, and why one failed.
//! - [`enroll`]: certificates, for a token and for an older certificate.
//! - [`host`]: the machine's disk and MTU.
//! - [`guard`]: who calls somebody who serves, and what he may.
//! - [`mesos`]: what the Mesos HTTP APIs of masters and agents share.
//!
//! Frameworks, agents and the command line look for the leader in the same way. Whom they trust,
//! how long they wait and what they say when nobody is found is theirs: they implement [`Seeker`].

pub mod apps;
pub mod audit;
pub mod channel;
pub mod enroll;
pub mod guard;
pub mod host;
pub mod leader;
pub mod members;
pub mod mesos;
pub mod secrets;
pub mod updates;

pub use leader::{Found, NoAnswer, Seeker};
