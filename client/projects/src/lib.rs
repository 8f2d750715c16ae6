//! Projects: how a user's directory reaches a task, and how the task's files come back.
//!
//! Everything here blocks, and nothing uses the network. The modules follow a command:
//!
//! - On the user's machine, [`command`] finds the files that it names, and [`choice`] decides what
//!   goes with it. [`selection`] lists the files, without the [`omission`]s and what `ignore_files`
//!   exclude. [`snapshot`] reads them into a [`manifest`] of [`digest`]s.
//! - The queue and the agents store the contents in [`packs`]. A [`task`] says where to get them.
//! - An agent provides a [`checkout`], and writes its changes to an `archive`. It keeps a
//!   project's Python environment in a [`cache`].
//! - [`delivery`] unpacks that into the user's directory, with a `result_mark` on each file.
//!   `files` has the shared system calls.

mod archive;
pub mod cache;
pub mod checkout;
pub mod choice;
pub mod command;
#[cfg_attr(
    clippy,
    deprecated = "only for released programs; use `Offer::has_feature`"
)]
mod compat;
pub mod delivery;
pub mod digest;
mod files;
mod ignore_files;
pub mod manifest;
pub mod omission;
pub mod packs;
mod result_mark;
pub mod selection;
pub mod snapshot;
pub mod task;

/// For Allotment's own crates. It is not offered, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::archive::{DataChecksum, MAGIC, archive_end, file_header};
    pub use crate::result_mark::{mark_result, result_origin};
}

/// The most bytes in a project. Each running task has a copy, so larger data belongs on a volume
/// or a shared file system.
pub const PROJECT_LEN_MAX: u64 = 512 << 20;
/// The most files and directories in a project. Its manifest must fit into one message.
pub const ENTRIES_MAX: usize = 50_000;

/// A number of bytes with its unit, such as `1.5 MiB`.
pub fn format_size(len: u64) -> String {
    let units = [(1_u64 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match units.into_iter().find(|(size, _)| len >= *size) {
        Some((size, unit)) => format!("{:.1} {unit}", len as f64 / size as f64),
        None => format!("{len} bytes"),
    }
}
