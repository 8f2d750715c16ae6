//! Replicates a framework's data directory, with its database and its files, to other processes.
//!
//! The elected leader ships every write to its followers. A commit returns when all *in-sync*
//! replicas have made it durable, and only those may lead next. The masters' store holds that set.
//! `docs/design/framework-replication.md` describes the protocol.
//!
//! Create a [`ReplicatedDirectory`], return it from
//! [`Service::directory`](super::Service::directory), and use [`ReplicatedDatabase`] as the storage.
//!
//! - `group`, `tracker`, `position`: pure. Who may lead or follow, when a write is committed, and
//!   which copy is ahead.
//! - `directory`: the handle. `registry`: the group's record. `local`: this replica's identity.
//! - `leader`: one term. `log`: its outgoing changes. `sender`: the differences for one follower.
//!   `server`: the gRPC service.
//! - `follower`: receives changes, also for a backup. `writer`: applies them. `tree`: lists files.
//! - `backend`: captures a database's writes. `database`: a key-value storage on top of it.
//! - `checked_file`, `file_check`, `checksum_log`: find damage, and `scrub` looks for it. `health`:
//!   what a replica does and says about its disk.

mod backend;
mod checked_file;
mod checksum_log;
mod database;
mod directory;
mod error;
mod file_check;
mod follower;
mod group;
mod health;
mod leader;
mod local;
mod log;
mod position;
mod registry;
mod rescue;
mod scrub;
mod sender;
mod server;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
mod tracker;
mod tree;
mod verify;
mod writer;

pub use allotment_client::disk::DiskSpace;
pub use redb;

pub use self::backend::DatabaseCommitter;
pub use self::database::ReplicatedDatabase;
pub use self::directory::{DirectoryLayout, ReplicatedDirectory};
pub use self::error::ReplicationError;
pub use self::follower::download;
pub use self::group::{GroupMember, ReplicaGroup};
pub(super) use self::leader::{ReplicationTerm, TermRefusal};
pub use self::local::FORCE_START_FILE;
pub use self::registry::{GROUP_KEY, GroupRegistry, namespace};
pub(super) use self::server::{FOLLOW_PATH, follow};
pub use self::verify::verify_database;

/// Locks a mutex whose data stays valid after a panic.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
