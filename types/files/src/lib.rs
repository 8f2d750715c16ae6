//! The one way in which Allotment replaces a file, and the one kind of spare copy. Everything blocks.
//!
//! `draft` writes a file under a temporary name and gives it its real name. `spare` keeps a
//! checksummed copy of a small file, and repairs the file from it.

mod draft;
mod spare;
#[cfg(test)]
mod tests;

/// For Allotment's own crates. It is not offered to other programs, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::draft::{
        Draft, FileMode, create_once, is_draft, replace, replace_unsynced, sync_directory,
    };
    pub use crate::spare::earlier::{earlier_files, keep_earlier, next_earlier_file};
    pub use crate::spare::format::{read_spare, write_spare};
    pub use crate::spare::v0_3::upgrade_master_spare;
    pub use crate::spare::word::{repair_id, repair_name};
    pub use crate::spare::{
        SpareError, Verdict, repair_from_spare, repair_irreplaceable, replace_with_spare,
    };
}
