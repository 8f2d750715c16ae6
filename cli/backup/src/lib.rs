//! Backups of a whole cluster in one file, and their restore (`docs/backup.md`).
//!
//! - [`create`]: takes a backup. `collect` copies the cluster's parts into a staging directory.
//! - [`verify`], `archive`: the file, a gzipped tar archive that ends with its [`BackupManifest`].
//! - `cipher`: its optional encryption.
//! - `retention` chooses the backups that a directory keeps, by the masters' `records` of them, and
//!   `rotation` deletes the others.
//! - [`restore`]: turns a file into data directories. `registry` and `audit` adapt the masters'
//!   parts, and [`restore_kubernetes`] finishes once the cluster runs.
//!
//! This crate parses no arguments and prints nothing. Its API is internal to the workspace.

mod archive;
mod audit;
mod cipher;
mod collect;
mod contents;
mod create;
mod error;
#[cfg_attr(not(feature = "kubernetes"), path = "without_kubernetes.rs")]
mod kubernetes;
mod manifest;
mod records;
mod registry;
mod restore;
mod retention;
mod rotation;

pub use archive::verify;
pub use cipher::Passphrase;
pub use create::{BackupOptions, BackupReport, BackupTarget, create};
pub use error::BackupError;
pub use kubernetes::restore_kubernetes;
pub use manifest::{BackupManifest, BackupPart, BackupPartKind, ExcludedData, MissingPart};
pub use registry::OldAgents;
pub use restore::{RestoreOptions, RestoredCluster, extract, restore};
