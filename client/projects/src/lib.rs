//! Projects: how a user's directory reaches a task, and how the task's files come back.
//!
//! Everything here blocks, and nothing uses the network. The modules follow a command:
//!
//! - On the user's machine, [`command`] finds the files that it or its `scripts` name (`unsent_mentions` those that it lacks), and [`choice`] decides what
//!   goes with it. [`selection`] lists the files, without the [`omission`]s and what `ignore_files`
//!   exclude, with the help of `git` and within the limits of `size`. [`snapshot`] reads them into a
//!   [`manifest`] of [`digest`]s with their `origin`, and `named_files` those of one input of a map.
//!   `access` has the rules for groups and ACLs, which stay at home, as do the locale of `collation` and the `variables`.
//!   `live` follows the later changes for an executor, also those through `memory_maps`.
//! - The queue and the agents store the contents in [`packs`]. A [`task`] says where to get them.
//! - A `tracked` directory shows what a command has changed, and `watch` where to look. An agent's is
//!   a [`checkout`] in a `place`. `collect` puts its changes into an `archive`, from which a job can
//!   `resume`. `returned` lists what the user has had before, and `leftovers` says when a command has
//!   ended. The agent keeps a project's Python environment in a [`cache`].
//! - `results` writes the changes into the user's directory, with a `result_mark` of their
//!   [`delivery`], and with `notes`. `replaced` keeps the versions that it removes.
//!
//! `files` has the shared system calls, `open_files` those that look into a process, and `journals`
//! the rule for databases.

mod access;
mod archive;
pub mod cache;
pub mod checkout;
pub mod choice;
mod collation;
mod collect;
pub mod command;
#[cfg_attr(
    clippy,
    deprecated = "only for released programs; use `Offer::has_feature` or `internal`"
)]
mod compat;
pub mod delivery;
pub mod digest;
mod files;
mod git;
mod ignore_files;
mod journals;
mod leftovers;
mod live;
pub mod manifest;
mod memory_maps;
mod named_files;
mod notes;
pub mod omission;
mod open_files;
mod origin;
pub mod packs;
mod place;
mod replaced;
mod result_mark;
mod results;
mod resume;
mod returned;
mod scripts;
pub mod selection;
mod size;
pub mod snapshot;
pub mod task;
mod tracked;
mod unsent_mentions;
mod variables;
mod watch;

/// For Allotment's own crates. It is not offered, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::access::{AccessNote, inherit_access, is_shared_directory};
    pub use crate::archive::{DataChecksum, MAGIC, ResultHeader, archive_end, file_header};
    pub use crate::collation::{COLLATION_VARIABLE, collation_for, collation_remark};
    pub use crate::collect::{stream_results, verify, write_results};
    pub use crate::leftovers::{LEFTOVERS_FILE, LEFTOVERS_REMARK, LEFTOVERS_TIME};
    pub use crate::live::LiveProject;
    pub use crate::named_files::{ENTRY_LEN, NamedFile, NamedFiles, followed_links};
    pub use crate::notes::{ResultNote, ResultReport};
    pub use crate::open_files::{written_file_below, written_inodes, written_maps_below};
    pub use crate::origin::{DirectoryIdentity, ProjectOrigin, boot_id};
    pub use crate::place::{PLACE_FILE, ProjectPlace, origin_of};
    pub use crate::result_mark::{mark_directories, mark_result, result_origin};
    pub use crate::results::{ResultDelivery, ResultDirectory};
    pub use crate::resume::{INTERRUPTED_FILE, RESUMED_FILE, resume};
    pub use crate::scripts::{CommandTexts, MENTIONED_MAX, add_sample, is_in_tmp, mention_notes};
    pub use crate::size::lacks_results;
    pub use crate::tracked::{
        FileVersion, TIME_SHIFT_NS, TrackedTree, WHOLE, contents_of, open_result,
    };
    pub use crate::watch::DirectoryWatcher;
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
